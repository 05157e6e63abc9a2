"""The interface of a runner: `Mode` is what the worker's loop calls, and `Runner` adds construction."""

import contextlib
from abc import abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, Protocol, runtime_checkable

import numpy as np

from degan.core.runtime.context import Context
from degan.core.runtime.driver import Driver
from degan.core.runtime.program import Program
from degan.core.runtime.requirements import Requirements
from degan.data.base import Batch
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Learner
from degan.training.optim.run_length import RunLength
from peers.bus.interface import Bus
from peers.types import MembershipView

Arrays = dict[str, np.ndarray]
# Loads the checkpoint of a step into the worker's learner and shard; returns the mode's arrays and values in it.
Load = Callable[[int], tuple[Arrays, dict[str, Any]]]
# The step of an interim checkpoint, and the mode's arrays and values in it.
Interim = tuple[int, tuple[Arrays, dict[str, Any]]]


class DesertedError(Exception):
    """No peer is left for a round, which this worker must not train alone; it repeats the round when a peer returns."""


class Mode(Protocol):
    """How one worker trains, step by step. The worker's loop calls the methods, from the main thread only.

    Attributes:
        is_shared: at a sync point all workers hold the same model.
        ends_alike: the workers end with (nearly) the same model. A worker that was absent at the end fetches it.
        length: the run's last step and its schedule; the worker's `Budget` may change it between two steps.
    """

    is_shared: bool
    ends_alike: bool
    length: RunLength

    @property
    def bus(self) -> Bus | None:
        """The connection to the peers; None if this worker talks to nobody."""

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        """Find the peers and load the agreed checkpoint; returns the step after which training continues.

        Args:
            checkpoints: the steps of usable checkpoints, newest last; empty for a fresh start.
            saved: the mode's values (from `state`) in the newest of these checkpoints.
        """

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        """Train one step on as many batches as the mode needs; returns the losses, empty if this worker sat out.

        Args:
            next_batch: returns the next samples of this worker's shard, with their labels.
            is_sync_point: whether something is saved or evaluated after this step.
        """

    def synchronise(self, step: int) -> bool:
        """At a sync point: synchronise the workers' models; False if this worker has no model for this step."""

    def finish(self) -> None:
        """After the last step: exchange and apply what is outstanding."""

    def leave(self, is_together: bool) -> None:
        """Stop before the end, alone or all together."""

    def ask_to_stop(self, step: int) -> None:
        """Ask all workers to stop together as soon as they can agree on a step; called after `step`."""

    def is_stopping(self, step: int) -> bool:
        """Whether the workers stop after `step`."""

    def company(self) -> MembershipView:
        """The live peers and the lost peers; called after each step."""

    def is_first(self) -> bool:
        """Whether this worker writes the files that a run has only once: it is the lowest live worker."""

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        """The mode's arrays and values for a checkpoint."""

    def interim(self, step: int) -> contextlib.AbstractContextManager[Interim | None]:
        """A context in which the learner can be saved, at any safe point after `step`; it gives None if it cannot.

        It waits for nothing, and the training then continues unchanged.
        """

    def stats(self) -> dict[str, Any]:
        """The mode's keys and values for stats.jsonl."""

    def close(self) -> None:
        """Release all resources; called at every end of a run, errors included."""


@runtime_checkable
class HasRounds(Protocol):
    """A mode whose workers share one model between two rounds."""

    def hold_last_round(self) -> int:
        """Load the newest shared model that this worker has into the learner; returns its round."""


@runtime_checkable
class HasSharedModel(Protocol):
    """A mode that may keep the workers' shared weights apart from the learner."""

    def shared_model(self) -> np.ndarray | None:
        """Those that belong to `Mode.interim`, perhaps followed by the running statistics; not a copy."""


@runtime_checkable
class HasLeader(Protocol):
    """A mode in which a leader records who takes part."""

    def leader_record(self) -> str:
        """The newest packed `degan.storage.runs.leader_record.LeaderRecord` that this worker has."""


@runtime_checkable
class AnnouncesMembers(Protocol):
    """A mode in which a worker may follow only the leaders, who follow all."""

    def announced_members(self) -> list[int] | None:
        """The workers that the leader of the newest round has seen; None if these are the planned ones."""

    def idle_leader(self) -> int | None:
        """The leader of the newest round, if it does not train."""


class Runner(Mode):
    """The base of the runners."""

    is_shared = False
    ends_alike = False
    driver: Driver

    @property
    def length(self) -> RunLength:
        return self.driver.length

    @length.setter
    def length(self, length: RunLength) -> None:
        self.driver.length = length

    @contextlib.contextmanager
    def interim(self, step: int) -> Iterator[Interim | None]:
        yield step, self.state()

    @classmethod
    @abstractmethod
    def open(cls, program: Program, context: Context) -> Runner:
        """Connect, and create one worker's runner.

        Raises:
            UsageError, peers.errors.SetupError: the algorithm fails, or a Redis cannot be used.
        """

    @classmethod
    @abstractmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        """What a worker needs from its node and the wire. Raises UsageError: the algorithm fails."""

    @classmethod
    def check(cls, settings: Experiment) -> None:
        """Check the settings that only the runner can validate, such as a file path. Raises UsageError."""
