"""The rule of the personal model, its cross-validation, and what is said about an undecided choice."""

import json

import numpy as np
import pytest
import torch
from torch import nn

import degan
from benchmarks.verdict import personal as benchmark
from degan import user_code
from degan.features.verdict import candidates, model_advice, personal
from degan.features.verdict import records as verdict
from degan.features.verdict.personal import Fold
from degan.metrics.rows import BatchMean
from degan.models import discriminant
from degan.storage.runs.metrics import custom_name
from tests.degan.features.verdict.test_personal import rows_of
from tests.degan.reports.reading import text_of
from tests.degan.test_evidence import FEDERATED, SGD, cases, squared
from tests.support.pictures import save
from tests.support.pretrained import RANDOM, random_resnet


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


def results(count, name="accuracy", **right):
    """Each candidate gets this many of the first cases right; with another metric, a right case has no error."""
    return {
        candidate.replace("_", "-"): rows_of((np.arange(count) < number) == (name == "accuracy"), name)
        for candidate, number in right.items()
    }


# --- the rule -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["accuracy", custom_name("error", "lower", True)])
@pytest.mark.parametrize(
    ("right", "chosen", "decision"),
    [
        ({"joint": 32, "fine_tuned": 31, "blend": 30}, "joint", "decided"),
        ({"joint": 21, "fine_tuned": 24, "blend": 23}, "fine-tuned", "undecided"),
        ({"joint": 19, "fine_tuned": 19, "blend": 19}, "joint", "undecided"),
        ({"joint": 16, "fine_tuned": 15, "blend": 5}, "joint", "undecided"),
        ({"joint": 16, "fine_tuned": 17, "blend": 19}, "blend", "undecided"),
        ({"joint": 8, "fine_tuned": 18, "blend": 19}, "alone", "decided"),
        ({"joint": 21, "fine_tuned": 21, "blend": 35}, "blend", "decided"),
        ({"fine_tuned": 32}, "fine-tuned", "decided"),
    ],
)
def test_a_candidate_needs_a_margin_to_replace_the_joint_model(name, right, chosen, decision):
    found = personal.choose(results(40, name, alone=20, **right))
    assert (found.chosen, found.decision, bool(found.why_not)) == (chosen, decision, decision == "undecided")


@pytest.mark.parametrize(
    ("alone", "joint", "chosen"), [(np.nan, 1, "joint"), (np.nan, np.nan, "joint"), (1, np.nan, "alone")]
)
def test_an_undefined_metric_is_no_evidence_for_the_lone_model(alone, joint, chosen):
    name = custom_name("auroc", "higher", True)
    found = personal.choose({"alone": rows_of([alone] * 20, name), "joint": rows_of([joint] * 20, name)})
    assert (found.chosen, found.decision) == (chosen, "undecided") and "auroc" in found.why_not.lower()


def test_a_lead_on_four_cases_is_no_evidence():
    found = personal.choose(results(4, alone=2, joint=2, blend=4))
    assert (found.chosen, found.decision) == ("joint", "undecided") and "too few" in found.why_not


@pytest.mark.parametrize(("wins", "chosen"), [(6, "joint"), (9, "blend")])
def test_a_blend_that_loses_five_cases_needs_more_than_one_to_spare(wins, chosen):
    case = np.arange(40)
    found = personal.choose(results(40, alone=20, joint=20) | {"blend": rows_of((case >= 5) & (case < 20 + wins))})
    assert found.chosen == chosen


def test_the_scores_on_the_folds_are_stored_and_not_shared():
    folds = [Fold(results(10, alone=9, joint=4)), Fold(results(30, alone=11, joint=20))]
    found = personal.choose(results(8, alone=2, joint=6), folds)
    assert found.cross_validation == pytest.approx({"alone": 0.5, "joint": 0.6})
    assert not verdict.Verdict(step=1, personal=found).as_shared().personal.cross_validation


