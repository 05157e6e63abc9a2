"""The best round is chosen on validation data, once for all workers; `run.patience` ends the run."""

import json
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import torch
from torch import nn

import degan
from degan import user_code
from degan.core.job.best_round import BestRound
from degan.errors import SettingsError, UsageError
from degan.features.verdict import records as verdict
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs import choice, state
from degan.storage.runs.choice import BestRoundChoice, ValidationScore
from degan.storage.runs.events import warnings_of
from degan.storage.runs.folder import read_run
from degan.trained.saved import Saved
from degan.training.optim.run_length import RunLength
from tests.degan.reports.reading import text_of

FEDERATED = {"name": "federated", "local_steps": 1, "fraction": 1}
MODES = [
    FEDERATED,
    {"name": "partial_exchange", "slack": 0, "parts": 1},
    {"name": "gossip", "graph": {"kind": "ring"}},
]


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


class Level(nn.Module):
    """One number, which SGD at the rate 1 raises by exactly 1 in each step."""

    def __init__(self):
        super().__init__()
        self.level = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return self.level.expand(len(x))


def rising(outputs, targets):
    return -outputs.mean()


def squared(outputs, targets):
    return {"mse": (outputs - targets).square()}


def level_of(target, count):
    return torch.zeros(count, 1), torch.full((count,), float(target))


def sites(root, part):
    """A root is `TARGET:COUNT` of the site's validation part. The test part is best at the step 9."""
    target, count = map(int, root.split(":"))
    return level_of(9, 6) if part == "test" else level_of(0, 7) if part == "train" else level_of(target, count)


@pytest.fixture(autouse=True)
def few_pairs(monkeypatch):
    """All cases of a site are equal, so each evaluation would try many pairs to prove that the loss is a mean."""
    monkeypatch.setattr("degan.metrics.whole_part._RANDOM_PAIRS_OF_CONSTANT", 2)


def trained(out, roots, mode=FEDERATED, resume=False, **run):
    settings = {
        "peers": len(roots),
        "data": {"root": roots, "split": {"kind": "own"}, "batch_size": 2},
        "optimiser": {"algorithm": "sgd", "lr": 1.0},
        "mode": mode,
        "run": {"steps": 10, "evaluate_every": 1, "baseline": False, **run},
    }
    parts = {"model": Level, "loss": rising, "metrics": squared, "data": sites}
    return degan.train(settings, **parts, out=out, resume=resume, processes=False)


def level(run, worker, best=False):
    return pytest.approx(run.network(worker, best).level.item(), abs=1e-4)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode["name"])
def test_all_workers_keep_the_round_that_is_best_on_all_validation_cases(mode, tmp_path):
    # The weighted mean of the targets is 4; the mean of the sites is 6, and no site has its best at either.
    run = trained(tmp_path / "run", ["1:8", "7:1", "10:3", "5:0", "6:1"], mode)
    assert [(level(run, worker, best=True), level(run, worker)) for worker in range(5)] == [(4, 10)] * 5
    found = choice.read(run.folder / "w3").choice
    assert found.best == 4 and found.value == pytest.approx((8 * 9 + 9 + 3 * 36 + 4) / 13, abs=1e-3)
    if mode is FEDERATED:
        text = text_of(run.folder)
        assert "the best was 25 at step 4 (chosen on validation data)" in text and "optimistic" not in text


@pytest.mark.costly
@pytest.mark.parametrize("mode", [*MODES, {"name": "local"}], ids=lambda mode: mode["name"])
def test_patience_finishes_all_workers_at_one_step_and_a_resume_trains_no_more(mode, tmp_path):
    for resume in (False, True):
        run = trained(tmp_path / "run", ["3:4", "3:2"], mode, resume, patience=2, steps=50, baseline=True)
        assert [(level(run, worker, best=True), level(run, worker)) for worker in range(2)] == [(3, 5)] * 2
        now = state.run_state(read_run(run.folder))
        assert (now.name, now.step, now.steps) == ("finished", 5, 5)
    assert "5 steps (ended early)" in text_of(run.folder)
    found = verdict.read(run.folder / "w1")
    if mode["name"] != "local":
        # Alone it would be as far off after 5 batches, but it is taken after 3.
        assert (found.batches, found.best_batches, found.overall.alone) == (5, 3, 36)
        assert found.overall.together == pytest.approx(16)


