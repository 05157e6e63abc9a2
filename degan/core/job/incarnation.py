"""One incarnation of a worker: set up, lock the folder, do the job, and map its outcome to an exit code."""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from degan.core.job import capacity, describe, faults, home, trackers
from degan.core.job.console import Console
from degan.core.job.hooks import Site
from degan.core.job.isolation import RecoverableIsolationError
from degan.core.job.plan import Job, Plan
from degan.core.job.process.origin import OWN_PROCESS, ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.job.rehearse import rehearse
from degan.core.runtime import initial_model, run_values
from degan.core.runtime.connect import directory_of
from degan.core.runtime.final_model import StopRequestedError
from degan.errors import UsageError
from degan.settings import Experiment
from degan.training.init.initial_weights import why_missing
from peers.errors import AwayError, BusError, LeaseExpiredError, OtherValuesError, PeersError, SetupError
from peers.membership.lifecycle import can_heal, heal
from peers.membership.sides import History

# Peers that disagree with each other could make a worker change its values for ever. Each may also have a longer
# clock, which this limit does not count.
MAX_TAKEN = 8


class RejoinError(PeersError):
    """The worker must begin another incarnation. The log has the cause."""


@dataclasses.dataclass(frozen=True)
class Incarnation:
    """One attempt of a worker. Its process starts another when the lease expires.

    Attributes:
        assemble: `degan.assemble.assemble`, which the core may not import.
        out: the run folder.
        resume, may_take_over, is_first, history: see `Site`.
        taken: the values that it has taken from the run each time, oldest first.
    """

    settings: Experiment
    worker: int
    assemble: Callable[[Experiment], Plan]
    out: Path
    signals: Signals | ThreadSignals
    console: Console
    origin: ProcessContext = OWN_PROCESS
    resume: str | None = None
    may_take_over: bool = False
    is_first: bool = True
    history: History = dataclasses.field(default_factory=History)
    taken: tuple[dict[str, Any], ...] = ()

    @functools.cached_property
    def plan(self) -> Plan:
        """This incarnation's own plan: its parts keep the settings, and its hooks have state."""
        return self.assemble(self.settings)

    @property
    def folder(self) -> Path:
        return self.out / f"w{self.worker}"

    def next(self) -> Incarnation:
        """The next incarnation. It reads the data again, because that may have changed."""
        origin = self.origin._replace(data=None)
        return dataclasses.replace(self, origin=origin, resume="latest", may_take_over=False, is_first=False)

    def with_values(self, error: OtherValuesError) -> Incarnation:
        """The same attempt, with the run's values. Raises UsageError."""
        if len(self.taken) >= MAX_TAKEN + self.settings.workers:
            raise UsageError(f"the other workers have different experiments ({error}); give all hosts the same file")
        settings = run_values.settings_with(self.settings, error).of_run(self.folder).at_site(self.worker)
        self.console.log(f"this worker takes the run's values: {error}")
        taken = (*self.taken, {key: error.values.get(key) for key in error.keys})
        origin = self.origin._replace(data=None)
        return dataclasses.replace(self, settings=settings, origin=origin, may_take_over=False, taken=taken)

    def _awaited_model(self) -> str:
        """Why this machine lacks the initial model, if a peer may send it; else ""."""
        settings = self.settings
        if isinstance(settings.peers, int) or not settings.init_from:
            return ""
        return why_missing(settings, self.worker) if self.plan.outgoing.sends(initial_model.KIND) else ""

    def _with_init_from(self, path: str | None) -> Incarnation:
        settings = msgspec.structs.replace(self.settings, init_from=path)
        return dataclasses.replace(self, settings=settings.of_run(self.folder).at_site(self.worker))

    def with_initial_model(self) -> Incarnation:
        """The same attempt, with a peer's initial model if this machine lacks it. Raises UsageError."""
        if not (why := self._awaited_model()):
            return self
        self.console.log(f"initial weights: {self.settings.init_from} is not here; waiting for a worker that has them")
        arguments = self.settings, self.worker, self.folder, self.plan.outgoing
        path = initial_model.receive(*arguments, self.console.log, self.signals.check_cancelled)
        if path is None:
            raise UsageError(f"{why}; no other worker has sent it, and at least one must have it")
        return self._with_init_from(path)

    def dry_run(self) -> None:
        """Check the settings, the data and the networks, and start nothing. Raises UsageError."""
        if self._awaited_model():
            self.console.log(
                f"initial weights: {self.settings.init_from} is not here, so another worker must have them"
            )
            self._with_init_from(None).dry_run()
            return
        settings = self.settings
        site = self._set_up()
        learner = site.workload.learner
        if settings.mode.is_own:
            rehearse(settings, learner, self.plan.dry_run)
        for hook in self.plan.hooks:
            hook.dry_run(site)

        who = settings.name_of(self.worker) + ("" if settings.seats else f" of {settings.places}")
        self.console.log(
            f"{who}: {site.workload.samples:,} samples, "
            f"{learner.size:,} parameters, device {learner.device}; nothing was started"
        )

    def run(self) -> int:
        """Work in this incarnation and those after it; returns the exit code. Raises as `live`."""
        incarnation = self.with_initial_model()

        def renew(error: PeersError) -> None:
            nonlocal incarnation
            incarnation = incarnation.with_values(error) if isinstance(error, OtherValuesError) else incarnation.next()

        return heal(lambda: incarnation.live(), renew, lambda error: isinstance(error, RejoinError | OtherValuesError))

    def live(self) -> int:
        """Do the job; returns the exit code.

        Raises:
            RejoinError, OtherValuesError: the worker must begin another incarnation.
            UsageError, OSError, MemoryError: the user must fix something; see `degan.core.job.failures`.
            IsolatedError: the worker has lost all its peers.
        """
        plan = self.plan
        self.signals.check_cancelled()
        site = self._set_up()
        self.signals.check_cancelled()
        if self.may_take_over:
            home.take_over(self.folder, self.worker, self.console.log)

        with contextlib.ExitStack() as stack:
            # Refuse before the rendezvous, so that the others do not wait for a worker that is refused.
            job = plan.job(site, plan)
            for hook in plan.hooks:
                stack.enter_context(hook.running(site, job.is_resumed))
            self.signals.check_cancelled()

            # Install the handlers before writing the pid, whose reader may send a signal.
            self.signals.install(plan.deployment.may_stop_others)
            stack.enter_context(home.locked(self.folder, self.worker, self.console))
            try:
                with contextlib.closing(site.workload):
                    code = self._work(site, job)
            except (Exception, SystemExit) as error:
                # A refused worker may not hold its place, and one that has lost its node cannot report.
                if self.signals.has_begun and not isinstance(error.__context__, SetupError):
                    for hook in plan.hooks:
                        hook.failed(site)
                raise
        if code is None:
            # Only here, because to the hooks this is no failure.
            raise RejoinError
        return code

    def _set_up(self) -> Site:
        """Build the worker's data and networks. Raises UsageError."""
        settings = self.settings
        describe.restrict_files(settings, self.out, self.worker)
        trackers.check(settings)
        # Invalid faults are refused before the data is read.
        faults.parse(os.environ, settings)
        workload = self.plan.workload(settings, self.worker, self.origin)
        for values in self.taken:
            workload.facts = run_values.facts_with(workload.facts, values)
        site = Site(
            workload, self.out, self.console, self.signals, self.resume, self.may_take_over, self.is_first, self.history
        )
        site.has_taken_values = bool(self.taken)
        warnings = workload.check()
        for hook in self.plan.hooks:
            hook.prepare(site)
        for line in [*workload.found.lines(), f"device: {workload.device_name}", *warnings]:
            self.console.log(line)

        # For a fork, the launcher's preparation has checked the memory for all workers.
        if self.is_first and self.origin.data is None:
            learner = workload.learner
            held_bytes = 4 * sum(learner.sizes.values()) if str(learner.device) == "cpu" else 0
            capacity.check(settings, 1, learner.size, held_bytes)
        return site

    def _work(self, site: Site, job: Job) -> int | None:
        """The part of `live` that holds the folder. Returns None if the worker must rejoin."""
        try:
            outcome = job.run()
        except StopRequestedError as error:
            self.console.log(f"stopped while waiting for {job.waits_for}: {error}")
            self.console.record("stopped")
            return 0
        except SetupError as error:
            raise UsageError(run_values.explain(error, self.settings)) from None
        except OtherValuesError:
            self.signals.has_begun = False
            raise
        except (PeersError, RecoverableIsolationError) as error:
            return self._after_losing_peers(error)
        finally:
            job.close()

        for hook in self.plan.hooks:
            hook.finished(site, outcome)
        return 0

    def _is_guest(self) -> bool:
        directory = directory_of(self.settings, self.folder)
        return directory is not None and self.worker in directory.guests()

    def _after_losing_peers(self, error: PeersError | RecoverableIsolationError) -> int | None:
        """Log the consequence of a communication error; the return value is as for `_work`."""
        is_leaving = self.signals.is_leaving
        may_wait = isinstance(error, BusError | RecoverableIsolationError) and self.settings.bus.on_isolation == "wait"
        if isinstance(error, LeaseExpiredError):
            if is_leaving:
                self.console.log(f"{error}; stopping, as this worker was told to")
                self.console.record("stopped")
                return 0
            consequence = "the others have continued; rejoining them"
        elif isinstance(error, BusError) and can_heal(error) and self._is_guest() and not is_leaving:
            consequence = "looking for another member's Redis"
        elif may_wait and not is_leaving:
            consequence = "waiting until all can continue together (bus.on_isolation: wait)"
        else:
            self.console.error(f"worker {self.worker} failed: {error}")
            return 1
        self.signals.has_begun = False
        self.console.log(f"{error}; {consequence}")
        if isinstance(error, AwayError):
            self.console.announce(
                f"warning: worker {self.worker} was left out, because its lease expired; if it was only busy, and its "
                "host and network were up, raise bus.lease_s"
            )
        return None