def test_a_metric_without_an_interval_takes_the_best_value():
    def mean(values):
        return BatchMean(values.mean(), "it is large")

    found = personal.choose({name: rows_of([one] * 9, statistic=mean) for name, one in (("alone", 1), ("joint", 0))})
    assert (found.chosen, found.decision) == ("alone", "undecided")


@pytest.mark.parametrize(
    ("in_sample", "validated", "chosen", "decision"),
    [
        (None, 5, "joint", "decided"),
        (21, 6, "joint", "decided"),
        (30, 6, "joint", "undecided"),
        (30, 2, "blend", "undecided"),
    ],
)
def test_a_joint_model_gets_no_credit_for_memorising_the_folds(in_sample, validated, chosen, decision):
    """The joint model is right on all 90 training patients, and the lone one on 60 that it has not seen."""
    lone = in_sample and results(30, alone=in_sample)["alone"]
    folds = [Fold(results(30, alone=20, joint=30, blend=26), lone)] * 3
    found = personal.choose(results(8, alone=5, joint=validated, blend=4), folds)
    assert (found.chosen, found.decision, found.cross_validated) == (chosen, decision, 90)


# --- from settings to output ----------------------------------------------------------------------


class Memory(nn.Module):
    """One output for each of 40 patients; that of a patient whom it has not trained on stays zero."""

    def __init__(self):
        super().__init__()
        self.outputs = nn.Parameter(torch.zeros(40))

    def forward(self, patients):
        return self.outputs[patients.long()]


def visits(root, part):
    """A root is the number of training patients, who have one to three samples each."""
    if part not in ("train", "test"):
        return None
    who = np.repeat(np.arange(int(root)), 1 + np.arange(int(root)) % 3) if part == "train" else np.arange(30, 40)
    return cases([1.0] * len(who), who.tolist(), torch.tensor(who).float())


def memorise(out, patients, metrics=squared):
    settings = {
        "peers": 2,
        "data": {"root": [str(patients), "9"], "split": {"kind": "own"}, "batch_size": 3, "group_by": "who"},
        "optimiser": SGD | {"lr": 0.3},
        "mode": FEDERATED | {"local_steps": 5},
        "run": {"steps": 2, "evaluate_every": 0, "personal": True},
    }
    run = degan.train(settings, model=Memory, loss=nn.MSELoss(), metrics=metrics, data=visits, out=out, processes=False)
    return run, verdict.read(run.folder / "w0").personal


@pytest.mark.costly
@pytest.mark.parametrize(("enough", "counts"), [(200, [4, 4, 4]), (4, [4])])
def test_a_fold_holds_out_whole_patients(enough, counts, tmp_path, monkeypatch):
    calls, choose = [], personal.choose
    monkeypatch.setattr(personal, "choose", lambda *given: calls.append(given[1]) or choose(*given))
    monkeypatch.setattr(candidates, "ENOUGH_PATIENTS", enough)
    _, found = memorise(tmp_path / "run", 12)

    folds = [fold for call in calls for fold in call if len(fold.in_sample.cases.source) == 24]
    assert [fold.in_sample.cases.counts["patients"] for fold in folds] == counts
    assert len(np.unique(np.concatenate([fold.in_sample.cases.patients for fold in folds]))) == sum(counts)
    for fold in folds:
        unseen, seen = (next(iter(rows.statistics.values())).value for rows in (fold.held_out["alone"], fold.in_sample))
        assert unseen == 1 and seen < 0.8
    assert (found.decision, found.cross_validated) == ("undecided", sum(counts))
    assert found.cross_validation["alone"] == 1


