"""Figures that a user could publish, each against a computation of a few lines that shares no code with degan.

Most tests train `Level`, whose weight is known in closed form: each batch raises it by the site's slope.
"""

import csv
import inspect
import io
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy import stats
from torch import nn
from torch.utils.data import TensorDataset

import degan
import degan.settings
from degan import user_code
from degan.assemble import batches_a_step, build_setup
from degan.cli import evaluate
from degan.datasets import dataset
from degan.features.arena import command as arena
from degan.features.arena.cells import AVERAGED
from degan.features.arena.claims import evaluate_claims
from degan.features.arena.standings import Standings
from degan.features.study.records import sites
from degan.features.study.reports import study_table
from degan.features.verdict import records as verdict
from degan.features.verdict.baseline import ConditionalGan, Task
from degan.features.verdict.records import Verdict
from degan.metrics import utility
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.storage.runs import choice, polled
from degan.storage.runs.attendance import Attendance
from degan.storage.runs.records import Records
from degan.storage.runs.values import Comparison
from degan.trained.synthetic import membership
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.reals import RealImages
from tests.degan.data.test_growth import Site, noise
from tests.degan.features.arena.test_fairness import standing
from tests.degan.reports.reading import text_of
from tests.support.pictures import save
from tests.support.tasks import set_up

FEDERATED = {"name": "federated", "local_steps": 1, "fraction": 1}
SGD = {"algorithm": "sgd", "lr": 1.0}
CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


class Level(nn.Module):
    def __init__(self, level=0.0):
        super().__init__()
        self.level = nn.Parameter(torch.tensor([float(level)]))

    def forward(self, x):
        return self.level.expand(len(x))


def rising(outputs, slopes):
    return -(outputs * slopes).mean()


def squared(outputs, targets):
    return {"mse": (outputs - targets).square()}


def closeness(outputs, targets):
    return {"r2": -(outputs - targets).square()}


def cases(targets, patients=None, inputs=None):
    targets = torch.as_tensor(targets)
    found = (
        TensorDataset(torch.zeros(len(targets), 1), targets.float())
        if inputs is None
        else TensorDataset(inputs, targets)
    )
    found.who = list(range(len(targets)) if patients is None else patients)
    return found


def of_root(root, part):
    """A root is `SLOPE:VALID:TEST`, the targets of a site's parts; a site without VALID has no such part."""
    target = dict(zip(("train", "valid", "test"), root.split(":"), strict=True)).get(part)
    return cases([float(target)] * {"train": 6, "valid": 4, "test": 30}[part]) if target else None


def study(out, roots, steps, metrics=squared, **more):
    settings = {
        "peers": len(roots),
        "data": {"root": roots, "split": {"kind": "own"}, "batch_size": 2},
        "optimiser": SGD,
        "mode": FEDERATED,
        "run": {"steps": steps, "evaluate_every": 1},
    }
    parts = {"model": Level, "loss": rising, "metrics": metrics, "data": of_root}
    run = degan.train(settings | more, **parts, out=out, processes=False)
    return run, [verdict.read(out / f"w{worker}") for worker in range(len(roots))]


# --- the verdict of whole runs --------------------------------------------------------------------


@pytest.mark.slow
def test_alone_starts_from_the_runs_initial_weights(tmp_path):
    study(tmp_path / "first", ["5::0", "5::0"], steps=2)
    _, (plain, validated) = study(tmp_path / "run", ["1::20", "1:0:20"], steps=3, init_from=str(tmp_path / "first"))
    # Both sides go from 10 to 13, so nothing is gained.
    assert (plain.overall.alone, plain.overall.together) == pytest.approx(((20 - 13) ** 2,) * 2)
    assert plain.overall.outcome == "unclear"
    # Here every batch makes the validation figure worse.
    assert (validated.best_batches, validated.overall.alone) == (0, (20 - 10) ** 2)