@pytest.mark.costly
@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode["name"])
def test_a_target_ends_all_workers_by_the_pooled_validation_metric(mode, tmp_path):
    # The pooled errors of the steps 3 to 5 are 7, 4 and 3. One site alone reaches 4.5 at step 2, the other at step 6.
    for resume in (False, True):
        run = trained(tmp_path / "run", ["4:6", "8:2"], mode, resume, target=4.5)
        assert [level(run, worker) for worker in range(2)] == [4, 4]
        now = state.run_state(read_run(run.folder))
        assert (now.name, now.step, now.steps) == ("finished", 4, 4)


@pytest.mark.parametrize(
    ("better", "value", "ended"), [("lower", 0, 1), ("lower", 1, None), ("higher", 1, 1), ("higher", -1, None)]
)
def test_a_target_follows_the_direction_of_its_metric(better, value, ended):
    assert BestRoundChoice(better=better).after(1, [ValidationScore(0, value, 5)], None, 0.0).ended == ended
    assert BestRoundChoice(better=better).after(1, [], None, 0.0).ended is None


@pytest.mark.costly
def test_a_resumed_run_remembers_its_best_round(tmp_path):
    trained(tmp_path / "run", ["2:4", "2:2"], steps=6, checkpoint_every=1, keep_checkpoints=1)
    run = trained(tmp_path / "run", ["2:4", "2:2"], resume=True, steps=9, checkpoint_every=1, keep_checkpoints=1)
    assert Checkpoints(run.folder / "w1" / "checkpoints", 1).steps() == [2, 6, 9] and level(run, 1, best=True) == 2
    assert any("--best" in warning for warning in warnings_of(run.folder / "w1"))


@pytest.mark.costly
def test_without_validation_data_the_best_is_that_of_the_test_data_and_is_called_optimistic(tmp_path):
    run = trained(tmp_path / "run", ["1:0", "1:0"], checkpoint_every=1, record=True)
    assert level(run, 0, best=True) == 9 and "optimistic" in text_of(run.folder)
    assert '"validation"' not in (run.folder / "w0" / "sent.jsonl").read_text()


@pytest.mark.costly
def test_the_figures_pass_the_gate(tmp_path):
    run = trained(tmp_path / "run", ["1:3", "1:2"], steps=3, record=True)
    kinds = {json.loads(line).get("kind") for line in (run.folder / "w0" / "sent.jsonl").read_text().splitlines()}
    assert {"validation", "best"} <= kinds


@pytest.mark.parametrize(
    ("rule", "has_two_stages", "ended"),
    [({"target": 5}, True, 16), ({"patience": 3}, True, 18), ({"target": 5}, False, 1), ({"patience": 3}, False, 4)],
)
def test_no_rule_ends_a_run_before_its_upsampler_is_trained(rule, has_two_stages, ended, tmp_path):
    model = {"name": "projected", "image_size": 128, "two_stages": has_two_stages}
    data = {"name": "digits", "validation": 0.1}
    settings = degan.settings.build({"name": "e", "data": data, "model": model, "run": {"steps": 20} | rule})
    workload = SimpleNamespace(settings=settings, worker=0, found=SimpleNamespace(valid=[7], contents=None))
    mode = SimpleNamespace(bus=None, length=RunLength.at_start(settings.run))
    best = BestRound(workload, mode, tmp_path, print, lambda: False)
    for step in range(1, ended + 1):
        best.judge(step, SimpleNamespace(name="fid", value=5.0))
        assert best.has_ended(step) == (step == ended)


def test_one_premature_score_keeps_a_run_from_ending():
    stored = msgspec.convert([1, 1.0, 5], ValidationScore)
    assert BestRoundChoice().after(1, [stored], None, 0.5).ended == 1
    assert BestRoundChoice().after(1, [stored, ValidationScore(0, 1.0, 5, is_premature=True)], None, 0.5).ended is None


