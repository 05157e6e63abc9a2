"""How a feature takes part in a worker's life. `degan.assemble` lists a run's hooks, in the order of their calls.

    prepare -> dry_run
            -> running [ lock the folder, meet the peers, joined, steps, disconnect, finished | failed ]

Hooks do not run inside a step, and do not call each other. Each incarnation has its own.
"""

import contextlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from degan.core.job.console import Console
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.job.workload import Workload
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from peers.bus.interface import Bus
from peers.membership.sides import History


@dataclass
class Site:
    """One incarnation of a worker, as its parts see it.

    Attributes:
        resume: `latest`, or the folder of a checkpoint; None for a fresh start.
        may_take_over: whether to replace a worker of this number that still runs.
        is_first: whether this is the first incarnation of its process.
        history: that of the worker's model, which the incarnations of a process share.
        has_taken_values: whether it has taken values from the run; see `degan.core.runtime.run_values`.
    """

    workload: Workload
    run: Path
    console: Console
    signals: Signals | ThreadSignals
    resume: str | None = None
    may_take_over: bool = False
    is_first: bool = True
    history: History = field(default_factory=History)
    has_taken_values: bool = False

    @property
    def home(self) -> Path:
        return self.run / f"w{self.workload.worker}"

    def is_stopped(self) -> bool:
        """Whether the user has asked this worker to end."""
        return self.signals.is_leaving or self.signals.is_together


class Outcome(NamedTuple):
    """How a worker's work has ended.

    Attributes:
        step: the step of its model.
        has_left: whether it has left the run before its end.
        is_outdated: whether the data changed after the run had finished, so that nothing was trained on the new data.
    """

    step: int
    has_left: bool = False
    is_outdated: bool = False


class WorkerHook:
    """The base of the hooks. The first three methods refuse a run by raising UsageError."""

    def prepare(self, site: Site) -> None:
        """Called as soon as the workload is built, also in a dry run."""

    def dry_run(self, site: Site) -> None:
        """Check and log what `running` would do, and reserve nothing."""

    def running(self, site: Site, is_resumed: bool) -> contextlib.AbstractContextManager[None]:
        """A context for the rest of the incarnation. It is entered before anything is sent, so nobody waits in vain."""
        return contextlib.nullcontext()

    def joined(self, site: Site, step: int | None, is_own_step: bool) -> None:
        """Called once the peers have accepted the worker, before its first checkpoint.

        Args:
            step: the step after which it trains; None if it has only fetched the others' final model.
            is_own_step: whether it continues from a checkpoint of its own or from the start, not from a peer's state.
        """

    def finished(self, site: Site, outcome: Outcome) -> None:
        """Called when the worker has saved its model and left its peers, also after a stop."""

    def failed(self, site: Site) -> None:
        """Called before an error ends a worker that has begun, also an error in `finished`."""

    def failed_early(self, bus: Bus, settings: Experiment, outgoing: Outgoing, home: Path) -> None:
        """Called, in place of all other methods, if a worker tells its peers that it cannot build its workload."""


class EndEvent(WorkerHook):
    """Tells launchers and the user that the training has ended; the hooks after it may take hours."""

    def finished(self, site: Site, outcome: Outcome) -> None:
        if outcome.has_left:
            site.console.record_stop(outcome.step)
        else:
            site.console.record("finished")
        if outcome.is_outdated:
            fix = "start a new run" + (", or raise run.steps" if not site.workload.settings.is_discriminant else "")
            site.console.warn(
                "warning: the data has changed, but nothing was left to train: the models and the verdict remain "
                f"those of the earlier data; {fix}"
            )
