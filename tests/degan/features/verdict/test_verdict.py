"""Whole runs with the utility and the verdict, in one process; and `degan evaluate --baseline`."""

import io
import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import degan
import degan.settings
from degan import user_code
from degan.assemble import batches_a_step, build_setup
from degan.cli import compare, evaluate
from degan.core.job.console import Console
from degan.core.job.hooks import Outcome, Site
from degan.core.job.process.signals import Signals
from degan.features.arena.command import main as arena
from degan.features.verdict import records as verdict
from degan.features.verdict.hook import VerdictHook
from degan.metrics import utility
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.folder import read_run
from tests.degan.reports.reading import text_of
from tests.support.pictures import save

RELEASED = Path(__file__).parents[3] / "golden" / "released" / "format_2"
HALVES = {"kind": "classes", "groups": [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]}
CLASSIFIER = {
    "peers": 2,
    "data": {"name": "digits", "batch_size": 16, "split": HALVES},
    "optimiser": {"lr": 0.01},
    "mode": {"name": "federated", "local_steps": 2, "fraction": 1},
    "run": {"steps": 30, "evaluate_every": 15, "baseline": True},
}


@pytest.fixture(autouse=True)
def short_trainings(monkeypatch):
    monkeypatch.setattr(utility, "STEPS", 10)
    yield
    user_code.give({})


@pytest.fixture(scope="module")
def classified(tmp_path_factory) -> Path:
    out = tmp_path_factory.mktemp("verdict") / "run"
    degan.train({**CLASSIFIER, "classifier": {"name": "logistic", "image_size": 8}}, out=out, processes=False)
    return out


def last(run: Path, metric: str, worker: int):
    values = read_run(run).measures[metric][worker]
    return values[max(values)]


@pytest.mark.slow
def test_each_worker_of_rounds_has_its_figures_and_its_verdict(classified):
    for worker in (0, 1):
        found = verdict.read(classified / f"w{worker}")
        assert found.overall.together == last(classified, "accuracy", worker) and found.batches == 60
        assert (found.overall.outcome, found.own.outcome) == ("gain", "loss")
        assert [label for label, each in enumerate(found.classes) if each.train] == HALVES["groups"][worker]
        log = (classified / f"w{worker}" / "log.txt").read_text().splitlines()
        assert "was a gain for this worker" in log[-1] and "classes it was a loss" in log[-1]


@pytest.mark.slow
def test_a_classifiers_report_opens_with_its_results(classified):
    first = text_of(classified).partition("Workers")[0]
    accuracy, auroc = (last(classified, name, 0) for name in ("accuracy", "auroc"))
    assert f"Accuracy {accuracy:.1%} · AUROC {auroc:.3f}" in first and "Confusion matrix" in first
    assert "a gain for both workers" in first and "No samples yet" not in first
    counts = np.array(json.loads((classified / "w0" / "confusion.json").read_text())["counts"])
    assert counts.trace() / counts.sum() == pytest.approx(accuracy)


@pytest.mark.costly
def test_alone_is_the_local_mode_on_as_many_batches(tmp_path):
    def classifier():
        return nn.Sequential(nn.Flatten(), nn.Dropout(0.5), nn.Linear(64, 10))

    words = {"classifier": classifier, "processes": False}
    common = {**CLASSIFIER, "classifier": {"image_size": 8}}
    mode = {"name": "federated", "local_steps": 3, "fraction": 0.5}
    degan.train({**common, "mode": mode, "run": {"steps": 15, "baseline": True}}, out=tmp_path / "run", **words)
    found = [verdict.read(tmp_path / "run" / f"w{worker}") for worker in (0, 1)]
    assert found[0].batches == found[1].batches == 45, "as long as a worker that is in every round"

    local = {**common, "mode": {"name": "local"}, "run": {"steps": found[1].batches, "baseline": True}}
    degan.train(local, out=tmp_path / "local", **words)
    assert found[1].overall.alone == last(tmp_path / "local", "accuracy", 1)
    assert verdict.read(tmp_path / "local" / "w1").why_not


