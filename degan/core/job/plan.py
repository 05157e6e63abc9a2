"""What `degan.assemble` has decided for one worker. The core calls these objects, and never asks which they are."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from degan.core.job.hand_over import HandOver
from degan.core.job.hooks import Outcome, Site, WorkerHook
from degan.core.job.membership import Quorum
from degan.core.job.monitor import Status
from degan.core.job.process.origin import ProcessContext
from degan.core.job.workload import Workload
from degan.core.runtime.context import Context
from degan.core.runtime.deployment import Deployment
from degan.core.runtime.mode import Runner
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Learner


class Job(Protocol):
    """What an incarnation does while it holds its folder. Its constructor may refuse, and sends nothing.

    Attributes:
        is_resumed: whether it continues an earlier training.
        waits_for: what it waits for before it begins, for the log.
    """

    is_resumed: bool
    waits_for: str

    def run(self) -> Outcome:
        """Do the work. Raises UsageError, IsolatedError, peers.errors.PeersError."""

    def close(self) -> None:
        """Disconnect; called at every end of `run`, errors included."""


class Plan(NamedTuple):
    """The parts of one worker. No field has a default, because a forgotten one could drop a protection.

    Attributes:
        workload: builds what trains, from the settings, the worker's number and what it inherits.
        job: builds what an incarnation does, usually a `degan.core.job.training_job.TrainingJob`.
        hooks: in the order of their calls.
        open_runner: as `Runner.open`.
        dry_run: rehearses the algorithm, and checks that it fits its runner. Raises UsageError.
        deployment: the rules for meeting the peers and finding their results.
        hand_over: passes the result on.
        status: builds the status that the worker publishes while it trains.
        quorum: what a worker without enough peers waits for.
        hides_best: see `degan.storage.artifacts.checkpoints.Checkpoints`.
        outgoing: what the worker may send, also if it fails before it has a workload.
    """

    workload: Callable[[Experiment, int, ProcessContext], Workload]
    job: Callable[[Site, Plan], Job]
    hooks: tuple[WorkerHook, ...]
    open_runner: Callable[[Context], Runner]
    dry_run: Callable[[Experiment, Learner], None]
    deployment: Deployment
    hand_over: type[HandOver]
    status: type[Status]
    quorum: Quorum
    hides_best: bool
    outgoing: Outgoing