@pytest.mark.slow
@pytest.mark.parametrize(("metrics", "sign"), [(squared, 1), (closeness, -1)], ids=["lower", "higher"])
def test_each_choice_and_the_verdict_follow_the_metrics_direction(metrics, sign, tmp_path):
    slopes, valid, test = np.array([1, 3]), np.array([3, 9]), np.array([12, 8])
    roots = [":".join(map(str, site)) for site in zip(slopes, valid, test, strict=True)]
    run, verdicts = study(tmp_path / "run", roots, steps=6, metrics=metrics)

    joint, lone = slopes.mean() * np.arange(1, 7), slopes[:, None] * np.arange(1, 7)
    best_round = 1 + np.square(joint[:, None] - valid).mean(axis=1).argmin()
    best_lone = lone[[0, 1], np.abs(lone - valid[:, None]).argmin(axis=1)]
    assert choice.read(run.folder / "w1").choice.best == best_round == 3
    assert [one.overall.alone for one in verdicts] == pytest.approx(sign * (best_lone - test) ** 2)
    assert [one.overall.together for one in verdicts] == pytest.approx(sign * (joint[-1] - test) ** 2, abs=1e-3)
    assert [one.overall.outcome for one in verdicts] == ["gain", "loss"]


@pytest.mark.slow
def test_each_model_is_tested_at_each_site(tmp_path, capsys):
    roots, tests = ["1::3", "3::17"], np.array([3, 17])
    run, verdicts = study(tmp_path / "run", roots, steps=4)
    expected = [(level - tests) ** 2 for level in (4, 12, 8)]
    for lone, one in zip(expected, verdicts, strict=False):
        assert [site.alone for site in one.sites] == pytest.approx(lone)
        assert [site.together for site in one.sites] == pytest.approx(expected[2])
    rows = zip(("1::3 alone", "3::17 alone", "joint"), expected, strict=True)
    assert " ".join(f"{name} {first} {second}" for name, (first, second) in rows) in text_of(run.folder)

    capsys.readouterr()
    user_code.give({"model": Level, "loss": rising, "metrics": squared, "dataset": of_root})
    assert evaluate.main([str(run.folder), "--json"]) == 0
    lines = map(json.loads, capsys.readouterr().out.splitlines())
    assert [line["value"] for line in lines if line["metric"] == "mse"] == pytest.approx(expected[2])


# --- the verdict on a given model -----------------------------------------------------------------


def judged(home, network, test, metrics=squared, mode=FEDERATED, step=1, drawn=0):
    """The verdict of a worker with the slope 1 that has drawn so many batches."""
    settings = {"peers": 2, "data": {"name": "own", "batch_size": 2, "group_by": "who"}, "optimiser": SGD}
    settings |= {"mode": mode, "run": {"steps": step, "evaluate_every": 0, "evaluate_batch_size": 500}}
    train = cases([1] * 8, range(-8, 0))
    setup = set_up(settings, model=Level, loss=rising, metrics=metrics, dataset={"train": train, "test": test})
    for _ in range(drawn):
        setup.shard.next_batch()
    return Task(
        setup.settings,
        0,
        home,
        step,
        setup.shard,
        lambda done: None,
        network.eval(),
        setup.evaluator,
        CPU,
        batches_a_step,
    ).compare()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "a_step"),
    [
        (FEDERATED | {"local_steps": 3}, 3),
        (FEDERATED | {"local_time_s": 1.0}, 7),
        ({"name": "partial_exchange", "parts": 1}, 1),
    ],
    ids=["steps", "time", "exchange"],
)
def test_alone_trains_for_the_whole_study_at_a_site_that_was_absent(mode, a_step, tmp_path):
    Attendance(took_part=[(1, 2)]).write(tmp_path)
    level = 10 * a_step
    found = judged(tmp_path, Level(level), cases([100] * 30), mode=mode, step=10, drawn=2 * a_step)
    assert (found.batches, found.overall.alone, found.overall.outcome) == (level, (100 - level) ** 2, "unclear")


