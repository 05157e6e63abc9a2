"""Logs a run's metrics and images to TensorBoard, Weights & Biases or MLflow, in addition to the run folder.

    run: {log: [tensorboard, wandb, mlflow]}

| tracker | where | to view it |
| --- | --- | --- |
| tensorboard | RUN/wN/tensorboard | `tensorboard --logdir RUN` |
| wandb | RUN/wN/wandb, offline | `wandb sync RUN/wN/wandb/offline-run-*` |
| mlflow | RUN/wN/mlflow.db | `mlflow ui --backend-store-uri sqlite:///RUN/wN/mlflow.db` |

A metric keeps its stored name, and the tracker gets its label and direction once. Nothing leaves the machine.
A tracker that fails is disabled from then on, and the training continues.
"""

import contextlib
import importlib.util
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

import degan.settings
from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import metrics
from degan.storage.runs.records import finite_values
from degan.utils.installing import install_command

# The module that each tracker needs; its extra has the tracker's name.
PACKAGES = {"tensorboard": "tensorboard", "wandb": "wandb", "mlflow": "mlflow"}
DATABASE = "mlflow.db"
# Without these, the packages report their use and their errors to their makers, even when they log offline.
NO_TELEMETRY = {"wandb": {"WANDB_ERROR_REPORTING": "false"}, "mlflow": {"MLFLOW_DISABLE_TELEMETRY": "true"}}


class Tracker(Protocol):
    """A backend for metrics and images."""

    def describe(self, name: str, kind: metrics.MetricKind) -> None: ...

    def scalars(self, step: int, values: Mapping[str, float]) -> None: ...

    def image(self, step: int, path: Path) -> None: ...

    def close(self) -> None: ...


def check(settings: Experiment) -> None:
    """Raises UsageError: a tracker's package is not installed."""
    for name in settings.run.log:
        if importlib.util.find_spec(PACKAGES[name]) is None:
            raise UsageError(f"run.log: {name} needs the package {PACKAGES[name]}; {install_command(name)}")


class Trackers:
    """All trackers of a worker.

    Args:
        step: training continues after this step.
    """

    def __init__(self, settings: Experiment, worker: int, run: Path, step: int, log: Callable[[str], None]):
        self._log = log
        self._trackers: dict[str, Tracker] = {}
        self._described: set[str] = set()
        for name in settings.run.log:
            os.environ.update(NO_TELEMETRY.get(name, {}))
            with self._guarded(name):
                self._trackers[name] = _TRACKER_CLASSES[name](settings, worker, run, step)

    def scalars(self, step: int, values: Mapping[str, object]) -> None:
        """Log all finite numbers among the values."""
        if not self._trackers:
            return
        finite = finite_values({key: value for key, value in values.items() if key != "step"})
        new = metrics.displayed_names(finite.keys() - self._described)
        self._described.update(finite)
        for name, tracker in list(self._trackers.items()):
            with self._guarded(name):
                tracker.scalars(step, {_tag(key): value for key, value in finite.items()})
                for metric in new:
                    tracker.describe(_tag(metric), metrics.kind_of(metric))

    def image(self, step: int, path: Path) -> None:
        """Log a PNG file."""
        for name, tracker in list(self._trackers.items()):
            with self._guarded(name):
                tracker.image(step, path)

    def close(self) -> None:
        for name, tracker in list(self._trackers.items()):
            with self._guarded(name):
                tracker.close()
        self._trackers = {}

    @contextlib.contextmanager
    def _guarded(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # A tracker may raise anything, and must never end a run.
            self._trackers.pop(name, None)
            self._log(f"run.log: {name} fails ({type(error).__name__}: {error}); continuing without it")


def _tag(name: str) -> str:
    """A metric's name in a tracker; a custom one is reduced to the characters that all trackers accept."""
    if not metrics.is_custom(name):
        return name
    plain_name = metrics.plain(name)
    return plain_name if re.fullmatch(r"[\w -]+([./][\w -]+)*", plain_name) else re.sub(r"[^\w -]", "_", plain_name)


def _description(kind: metrics.MetricKind) -> str:
    return f"{kind.word}: {kind.better} is better" if kind.has_direction else kind.word


class _TensorBoard:
    def __init__(self, settings: Experiment, worker: int, run: Path, step: int):
        from torch.utils.tensorboard import SummaryWriter

        folder = run / f"w{worker}" / "tensorboard"
        # The steps after this one are trained again.
        self._writer = SummaryWriter(str(folder), purge_step=step + 1 if step else None, flush_secs=10)

    def describe(self, name: str, kind: metrics.MetricKind) -> None:
        self._writer.add_text(name, _description(kind))

    def scalars(self, step: int, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, step)

    def image(self, step: int, path: Path) -> None:
        import numpy as np
        from PIL import Image

        self._writer.add_image("samples", np.asarray(Image.open(path)), step, dataformats="HWC")

    def close(self) -> None:
        self._writer.close()


class _Wandb:
    def __init__(self, settings: Experiment, worker: int, run: Path, step: int):
        import wandb

        self._run = wandb.init(
            project=settings.name,
            group=str(run.absolute()),
            name=f"{settings.name} w{worker}",
            dir=run / f"w{worker}",
            mode="offline",
            config=degan.settings.agreed(settings),
            reinit="create_new",
            # `wandb sync` uploads all of it, so it gets no output, code or command line.
            settings=wandb.Settings(
                silent=True, console="off", disable_git=True, disable_code=True, save_code=False, x_disable_meta=True
            ),
        )

    def describe(self, name: str, kind: metrics.MetricKind) -> None:
        self._run.summary[f"description/{name}"] = _description(kind)

    def scalars(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=step)

    def image(self, step: int, path: Path) -> None:
        import wandb

        self._run.log({"samples": wandb.Image(str(path))}, step=step)

    def close(self) -> None:
        self._run.finish()


class _Mlflow:
    def __init__(self, settings: Experiment, worker: int, run: Path, step: int):
        from mlflow import MlflowClient

        folder = (run / f"w{worker}").absolute()
        self._client = MlflowClient(f"sqlite:///{folder / DATABASE}")
        experiment = self._client.get_experiment_by_name(settings.name)
        home = (folder / "mlflow").as_uri()
        experiment_id = experiment.experiment_id if experiment else self._client.create_experiment(settings.name, home)
        self._run = self._client.create_run(experiment_id, run_name=f"w{worker}").info.run_id
        for key, value in degan.settings.agreed(settings).items():
            self._client.log_param(self._run, key.translate(str.maketrans("()", "--")), str(value)[:500])

    def describe(self, name: str, kind: metrics.MetricKind) -> None:
        self._client.set_tag(self._run, f"description/{name}", _description(kind))

    def scalars(self, step: int, values: Mapping[str, float]) -> None:
        from mlflow.entities import Metric

        now_ms = int(1000 * time.time())
        self._client.log_batch(self._run, [Metric(name, value, now_ms, step) for name, value in values.items()])

    def image(self, step: int, path: Path) -> None:
        self._client.log_artifact(self._run, str(path))

    def close(self) -> None:
        self._client.set_terminated(self._run)


_TRACKER_CLASSES: dict[str, Callable[[Experiment, int, Path, int], Tracker]] = {
    "tensorboard": _TensorBoard,
    "wandb": _Wandb,
    "mlflow": _Mlflow,
}