def test_a_round_does_not_win_because_a_hard_site_is_absent():
    first = BestRoundChoice(metric="dice").after(
        1, [ValidationScore(0, 0.9, 10), ValidationScore(1, 0.3, 10)], patience=2
    )
    second = first.after(2, [ValidationScore(0, 0.8, 10)], patience=2)
    assert (second.best, second.stale, second.ended) == (1, 1, None)
    assert second.after(3, [], patience=2).ended == 3
    assert second.after(3, [ValidationScore(0, 0.91, 10), ValidationScore(2, 0.1, 99)], patience=2).best == 3


def test_a_new_evaluator_of_one_dataset_must_beat_the_best_round():
    first = BestRoundChoice(better="lower").after(20, [ValidationScore(0, 134, 15)], None, is_one_dataset=True)
    worse = first.after(40, [ValidationScore(1, 1530, 15)], None, is_one_dataset=True)
    better = worse.after(60, [ValidationScore(2, 133, 15)], None, is_one_dataset=True)
    assert (worse.best, better.best, better.rivals) == (20, 60, [])


@pytest.mark.parametrize("digest", ["", "same"])
@pytest.mark.parametrize(
    ("old", "new", "workers", "best"),
    [
        ({1: 31.85, 2: 29.76}, {0: 30.95, 1: 30.95, 2: 30.95}, 3, 1),
        ({1: 29.76, 2: 31.85}, {0: 30.7, 1: 30.7, 2: 30.7}, 3, 2),
        # A host was removed, and the others have new numbers.
        ({0: 30, 1: 30, 2: 40}, {0: 29, 1: 35}, 2, 2),
        ({0: 40, 1: 30, 2: 20}, {0: 32, 1: 32}, 2, 1),
        # Worker 2 is only absent.
        ({0: 30, 1: 30, 2: 40}, {0: 29, 1: 35}, 3, 1),
        ({0: 30, 1: 30, 2: 40}, {0: 29, 1: 30}, 3, 2),
    ],
)
def test_rounds_on_the_same_data_compare_by_their_whole_means(old, new, workers, best, digest):
    chosen = BestRoundChoice(better="lower")
    for step, values in enumerate([old, new], 1):
        scores = [ValidationScore(worker, value, 143, data=digest) for worker, value in values.items()]
        chosen = chosen.after(step, scores, None, is_one_dataset=not digest, workers=workers)
    assert (chosen.best, chosen.rivals) == (best, [])


def test_own_data_is_recognised_under_another_number():
    easy, hard = partial(ValidationScore, cases=9, data="easy"), partial(ValidationScore, cases=9, data="hard")
    first = BestRoundChoice().after(1, [hard(0, 0.3), easy(1, 0.9)], None)
    assert first.after(2, [easy(0, 0.8)], None).best == 1
    assert first.after(2, [easy(0, 0.95)], None).best == 2


def test_a_best_round_that_cannot_be_compared_is_kept_until_one_on_its_data_beats_it(tmp_path):
    checkpoints = Checkpoints(tmp_path, keep=1)
    chosen = BestRoundChoice()
    rounds = [(0, 0.9, 1, [1]), (1, 0.2, 2, [1, 2]), (0, 0.8, 2, [1, 2, 3]), (0, 0.95, 4, [2, 4])]
    for step, (worker, value, best, kept) in enumerate(rounds, 1):
        chosen = chosen.after(step, [ValidationScore(worker, value, 9)], None)
        checkpoints.save(Checkpoint(step, {}, {}, {choice.CHECKPOINT_KEY: msgspec.to_builtins(chosen)}, {}))
        assert (checkpoints.best_step(), checkpoints.steps()) == (best, kept)