def t_interval(differences):
    return tuple(stats.ttest_1samp(differences, 0).confidence_interval())


def has_interval(comparison, low, high, tolerance):
    return (comparison.low, comparison.high) == pytest.approx((low, high), abs=tolerance * (high - low))


PATIENTS, IMAGES = 200, 4
WHO = np.arange(PATIENTS).repeat(IMAGES).tolist()
TARGETS = np.random.default_rng(0).normal(3, 2, PATIENTS)


@pytest.mark.slow
def test_the_interval_of_a_mean_is_the_t_interval_of_the_patients(tmp_path):
    found = judged(tmp_path, Level(2), cases(TARGETS.repeat(IMAGES), WHO)).overall
    assert (found.samples, found.patients) == (PATIENTS * IMAGES, PATIENTS)
    assert has_interval(found, *t_interval((2 - TARGETS) ** 2 - (1 - TARGETS) ** 2), tolerance=0.05)


@pytest.mark.slow
def test_the_interval_of_any_other_metric_is_a_paired_bootstrap_of_the_patients(tmp_path):
    def rmse(outputs, targets):
        return {"rmse": (outputs - targets).square().mean().sqrt()}

    found = judged(tmp_path, Level(2), cases(TARGETS.repeat(IMAGES), WHO), rmse).overall
    drawn = np.random.default_rng(1).choice(TARGETS, (4000, PATIENTS))
    differences = np.sqrt(np.square(2 - drawn).mean(axis=1)) - np.sqrt(np.square(1 - drawn).mean(axis=1))
    low, high = np.quantile(differences, [0.025, 0.975])
    # The pseudo-observations widen it a little.
    assert found.low <= low and found.high >= high and has_interval(found, low, high, tolerance=0.25)


@pytest.mark.slow
def test_the_interval_of_an_accuracy_is_the_t_interval_of_the_patients(tmp_path):
    def by_sign_of(feature):
        layer = nn.Linear(2, 2, bias=False)
        layer.weight.data = torch.tensor([[-1.0], [1.0]]) * torch.eye(2)[feature]
        return layer

    random = np.random.default_rng(2)
    labels = random.integers(2, size=PATIENTS)
    features = random.normal(size=(PATIENTS, 2)) + (2 * labels[:, None] - 1) * [0.2, 1.0]
    inputs = torch.tensor(features.repeat(IMAGES, axis=0)).float()
    train = cases([0, 1] * 4, range(-8, 0), torch.zeros(8, 2))
    test = cases(labels.repeat(IMAGES), WHO, inputs)
    user_code.give({"classifier": lambda: by_sign_of(0), "dataset": {"train": train, "test": test}})
    settings = {"name": "e", "peers": 2, "data": {"name": "own", "batch_size": 2, "group_by": "who"}, "device": "cpu"}
    settings = degan.settings.build(settings | {"classifier": {"name": "own"}, "mode": FEDERATED})
    setup = build_setup(settings, 0)

    task = Task(
        settings,
        0,
        tmp_path,
        1,
        setup.shard,
        lambda done: None,
        by_sign_of(1).eval(),
        setup.evaluator,
        CPU,
        batches_a_step,
    )
    found = task.compare().overall
    alone, together = ((features > 0) == labels[:, None]).T.astype(float)
    assert (found.alone, found.together) == pytest.approx((alone.mean(), together.mean()))
    assert has_interval(found, *t_interval(together - alone), tolerance=0.05)


@pytest.mark.slow
def test_a_case_without_a_value_with_either_model_is_left_out_of_both_means(tmp_path):
    def near(outputs, targets):
        return {"mse": (outputs - targets).square().where((outputs - targets).abs() < 3, torch.nan)}

    found = judged(tmp_path, Level(2), cases(TARGETS), near).overall
    kept = TARGETS[(abs(TARGETS - 1) < 3) & (abs(TARGETS - 2) < 3)]
    assert (found.samples, found.patients, found.left_out) == (len(kept), len(kept), PATIENTS - len(kept))
    assert (found.alone, found.together) == pytest.approx([np.mean((kept - level) ** 2) for level in (1, 2)])


