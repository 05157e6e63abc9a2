"""Runs of earlier versions open: tests/golden/released has one of each kind that has changed since.

`format_1` and `format_2` are the formats of their checkpoints. The runs were made by their versions, so no command
makes them again; most have the checkpoints of worker 0 alone. `lookahead` and `streaming` are from 0.5.0.
"""

import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import degan.settings
import launch.__main__ as launcher
from degan.cli import compare, evaluate, export, generate, report
from degan.data.shard import Shard
from degan.metrics import feature_classifier
from degan.storage.artifacts.checkpoints import check_same_experiment, read
from degan.storage.runs.folder import read_run
from tests.golden.__main__ import FOLDERS
from tests.golden.runs import live

RELEASED = sorted(path.parent for path in (FOLDERS.parent / "released").glob("*/*/experiment.yaml"))
# Settings of runs with which no run begins today, and what is said then.
ENDED = {"federated": "mode.codec: float16 underflows"}


@pytest.fixture(params=RELEASED, ids=lambda path: path.name)
def run(request, tmp_path) -> Path:
    return shutil.copytree(request.param, tmp_path / request.param.name)


def code_of(run: Path) -> list[str]:
    """The option with a run's own networks."""
    return ["--code", str(run / "networks.py")] if (run / "networks.py").exists() else []


def test_a_run_of_an_earlier_version_is_drawn_exported_and_reported(run, tmp_path):
    assert export.main([str(run), "--out", str(tmp_path / "network.safetensors"), *code_of(run)]) == 0
    if degan.settings.load(run, is_start=False).classifier is None:
        for more in [[], ["--mixture"]] if (run / "w0" / "mixture.yaml").exists() else [[]]:
            words = [str(run), "--count", "3", "--out", str(tmp_path / "samples.npz"), *more, *code_of(run)]
            assert generate.main(words) == 0
            with np.load(tmp_path / "samples.npz") as samples:
                assert samples["images"].shape == (3, 8, 8, 1) and samples["images"].std() > 0
    assert report.main([str(run)]) == 0
    assert launcher.main(["status", str(run)]) == 0
    assert launcher.main(["collect", str(run), "--out", str(tmp_path / "whole")]) == 0


def test_a_run_of_an_earlier_version_is_measured_and_its_settings_are_known(run, monkeypatch, capsys):
    # An untrained classifier will do, because no figure is compared.
    monkeypatch.setattr(
        feature_classifier,
        "load_or_train",
        lambda source: feature_classifier.Classifier(source.sample_shape, 10).eval(),
    )
    assert evaluate.main([str(run), "--worker", "0", "--samples", "64", *code_of(run)]) == 0
    assert len(capsys.readouterr().out.splitlines()) >= 3
    assert read_run(run).experiment is not None


def test_runs_of_all_versions_compare():
    (text,) = compare.compare([*RELEASED, *FOLDERS.iterdir()], None, markdown=True)
    assert all(path.name in text for path in RELEASED)


@pytest.mark.parametrize("name", ENDED)
def test_a_run_that_cannot_go_on_names_the_setting(name, tmp_path, capsys):
    run = shutil.copytree(next(path for path in RELEASED if path.name == name), tmp_path / name)
    assert launcher.main(["local", str(run), "--out", str(run), "--resume", "latest"]) == 2
    said = capsys.readouterr().err
    assert ENDED[name] in said and said.count("\n") == 1


@pytest.mark.parametrize("name", ["hold", "minority", "alternating", "auto"])
def test_a_run_of_a_variant_that_is_gone_resumes(name, tmp_path, monkeypatch):
    # Worker 1 borrows the checkpoint of worker 0, whose shard has one more sample.
    monkeypatch.setattr(Shard, "load_state", lambda shard, state: None)
    run = shutil.copytree(next(path for path in RELEASED if path.name == name), tmp_path / name)
    shutil.copytree(run / "w0" / "checkpoints", run / "w1" / "checkpoints")
    before = read(run / "w0" / "checkpoints" / "000008")
    settings = degan.settings.load(run, ["peers=2", "run.steps=10", "run.evaluate_every=0"])
    check_same_experiment(before, degan.settings.agreed(settings), name)
    live(settings, run, resumes=True)
    after = read(run / "w0" / "checkpoints" / "000010")
    assert after.values["counters"]["generator"] - before.values["counters"]["generator"] in (2, 3)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "local_steps"), [("lookahead", 1), ("streaming", 2)])
def test_both_workers_of_a_stored_run_resume_and_end_with_one_model(name, local_steps, tmp_path):
    run = shutil.copytree(next(path for path in RELEASED if path.name == name), tmp_path / name)
    before = read(run / "w0" / "checkpoints" / "000008")
    settings = degan.settings.load(run, ["peers=2", "run.steps=12", "run.evaluate_every=0"])
    check_same_experiment(before, degan.settings.agreed(settings), name)
    live(settings, run, resumes=True)

    after = read(run / "w0" / "checkpoints" / "000012")
    updates = after.values["counters"]["generator"] - before.values["counters"]["generator"]
    # The last step also applies the gradients that are still in flight.
    assert updates in (4 * local_steps, 4 * local_steps + 1)

    first, second = (load_file(run / worker / "checkpoints/000012/model.safetensors") for worker in ("w0", "w1"))
    assert {np.array_equal(first[key], second[key]) for key in first if key.startswith("generator")} == {True}
