"""Trackers get the figures and pictures of a run; one that fails, or is missing, ends nothing."""

import json
import os

import msgspec
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

import degan.settings
from degan.core.job import trackers
from degan.errors import UsageError
from tests.support.loops import Live


def with_trackers(tmp_path, monkeypatch, *names):
    one = Live(tmp_path / "run", monkeypatch)
    one.setup.settings = msgspec.structs.replace(one.settings, run=msgspec.structs.replace(one.settings.run, log=names))
    return one


def test_tensorboard_has_the_figures_of_the_run_folder(tmp_path, monkeypatch):
    one = with_trackers(tmp_path, monkeypatch, "tensorboard")
    one.run()
    events = EventAccumulator(str(one.home / "tensorboard"))
    events.Reload()
    losses = [(event.step, event.value) for event in events.Scalars("d_loss")]
    assert losses == [(line["step"], line["d_loss"]) for line in one.stats]
    measured = [line for line in one.metrics if line["metric"] == "fid64_classifier"]
    assert [event.step for event in events.Scalars("fid64_classifier")] == [line["step"] for line in measured]
    assert [event.step for event in events.Images("samples")] == [0, 5, 10]
    (text,) = events.Tensors("fid64_classifier/text_summary")
    assert text.tensor_proto.string_val == [b"classifier distance: lower is better"]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "file"), [("wandb", "wandb/offline-run-*"), ("mlflow", "mlflow.db")])
def test_the_others_have_their_files(tmp_path, monkeypatch, name, file):
    pytest.importorskip(name)
    one = with_trackers(tmp_path, monkeypatch, name)
    one.run()
    assert list(one.home.glob(file)) and not any("fails" in line for line in one.logged)


def test_a_tracker_that_fails_is_left_out_once(tmp_path, monkeypatch):
    class Broken:
        def __init__(self, *words):
            self.noted = 0

        def scalars(self, step, values):
            raise ConnectionError("no server")

        image = scalars

    monkeypatch.setitem(trackers._TRACKER_CLASSES, "wandb", Broken)
    one = with_trackers(tmp_path, monkeypatch, "wandb")
    assert one.run() == 10
    assert [line for line in one.logged if "wandb" in line] == [
        "run.log: wandb fails (ConnectionError: no server); continuing without it"
    ]


@pytest.mark.parametrize(
    ("name", "variable", "value"),
    [("wandb", "WANDB_ERROR_REPORTING", "false"), ("mlflow", "MLFLOW_DISABLE_TELEMETRY", "true")],
)
def test_telemetry_is_off_before_a_tracker_begins(tmp_path, monkeypatch, name, variable, value):
    seen = []
    monkeypatch.setenv(variable, "the user's")
    monkeypatch.setitem(trackers._TRACKER_CLASSES, name, lambda *words: seen.append(os.environ[variable]))
    trackers.Trackers(degan.settings.load("smoke", [f"run.log=[{name}]"]), 0, tmp_path, 0, print)
    assert seen == [value]


def test_a_missing_package_is_a_line_before_the_start(monkeypatch):
    monkeypatch.setitem(trackers.PACKAGES, "mlflow", "no_such_package")
    settings = degan.settings.load("smoke", ["run.log=[mlflow]"])
    with pytest.raises(UsageError, match="run.log: mlflow .*pip install 'mlflow>="):
        trackers.check(settings)
    assert json.loads(json.dumps(degan.settings.agreed(settings))) and "run.log" not in degan.settings.agreed(settings)