@pytest.mark.slow
def test_five_patients_prove_nothing_however_many_images_they_have(tmp_path):
    found = judged(tmp_path, Level(9), cases([9] * 100, np.arange(5).repeat(20).tolist())).overall
    assert (found.difference, found.outcome) == (-64, "unclear") and "5" in found.doubt


@pytest.mark.slow
def test_a_generators_classifier_learns_from_the_sites_images_and_1200_samples(tmp_path, monkeypatch):
    class Constant(nn.Module):
        """Answers 3 if it has seen a sample of the generator, and else 0."""

        def __init__(self, samples, labels, classes, seed, device):
            super().__init__()
            is_made = (samples == 0.123).flatten(1).all(dim=1)
            trainings.append((samples[~is_made], labels[~is_made], labels[is_made], seed))
            self.logits = torch.eye(classes)[3 * bool(is_made.any())]

        def forward(self, x):
            return self.logits.expand(len(x), -1)

    trainings = []
    monkeypatch.setattr(utility, "train", Constant)
    for number in range(50):
        part, label = ("train", number % 4) if number < 40 else ("test", [0, 1, 2, 3, 3, 3, 3, 3, 3, 0][number - 40])
        save(tmp_path / "set" / part / str(label) / f"{number}.png", noise(number))
    data = {"name": "folder", "root": str(tmp_path / "set"), "batch_size": 4}
    data["split"] = {"kind": "classes", "groups": [[0, 1], [2, 3]]}
    networks = {"model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 4}, "conditional": True}
    settings = degan.settings.build({"name": "e", "peers": 2, "device": "cpu", "data": data, **networks})
    generator = Conditional(range(4), lambda count, random, label: torch.full((count, 1, 4, 4), 0.123))

    shard = build_setup(settings, 0).shard
    gan = ConditionalGan(
        settings, 0, tmp_path, 1, shard, lambda done: None, generator, UtilityEvaluator(dataset, settings)
    )
    found = gan.compare().overall
    assert (found.alone, found.together) == pytest.approx((0.2, 0.6))
    own = sorted((noise(number).flatten().tolist(), number % 4) for number in range(40) if number % 4 < 2)
    for images, labels, _, _ in trainings:
        assert sorted(zip(((images + 1) * 127.5).round().flatten(1).tolist(), labels.tolist(), strict=True)) == own
    made = sorted((labels.bincount(minlength=4).tolist(), seed) for _, _, labels, seed in trainings)
    assert made == [([count] * 4, seed) for count in (0, 300) for seed in range(3)]


# --- the study's table ----------------------------------------------------------------------------


def test_the_studys_mean_counts_each_site_with_the_studys_model_once():
    def site(worker, state, samples, alone, together):
        overall = Comparison(samples, alone, together, together - alone - 0.15, together - alone + 0.15)
        report = sites.SiteReport(step=9, took_part=9, verdict=Verdict(step=9, overall=overall))
        return sites.SiteRecord(worker, f"s{worker}", state, 9, report)

    figures = np.array([[0.5, 0.9], [0.8, 0.6], [0.85, 0.8]])
    found = [site(worker, "finished", 10 ** (worker + 1), *pair) for worker, pair in enumerate(figures.tolist())]
    found.append(site(3, polled.OTHER_MODEL, 50, 0.2, 0.3))
    table = study_table.build_table(sites.Study(found), Records(), degan.settings.load("smoke"))
    *rows, other, mean = csv.DictReader(io.StringIO(table.csv()))

    expected = np.vstack([figures, figures.mean(axis=0)])
    printed = [[float(row[key]) for key in ("alone", "together", "difference")] for row in (*rows, mean)]
    np.testing.assert_allclose(printed, np.hstack([expected, np.diff(expected)]), atol=1e-7)
    assert [row["verdict"] for row in (*rows, other, mean)] == ["gain", "loss", "unclear", "", ""]
    assert (mean["site"], mean["low"], other["together"]) == ("mean of 3 sites", "", "")


# --- the arena ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("ahead", "outcome"), [(3, "Holds"), (2, "Open"), (1, "Open"), (0, "Fails")])
def test_a_claim_holds_only_with_every_seed(ahead, outcome):
    theirs = [0.5, 0.6, 0.7]
    ours = [value + (0.2 if seed < ahead else -0.01) for seed, value in enumerate(theirs)]
    rows = [standing(name, [[one] for one in side], 10) for name, side in (("fedprox", ours), ("fedavg", theirs))]
    (claim,) = evaluate_claims(Standings(rows, AVERAGED, None))
    assert claim.outcome == outcome and f"{ahead} of 3 seeds" in claim.sentence


ARENA_TASK = """
import torch
from torch import nn

{parts}
model, loss, metrics = Level, rising, {metrics}

def dataset(part):
    return torch.zeros(8, 1), torch.full((8,), dict(train=1.0, valid=10.0, test=30.0)[part])
"""


@pytest.mark.slow
@pytest.mark.parametrize(("metrics", "key", "sign"), [(squared, "mse", 1), (closeness, "r2", -1)])
def test_the_arena_tunes_on_validation_data_and_reports_the_test_data(metrics, key, sign, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    parts = "\n".join(map(inspect.getsource, (Level, rising, metrics)))
    Path("level.py").write_text(ARENA_TASK.format(parts=parts, metrics=metrics.__name__))
    command = "level.py local --workers 2 --steps 10 --seeds 1 --rates 0.1,1,3 --points 1 --at-once 1 --out out"
    words = command.split()
    for setting in ("data.split={kind: iid}", "data.batch_size=2", "optimiser={algorithm: sgd, lr: 1.0}"):
        words += ["--set", setting]
    assert arena.main(words) == 0
    # The three rates end at the levels 1, 10 and 30.
    (row,) = csv.DictReader(Path("out/arena.csv").read_text().splitlines())
    assert (float(row["rate"]), float(row[key])) == pytest.approx((1, sign * (30 - 10) ** 2))


# --- who was trained on ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("moves", [[("train", "test")], [("test", "train")], [("train", "test"), ("test", "train")]])
def test_a_resume_refuses_images_that_have_changed_sets(moves, tmp_path, capsys):
    site = Site(tmp_path, capsys)
    site.root = tmp_path / "parts"
    first = {"train": 0, "test": 12}
    for number in range(18):
        save(site.root / ("train" if number < 12 else "test") / "ab"[number % 2] / f"{number}.png", noise(number))
    assert site.train()[0] == 0

    paths = [[site.root / part / "a" / f"{first[move[0]]}.png" for part in move] for move in moves]
    for old, new in paths:
        old.rename(new)
    code, log = site.train(4)
    assert code == 2 and "init_from" in log
    for old, new in paths:
        new.rename(old)
    assert site.train(4)[0] == 0


@pytest.mark.slow
def test_the_membership_test_counts_each_patient_once(tmp_path):
    for patient in range(32):
        for image in range(3):
            part = "train" if patient < 20 else "test"
            save(tmp_path / "set" / part / "a" / f"p{patient}" / f"{image}.png", noise(3 * patient + image))
    settings = {
        "data": {"name": "folder", "root": str(tmp_path / "set"), "batch_size": 4, "group_by": "folder"},
        "model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 4},
        "mode": {"name": "local"},
        "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0},
    }
    sampler = StoredGenerator.load(degan.train(settings, out=tmp_path / "run", processes=False).folder, 0)
    assert membership.measure(sampler, RealImages.load(sampler, sampler.settings.data), seed=0).pairs == 12