@pytest.mark.slow
def test_the_command_repeats_the_verdict_in_a_sites_folder(classified, tmp_path, capsys):
    site = shutil.copytree(classified, tmp_path / "site", ignore=shutil.ignore_patterns("w0", "verdict.json"))
    assert evaluate.main([str(site), "--baseline"]) == 0
    assert verdict.read(site / "w1") == verdict.read(classified / "w1")
    assert "was a gain for worker 1" in capsys.readouterr().out.splitlines()[-1]
    assert "was a gain for worker 1" in (site / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--mean"], ["--mixture"], ["--seed", "3"], ["--set", "seed=2"]])
def test_the_command_refuses_what_it_would_ignore(classified, words, capsys):
    assert evaluate.main([str(classified), "--baseline", *words]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["classifier", "conditional", "one_shot", "../format_1/minority"])
def test_a_stored_run_gets_a_verdict_or_a_reason(name, tmp_path, capsys):
    run = shutil.copytree(RELEASED / name, tmp_path / "run")
    assert evaluate.main([str(run), "--baseline", "--worker", "0", "--json"]) == 0
    line = json.loads(capsys.readouterr().out)
    assert ("unconditional" in line["why_not"]) == (line["value"] is None) == ("format_1" in name)
    if name == "one_shot":
        rows = json.loads((run / "w0" / "student" / "results.json").read_text())["rows"]
        assert line["overall"]["together"] == rows[-1]["accuracy"]


def test_utility_of_a_run_without_labels_is_refused(capsys):
    assert evaluate.main([str(RELEASED / "../format_1/minority"), "--set", "run.metrics=[utility]"]) == 2
    assert "utility" in capsys.readouterr().err


@pytest.mark.slow
def test_a_request_to_stop_ends_the_verdict_and_keeps_the_run(classified, tmp_path):
    setup = build_setup(degan.settings.load(classified, is_start=False), 0)
    setup.shard.next_batch()
    signals, stream = Signals(), io.StringIO()
    signals.is_leaving = True
    VerdictHook(batches_a_step).finished(Site(setup, tmp_path, Console(stream=stream), signals), Outcome(30))
    assert "--baseline" in stream.getvalue() and not list(tmp_path.iterdir())


@pytest.mark.costly
def test_the_arena_ranks_by_utility(tmp_path, capsys):
    words = ["--task", "digits-gan", "--set", "conditional=true", "--set", "run.metrics=[utility]", "--steps", "10"]
    words += ["--seeds", "1", "--rates", "1", "--points", "1", "--at-once", "1", "--out", str(tmp_path)]
    assert arena(["fedavg", *words]) == 0
    assert re.search(r"rate +utility.*\n.* \d+\.\d%", capsys.readouterr().out)


@pytest.mark.costly
def test_a_conditional_gan_on_a_folder(tmp_path, capsys):
    random = np.random.default_rng(0)
    for shade, (name, train, test) in enumerate([("a", 20, 6), ("b", 20, 6), ("rare", 1, 1), ("unseen", 20, 0)]):
        for part, number in [*(("train", n) for n in range(train)), *(("test", n) for n in range(test))]:
            pixels = 60 * shade + random.integers(0, 60, (8, 8), dtype=np.uint8)
            save(tmp_path / "data" / part / name / f"{number}.png", pixels)
    split = {"kind": "classes", "groups": [[0, 2], [1, 3]]}
    settings = {
        "peers": 2,
        "conditional": True,
        "data": {"name": "folder", "root": str(tmp_path / "data"), "batch_size": 4, "split": split},
        "model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 8},
        "mode": {"name": "federated", "local_steps": 1, "fraction": 1},
    }
    run = {"steps": 4, "evaluate_every": 2, "evaluate_samples": 64, "checkpoint_every": 2}
    out, plain = tmp_path / "run", tmp_path / "plain"
    degan.train({**settings, "run": {**run, "metrics": ["utility"], "baseline": True}}, out=out, processes=False)
    degan.train({**settings, "run": {**run, "evaluate_every": 0}}, out=plain, processes=False)

    measured, unmeasured = (Checkpoints(each / "w1" / "checkpoints", 1).load(4) for each in (out, plain))
    assert all(torch.equal(measured.model[name], tensor) for name, tensor in unmeasured.model.items())
    assert measured.values["score"] == 1 - last(out, "utility", 1)
    with Image.open(out / "w1" / "fakes-000004.png") as fakes, Image.open(out / "reals.png") as reals:
        assert fakes.size == reals.size and fakes.height < fakes.width, "four rows in both"

    text, found = text_of(out), verdict.read(out / "w1")
    assert "No test samples of unseen" in text and "rare (1 + 1)" in text and "Utility by class" in text
    assert (found.seeds, found.classes[3].together, found.own.samples) == (3, None, 6)

    capsys.readouterr()
    assert compare.main([str(out), str(plain), "--markdown"]) == 0
    assert "| utility last | utility best | on real data |" in capsys.readouterr().out
    assert evaluate.main([str(out), "--worker", "1", "--json"]) == 0
    again = {line["metric"]: line["value"] for line in map(json.loads, capsys.readouterr().out.splitlines())}
    assert [again[name] for name in ("utility", "utility_real")] == [
        last(out, n, 1) for n in ("utility", "utility_real")
    ]

    save(tmp_path / "data" / "train" / "a" / "new.png", np.zeros((8, 8), np.uint8))
    assert evaluate.main([str(out), "--baseline"]) == 2 and "other data" in capsys.readouterr().err