@pytest.mark.costly
@pytest.mark.parametrize(("patients", "max_batches"), [(2, 10), (12, 9)])
def test_without_evidence_it_is_the_joint_model_and_undecided_everywhere(patients, max_batches, tmp_path, monkeypatch):
    monkeypatch.setattr(candidates, "MAX_BATCHES", max_batches)
    run, found = memorise(tmp_path / "run", patients)

    assert torch.equal(run.network(0, model="personal").outputs, run.network(0, model="joint").outputs)
    assert (found.chosen, found.cross_validated) == ("joint", 0) and "data.validation" in found.why_not
    for text in (text_of(run.folder), *((run.folder / "w0" / name).read_text() for name in ("log.txt", verdict.FILE))):
        assert "undecided" in text
    assert "use its personal model" not in (run.folder / "w0/log.txt").read_text()


@pytest.mark.costly
def test_a_metric_that_fails_on_training_samples_leaves_the_verdict(tmp_path):
    def only_held_out(model, batch):
        assert batch[0].min() >= 30, "a training sample"
        return squared(model(batch[0]), batch[1])

    _, found = memorise(tmp_path / "run", 12, only_held_out)
    assert (found.chosen, found.decision) == ("joint", "undecided") and found.gain


@pytest.mark.release
@pytest.mark.learning
def test_small_survival_sites_get_most_of_the_joint_models_gain(tmp_path, monkeypatch):
    task = benchmark.Simulated("survival", (30, 35, 40, 45), (0,) * 4)
    monkeypatch.setitem(benchmark.SIMULATED, "survival-small", task)
    sites = benchmark.measure("survival-small", 101, tmp_path, tmp_path)["sites"]
    alone, joint, chosen = (np.mean([site[model] for site in sites]) for model in benchmark.MODELS)
    assert joint > alone + 0.03 and chosen > joint - (joint - alone) / 3
    assert all(site["is_equal"] for site in sites)


@pytest.mark.parametrize("why_not", ["", "a choice needs 6 validation patients, and there are 5"])
def test_a_lone_model_that_an_earlier_version_kept_is_not_advised(why_not, tmp_path):
    same = {"samples": 9, "alone": 0.4, "together": 0.4, "low": 0.0, "high": 0.0}
    kept = {
        "chosen": "alone",
        "validation": {"alone": 0.5, "joint": 0.75},
        "cases": 5,
        "why_not": why_not,
        "gain": same,
    }
    (tmp_path / verdict.FILE).write_text(json.dumps({"step": 3, "overall": same, "personal": kept}))
    text = " ".join(model_advice.for_terminal({"porto": verdict.read(tmp_path)}).split())
    assert "undecided" in text and "degan evaluate" in text and "use its personal model" not in text


@pytest.mark.costly
def test_a_pretrained_classifiers_fold_is_in_no_candidates_sums(tmp_path, monkeypatch):
    random_resnet(tmp_path / "cache", below="m")
    random = np.random.default_rng(0)
    for site, count in (("a", 36), ("b", 12)):
        for number in range(count):
            save(tmp_path / site / str(number % 2) / f"{number}.png", random.integers(0, 256, (16, 16, 3), np.uint8))
    calls, choose = [], personal.choose
    monkeypatch.setattr(personal, "choose", lambda *given: calls.append(given[1]) or choose(*given))
    counts, solve = [], discriminant.solve_head
    monkeypatch.setattr(
        discriminant, "solve_head", lambda sums, *more: counts.append(sums[:2].sum()) or solve(sums, *more)
    )
    settings = {
        "peers": 2,
        "data": {"name": "folder", "root": [str(tmp_path / site) for site in "ab"], "split": {"kind": "own"}},
        "classifier": {"name": "pretrained", "features": RANDOM, "image_size": 16},
        "run": {"personal": True},
    }
    degan.train(settings, out=tmp_path / "run", processes=False)

    folds = [fold for call in calls for fold in call]
    assert len(folds) == 6 and not any(fold.in_sample for fold in folds)
    for fold in folds:
        held_out = fold.held_out["joint"].cases
        rest, others = len(held_out.source) - len(held_out), max(counts) - len(held_out.source)
        assert all(np.isclose(counts, rest + weight * others).any() for weight in (0, 0.1, 1))
