"""What a worker trains, as its loop sees it. `degan.core.job.setup` builds one from the settings."""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from degan.core.job.process.origin import OWN_PROCESS, ProcessContext
from degan.core.runtime.context import Context
from degan.core.runtime.mode import Arrays
from degan.data.base import Batch
from degan.data.dataset_summary import DatasetSummary
from degan.data.history import History
from degan.metrics import held_out
from degan.metrics.metric import Metric
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.storage.artifacts.checkpoints import Checkpoint
from degan.training.device.choice import name_of
from degan.training.learner.protocol import Learner
from peers.bus.interface import Bus

# A mode's arrays and values in a checkpoint.
ModeState = tuple[Arrays, dict[str, Any]]


class Evaluation(NamedTuple):
    """The result of `Workload.measure`.

    Attributes:
        test, validation: the test metrics, and the validation metric if there is one.
        nearest: an image of generated samples beside their nearest training samples.
        confusion: a classifier's confusion matrix.
    """

    test: list[Metric]
    validation: Metric | None = None
    nearest: np.ndarray | None = None
    confusion: list[list[int]] | None = None


class Workload(ABC):
    """A learner, with its data and its checkpoints.

    Attributes:
        outgoing: what the worker may send of it.
        counts: each worker's samples per class; empty for a worker whose data is on another host.
        parts: the indices of each planned worker's shard, if one dataset is split; else empty.
        facts: values other than settings on which all workers must agree.
        origin: what the worker inherits from its process.
        history, changes: see `degan.data.data_set.DataSet`.
        samples, patients: how many the worker trains on; without patient IDs, each sample counts as a patient.
        drawn, wait_s: the samples that it has drawn so far, and the time that it has waited for them.
        shares_cores: whether the worker sets its own number of threads.
    """

    settings: Experiment
    worker: int
    outgoing: Outgoing
    learner: Learner
    found: DatasetSummary
    classes: tuple[str, ...]
    counts: list[list[int]]
    facts: dict[str, Any]
    origin: ProcessContext = OWN_PROCESS
    history: History | None = None
    changes: str = ""
    parts: Sequence[np.ndarray] = ()

    @property
    @abstractmethod
    def samples(self) -> int: ...

    @property
    def patients(self) -> int:
        return self.samples

    @property
    @abstractmethod
    def drawn(self) -> int: ...

    @property
    def wait_s(self) -> float:
        return 0.0

    @property
    def shares_cores(self) -> bool:
        return False

    @property
    def pool_threads(self) -> int | None:
        """The size of the thread pool; None if the worker's share of the cores decides it."""
        return self.settings.bus.threads

    @property
    def device_name(self) -> str:
        """Where the networks are, for the log and the report."""
        return name_of(self.learner.device)

    @property
    def peer_info(self) -> dict[str, Any]:
        """The number of samples and their class counts, for the peers."""
        return {"samples": self.samples, "histogram": self.counts[self.worker]}

    @property
    def local_names(self) -> set[str]:
        """The names of the `keep_local` tensors in a checkpoint."""
        return set()

    def with_learner(self, learner: Learner) -> Workload:
        """A copy that saves another model of the same networks."""
        other = copy.copy(self)
        other.learner = learner
        return other

    def check(self) -> list[str]:
        """Warnings about the data. Raises DataError: it does not allow a measurement that the settings ask for."""
        return held_out.check(self.settings, self.found)

    def keep_initial_weights(self, home: Path) -> None:  # noqa: B027
        """Save the weights of `init_from` in the worker's folder, before any step or checkpoint changes them."""

    def context(self, log: Callable[[str], None]) -> Context:
        """The workload's part of a runner's arguments."""
        return Context(self.settings, self.worker, self.learner, self.facts, self.peer_info, log, self.outgoing)

    @abstractmethod
    def begin_step(self, step: int, rate_share: float) -> None:
        """Called before each step, with the schedule's factor on the learning rates."""

    def use_part(self, number: int, more: Sequence[np.ndarray] = ()) -> None:
        """Draw the next batches from this one of `parts`, and from `more` samples."""
        raise NotImplementedError

    def end_step(self, step: int, bus: Bus) -> None:  # noqa: B027
        """Called after each step of a mode with a bus."""

    def next_batch(self) -> Batch:
        """The next samples; the runtime draws none for a learner with an `own_pass`."""
        raise NotImplementedError

    @abstractmethod
    def checkpoint(self, step: int, mode_state: ModeState, **values: Any) -> Checkpoint:
        """Everything needed to continue from this step. Its tensors may be the learner's own, so save it at once."""

    def snapshot(self, step: int) -> Checkpoint | None:
        """The part of `checkpoint` that generates samples; None without a generator."""
        return None

    @abstractmethod
    def restore(self, checkpoint: Checkpoint) -> ModeState:
        """The inverse of `checkpoint`. Raises UsageError: the checkpoint does not fit the networks."""

    def measure(self, validates: bool) -> Evaluation:
        """Evaluate the model on the test data, and with `validates` on the validation data."""
        return Evaluation([])

    def measure_snapshot(self) -> list[Metric]:
        """The test metrics of `measure`, without the utility."""
        return []

    def watch(self, record: Callable[[int, list[Metric]], None]) -> None:  # noqa: B027
        """Receive the function that records a step's metrics, for a workload that measures at times of its own."""

    def fakes(self) -> np.ndarray | None:
        """Generated samples as one image; None if there are none that can be drawn."""
        return None

    def reals(self) -> np.ndarray | None:
        """Like `fakes`, for training samples; the same ones for the same data."""
        return None

    def close(self) -> None:  # noqa: B027
        """Stop the processes that load the data."""
