"""A script's run without peers, in this process: which weights count, and to which model a score belongs."""

import copy

import msgspec
import pytest
import torch
from safetensors.torch import load_file, save_file

import degan
from degan.errors import UsageError
from degan.features.script import environment, evidence, rounds, score_statistics, verdict
from degan.features.script.site import StopScript
from degan.features.script.without_peers import CHOICE, PLAN, PROGRESS, RerunPlan, RerunProgress
from degan.features.verdict.records import OfClass, Personal

KEY, CASES = "classifier.weight", 20


@pytest.fixture(autouse=True)
def no_loop():
    yield
    rounds.forget()


def script(is_at_top=False, ideal=3.0, step=1.0, every=1, test_offset=100.0):
    """One weight that each pass raises by a step; its error is its distance from the ideal."""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimiser = torch.optim.SGD(model.parameters(), lr=step)

    def score(offset=0.0):
        degan.score({"mae": (model.weight.item() - ideal + torch.linspace(0, 0.01, CASES)).abs() + offset})

    for epoch in degan.rounds(model, samples=5, rounds=99):
        if is_at_top:
            score()
        model.weight.grad = -torch.ones(1, 1)
        optimiser.step()
        if not is_at_top and epoch % every == every - 1:
            score()
    score(offset=test_offset)


@pytest.fixture
def again(tmp_path, monkeypatch):
    """Runs the script; gives the weight that counts, and its test."""
    monkeypatch.setenv(environment.WITHOUT_PEERS, str(tmp_path))

    def run(name, passes=6, samples=5, validated_at=0, **how):
        (tmp_path / PLAN).write_bytes(msgspec.json.encode(RerunPlan(name, passes, samples, validated_at)))
        with pytest.raises(StopScript):
            script(**how)
        test = score_statistics.read(tmp_path / f"{name}.test").values["mae"]
        return load_file(tmp_path / f"{name}.safetensors")[KEY].item(), round(test - 100)

    return run


@pytest.mark.parametrize("is_at_top", [False, True])
@pytest.mark.parametrize(("ideal", "expected"), [(3, (3, 0)), (10, (6, 4))])
def test_alone_is_tested_at_its_best_validation(again, is_at_top, ideal, expected):
    assert again("alone", is_at_top=is_at_top, ideal=ideal) == expected


@pytest.mark.slow
@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize("how", [{}, {"is_at_top": True}, {"every": 3}])
@pytest.mark.parametrize(
    ("joint", "chosen", "weight"), [(10, "joint", 10), (9, "fine-tuned", 10), (14, "blend", 10), (40, "alone", 6)]
)
def test_the_personal_model_is_the_best_candidate(again, tmp_path, how, joint, chosen, weight):
    again("alone", ideal=10, **how)
    save_file({KEY: torch.full((1, 1), float(joint))}, tmp_path / "joint.safetensors")
    assert again("personal", validated_at=5, ideal=10, **how) == (weight, 10 - weight)

    record = msgspec.json.decode((tmp_path / CHOICE).read_bytes(), type=Personal)
    weights = {"alone": 6, "joint": joint, "fine-tuned": joint + 1, "blend": (6 + joint) / 2}
    assert (record.chosen, record.cases) == (chosen, CASES)
    assert record.validation == pytest.approx({name: abs(one - 10) for name, one in weights.items()}, abs=0.01)


def test_the_candidates_of_the_personal_model_are_validated_with_their_own_ema(tmp_path, monkeypatch):
    def run(name):
        (tmp_path / PLAN).write_bytes(msgspec.json.encode(RerunPlan(name, 6, 5, 5)))
        model, ema = (torch.nn.Linear(1, 1, bias=False) for _ in range(2))
        model.weight.data.zero_(), ema.weight.data.zero_()
        optimiser = torch.optim.SGD(model.parameters(), lr=1.0)
        for _ in degan.rounds(model, samples=5, rounds=6, ema=ema):
            model.weight.grad = -torch.ones(1, 1)
            optimiser.step()
            ema.weight.data.lerp_(model.weight.data, 0.5)
            degan.score({"mae": (ema(torch.ones(CASES, 1))[:, 0] - 10).abs()})

    monkeypatch.setenv(environment.WITHOUT_PEERS, str(tmp_path))
    run("alone")
    joint = {KEY: torch.full((1, 1), 30.0), "ema.weight": torch.full((1, 1), 10.0)}
    save_file(joint, tmp_path / "joint.safetensors")
    run("personal")
    record = msgspec.json.decode((tmp_path / CHOICE).read_bytes(), type=Personal)
    assert (record.chosen, record.validation["joint"], len(record.validation)) == ("joint", 0, 4)