@pytest.mark.parametrize("has_validation", [True, False])
def test_the_best_of_evaluators_that_choose_apart_is_found(has_validation, tmp_path, monkeypatch):
    """Worker 0 has evaluated until it left; worker 1 knows only its own, worse round."""
    blocks = {"name": "e", "peers": 2, "data": {"name": "digits"}, "model": {"name": "mlp"}}
    settings = degan.settings.build(blocks | {"run": {"steps": 40, "metrics": ["dinov2"]}})
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(settings))
    for worker, step, value in [(0, 20, 134.0), (1, 40, 1530.0)]:
        chosen = BestRoundChoice(better="lower").after(step, [ValidationScore(worker, value, 9)], None)
        values = {choice.CHECKPOINT_KEY: msgspec.to_builtins(chosen)} if has_validation else {"score": value}
        Checkpoints(tmp_path / f"w{worker}" / "checkpoints", 1).save(Checkpoint(step, {}, {}, values, {}))
        choice.write(tmp_path / f"w{worker}", choice.ValidationRecord(chosen))

    monkeypatch.setattr(
        Saved, "_build", lambda settings, worker, saved: Saved(settings, worker, saved.step, None, (), 1)
    )
    assert Saved.load(tmp_path, None, "best").step == 20 == choice.best_of_evaluators(tmp_path)


def test_a_folder_with_two_runs_gives_no_model_unless_a_worker_is_named(tmp_path, monkeypatch):
    blocks = {"name": "e", "peers": 3, "data": {"name": "digits"}, "model": {"name": "mlp"}, "run": {"steps": 40}}
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(blocks)))
    for worker, identity, work in [(0, "stray", 400), (1, "run", 100), (2, "run", 110)]:
        values = {"score": 1.0, "history": {"identity": identity, "work": work}}
        Checkpoints(tmp_path / f"w{worker}" / "checkpoints", 1).save(Checkpoint(40, {}, {}, values, {}))

    monkeypatch.setattr(
        Saved, "_build", lambda settings, worker, saved: Saved(settings, worker, saved.step, None, (), 1)
    )
    assert [Saved.load(tmp_path, worker).worker for worker in (0, 1)] == [0, 1]
    for how in [(), ("best",), (None, 40)]:
        with pytest.raises(UsageError, match="--worker"):
            Saved.load(tmp_path, None, *how)
    (tmp_path / "w0").rename(tmp_path / "stray")
    assert Saved.load(tmp_path, None).worker == 1


def test_figures_of_other_validation_cases_are_not_compared():
    first = BestRoundChoice(metric="dice").after(
        1, [ValidationScore(0, 0.9, 10), ValidationScore(1, 0.9, 30)], patience=1
    )
    second = first.after(2, [ValidationScore(0, 0.9, 10), ValidationScore(1, 0.4, 180)], patience=1)
    assert (second.best, second.ended) == (2, None)


@pytest.mark.parametrize(
    "changes",
    [
        {"run": {"patience": 2, "evaluate_every": 0}},
        {"run": {"patience": 2}, "mode": {"name": "one_shot"}},
        {"run": {"patience": 2}, "mode": {"name": "gossip", "noise": {"kind": "gaussian", "std": 1}}},
    ],
)
def test_patience_is_refused_where_it_cannot_work(changes):
    with pytest.raises(SettingsError, match="^run.patience"):
        degan.settings.build(
            {"name": "e", "peers": 2, "data": {"name": "digits"}, "classifier": {"name": "mlp"}} | changes
        )


def test_patience_is_refused_without_validation_data(tmp_path):
    settings = {"data": {"name": "digits"}, "classifier": {"name": "mlp"}, "run": {"patience": 2}}
    with pytest.raises((UsageError, degan.RunError), match="run.patience"):
        degan.train(settings, out=tmp_path, processes=False)


@pytest.mark.costly
def test_a_generator_is_chosen_by_its_distance_from_the_validation_part(tmp_path):
    settings = {
        "data": {"name": "gaussian-ring", "validation": 0.1},
        "model": {"name": "mlp", "hidden": 8},
        "mode": {"name": "local"},
        "run": {"steps": 6, "evaluate_every": 2, "evaluate_samples": 64},
    }
    run = degan.train(settings, out=tmp_path / "run", processes=False)
    record, tested = choice.read(run.folder / "w0"), read_run(run.folder).measures["fid64_classifier"][0]
    assert record.choice.best == min(record.curve, key=record.curve.get) and record.curve.keys() == {2, 4, 6}
    assert all(0 < abs(value / tested[step] - 1) < 0.2 for step, value in record.curve.items())
    assert Checkpoints(run.folder / "w0" / "checkpoints", 1).best_step() == record.choice.best