def test_the_rows_by_class_need_the_same_labels_in_both_runs():
    labels = torch.tensor([0, 0, 1])
    alone, together = (
        score_statistics.compute_scores(torch.tensor(one), labels, "accuracy") for one in ([2.0, -2, 2], [-2.0] * 3)
    )
    assert verdict._by_class(alone, together) == [OfClass("0", None, 2, 0.5, 1), OfClass("1", None, 1, 1, 0)]
    assert (
        verdict._by_class(alone, score_statistics.compute_scores(torch.full((3,), 2.0), 1 - labels, "accuracy")) == []
    )


def test_a_script_with_other_data_than_before_is_refused(again):
    with pytest.raises(UsageError, match="5 samples, and had 7"):
        again("alone", samples=7)


def test_only_the_final_model_is_tested_and_only_once():
    model, values = torch.nn.Linear(1, 1), {"dice": [0.5, 1.0]}
    loop = degan.rounds(model, samples=1, rounds=2)
    for _ in loop:
        assert degan.score(values) == {"dice": 0.75}
        with pytest.raises(UsageError, match="twice"):
            degan.score(values)
    assert loop.evidence.test is None

    final = model.bias.clone()
    model.bias.data += 1
    degan.score(values)
    assert (loop.evidence.test, loop.evidence.why_no_test) == (None, evidence.NOT_FINAL)
    model.bias.data.copy_(final)
    degan.score(values)
    assert loop.evidence.test.values == {"dice": 0.75}
    with pytest.raises(UsageError, match="twice"):
        degan.score(values)
    assert (loop.evidence.test, loop.evidence.why_no_test) == (None, evidence.TESTED_TWICE)


def test_a_copy_with_other_weights_and_a_trainers_validation_are_no_test():
    model = torch.nn.Sequential(torch.nn.Sequential(torch.nn.Linear(1, 1)))
    loop, inputs = degan.rounds(model, samples=1, rounds=2), torch.ones(2, 1)
    for _ in loop:
        best = copy.deepcopy(model)
        model[0][0].bias.data += 1

    degan.score({"dice": best(inputs)[:, 0]})
    assert (loop.evidence.test, loop.evidence.why_no_test) == (None, evidence.SCORED_COPY)
    loop.evidence.is_validating = True
    degan.score({"dice": model(inputs)[:, 0]})
    assert loop.evidence.test is None

    loop.evidence.is_validating = False
    degan.score({"dice": copy.deepcopy(model).eval()(inputs)[:, 0]})
    assert loop.evidence.test.values == {"dice": pytest.approx(model(inputs).mean().item())}


@pytest.mark.parametrize("offset", [0.0, 100.0])
def test_a_test_on_the_validation_cases_is_noticed(again, offset, tmp_path):
    again("alone", test_offset=offset)
    assert msgspec.json.decode((tmp_path / PROGRESS).read_bytes(), type=RerunProgress).is_tested_on_validation == (
        not offset
    )


def test_a_validation_that_a_trainer_repeats_leaves_room_for_the_test():
    loop = degan.rounds(torch.nn.Linear(1, 1), samples=1, rounds=1)
    loop.evidence.may_repeat = True
    for _ in loop:
        degan.score({"dice": [0.5, 1.0]})
    degan.score({"dice": [0.5, 1.0]})
    assert loop.evidence.test is None and loop.evidence.has_repeated
    degan.score({"dice": [0.25, 0.75]})
    assert loop.evidence.test.values == {"dice": 0.5}
