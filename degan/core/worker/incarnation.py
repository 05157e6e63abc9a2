"""One incarnation of a worker: set up, lock the folder, run the loop, and map its outcome to an exit code."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import degan.settings
from degan import assemble
from degan.core.runtime.context import Context
from degan.core.runtime.final_model import StopRequestedError
from degan.core.worker import capacity, home, trackers
from degan.core.worker.console import Console
from degan.core.worker.faults import FaultInjector, script
from degan.core.worker.isolation import RecoverableIsolationError
from degan.core.worker.loop import Loop
from degan.core.worker.process.origin import OWN_PROCESS, ProcessContext
from degan.core.worker.process.signals import Signals, ThreadSignals
from degan.core.worker.progress import WorkerProgress
from degan.core.worker.rehearse import rehearse
from degan.core.worker.setup import Setup
from degan.errors import UsageError
from degan.features.privacy.gossip.guarantee import count_releases
from degan.features.privacy.gossip.start import log_guarantee
from degan.features.secure_sum import sum_guard
from degan.features.study.site import site_check, site_report
from degan.features.study.site.evaluating_site import EvaluatingSite
from degan.features.verdict import conclusion, model_testing
from degan.metrics import held_out
from degan.storage.artifacts.checkpoints import (
    WORKER_COUNT_KEY,
    Checkpoints,
    check_same_data,
    check_same_experiment,
    read,
)
from degan.storage.runs import attendance
from degan.storage.runs.outgoing import has_noise
from peers.chaos.faults import FaultPlan
from peers.errors import BusError, DisagreementError, DuplicateError, LeaseExpiredError, PeersError, SetupError

if TYPE_CHECKING:
    from degan.features.privacy.site import PrivateSite

FEATURES = "model (sha256 of the features)"


@dataclasses.dataclass(frozen=True)
class Incarnation:
    """One attempt of a worker. Its process starts another when the lease expires.

    Attributes:
        out: the run folder.
        resume: `latest`, or the folder of a checkpoint; None for a fresh start.
        may_take_over: whether to replace a worker of this number that still runs.
        is_first: whether this is the first incarnation of its process.
        build, conclude: replace the default setup and verdict, as a script does.
    """

    settings: degan.settings.Experiment
    worker: int
    out: Path
    signals: Signals | ThreadSignals
    console: Console
    origin: ProcessContext = OWN_PROCESS
    resume: str | None = None
    may_take_over: bool = False
    is_first: bool = True
    build: Callable[[], Setup] | None = None
    conclude: Callable[[Setup, Path, int, Console, Signals | ThreadSignals], None] | None = None

    @property
    def folder(self) -> Path:
        return self.out / f"w{self.worker}"

    def next(self) -> Incarnation:
        """The next incarnation. It reads the data again, because that may have changed."""
        origin = self.origin._replace(data=None)
        return dataclasses.replace(self, origin=origin, resume="latest", may_take_over=False, is_first=False)

    def dry_run(self) -> None:
        """Check the settings, the data and the networks, and start nothing. Raises UsageError."""
        settings = self.settings
        log = self.console.log
        setup, _ = self._set_up()
        if settings.mode.is_own:
            rehearse(settings, setup.learner)
        log_guarantee(settings, log, releases=count_releases(settings, setup.learner))
        site_check.conclude(setup.found, log)
        sum_guard.warn_if_held(setup, self.console.warn)
        if (site := self._private_site(setup)) is not None:
            for line in site.lines():
                log(line)
            site_check.report_units(site.counts)
            site.check_budget()
        who = settings.name_of(self.worker) + ("" if settings.seats else f" of {settings.places}")
        log(
            f"{who}: {len(setup.shard):,} samples, "
            f"{setup.learner.size:,} parameters, device {setup.learner.device}; nothing was started"
        )

    def run(self) -> int:
        """Train in this incarnation and those after it; returns the exit code. Raises as `live`."""
        incarnation = self
        while (code := incarnation.live()) is None:
            incarnation = incarnation.next()
        return code

    def live(self) -> int | None:
        """Train; returns the exit code, or None if the worker must begin another incarnation.

        Raises:
            UsageError, OSError, MemoryError: the user must fix something; see `degan.core.worker.failures`.
            IsolatedError: the worker has lost all its peers.
        """
        settings = self.settings
        log = self.console.log
        self.signals.check_cancelled()
        setup, faults = self._set_up()
        self.signals.check_cancelled()
        if settings.data.is_test_only:
            return self._test_only(setup)
        if self.worker == 0:
            # The guarantee covers all workers, so one records it.
            setup.privacy = log_guarantee(settings, log, releases=count_releases(settings, setup.learner))
        if self.may_take_over:
            home.take_over(self.folder, self.worker, log)

        injector = FaultInjector(faults)
        if faults.faults:
            log("this worker injects faults into itself, as DEGAN_FAULTS says: " + ", ".join(map(str, faults.faults)))
            setup.learner.wrap(lambda part: injector.hold(part, settings))
        checkpoints = Checkpoints(
            self.folder / "checkpoints",
            keep=settings.run.keep_checkpoints,
            log=log,
            keeps_best=settings.run.keep_best,
            written=injector.saving,
            hides_best=has_noise(settings) or settings.privacy.has_secure_sum,
            unit=settings.unit,
        )
        # Check before the rendezvous, so that the others do not wait for a worker that is refused.
        steps = self._resumable_steps(checkpoints, setup)
        before_mask = sum_guard.guard_training(setup, self.out, any(steps), self.console.warn)
        site = self._private_site(setup)
        with self._reserving_budget(site):
            return self._train(setup, site, before_mask, injector, checkpoints, steps)

    def _train(
        self,
        setup: Setup,
        site: PrivateSite | None,
        before_mask: Callable[[Collection[str]], None],
        injector: FaultInjector,
        checkpoints: Checkpoints,
        steps: list[int],
    ) -> int | None:
        """The part of `live` that locks the folder and meets the other workers."""
        settings = self.settings
        log = self.console.log
        self.signals.check_cancelled()
        # Install the handlers before writing the pid, whose reader may send a signal.
        self.signals.install(is_site=settings.security.study is not None)
        closing_shard = contextlib.closing(setup.shard)
        with home.locked(self.folder, self.worker, self.console), self._reporting_failure(setup), closing_shard:
            mode = None
            progress = WorkerProgress(self.console, settings)
            try:
                mode = assemble.build(self._context(setup, progress), before_mask, site)
                progress.start()
                hooks = injector.begin, progress.note, progress.evaluating
                loop = Loop(setup, mode, self.out, checkpoints, steps, self.signals, log, *hooks)
                setup.watch(loop.record)
                step = loop.run(may_be_late=self.resume is not None and attendance.has_dynamic_membership(settings))
            except StopRequestedError as error:
                log(f"stopped while waiting for the others: {error}")
                self.console.record("stopped")
                return 0
            except SetupError as error:
                if isinstance(error, DisagreementError | DuplicateError) and mode is not None and mode.bus is not None:
                    mode.bus.leave_notice(str(error))
                raise UsageError(str(error)) from None
            except (PeersError, RecoverableIsolationError) as error:
                return self._after_losing_peers(error)
            finally:
                progress.close()
                if mode is not None:
                    mode.close()

            report = functools.partial(site_report.publish, setup, self.out, step, self.console.warn)
            setup.finish(None if loop.has_left else step, report)
            self.console.record("stopped" if loop.has_left else "finished")
            report()
            if loop.is_outdated:
                fix = "start a new run" + ", or raise run.steps" * (not settings.is_discriminant)
                self.console.warn(
                    "warning: the data has changed, but nothing was left to train: the models and the verdict remain "
                    f"those of the earlier data; {fix}"
                )
            else:
                has_lone_models = settings.run.cross_test and not loop.has_left
                exchange = model_testing.cross_testing(setup, self.folder, step, self.console, self._is_stopped)
                with exchange if has_lone_models else contextlib.nullcontext():
                    (self.conclude or conclusion.conclude)(setup, self.out, step, self.console, self.signals)
            if (settings.run.share_verdict or settings.run.cross_test) and not loop.has_left:
                # The first report did not wait for the verdict, which may take hours.
                report()
            return 0

    def _test_only(self, setup: Setup) -> int | None:
        """Like `live`, for a worker that does not train."""
        if self.may_take_over:
            home.take_over(self.folder, self.worker, self.console.log)
        if self.resume is None:
            self._resumable_steps(Checkpoints(self.folder / "checkpoints", keep=1), setup)

        site = EvaluatingSite(setup, self.out, self.console, self._is_stopped, self._test_setup)
        self.signals.install(is_site=self.settings.security.study is not None)
        with home.locked(self.folder, self.worker, self.console), self._reporting_failure(setup):
            self.signals.has_begun = True
            try:
                step = site.test(self.may_take_over)
            except StopRequestedError as error:
                self.console.log(f"stopped while waiting for the final model: {error}")
                self.console.record("stopped")
                return 0
            except SetupError as error:
                raise UsageError(str(error)) from None
            except PeersError as error:
                return self._after_losing_peers(error)
            self.console.record("finished")
            site_report.publish(site.setup, self.out, step, self.console.warn)
            return 0

    def _test_setup(self) -> Setup:
        """Reload the data: the launcher's copy may be a training worker's, and predates the training records."""
        setup = Setup.build(self.settings, self.worker, origin=self.origin._replace(data=None))
        if self.settings.has_epsilon:
            # This loads scipy, which other runs do not need.
            from degan.features.privacy.private_rounds import recipe_of

            setup.facts[FEATURES] = recipe_of(self.settings, setup.learner).digest
        return setup

    def _is_stopped(self) -> bool:
        return self.signals.is_leaving or self.signals.is_together

    @contextlib.contextmanager
    def _reporting_failure(self, setup: Setup) -> Iterator[None]:
        """A context that reports a fatal error of this site to the organiser."""
        try:
            yield
        except (Exception, SystemExit) as error:
            # A refused site may not hold the seat, and one that has lost the relay cannot report.
            if self.signals.has_begun and not isinstance(error.__context__, SetupError):
                site_report.publish(setup, self.out, None, self.console.warn)
            raise

    def _set_up(self) -> tuple[Setup, FaultPlan]:
        """Build the worker's data and networks, and parse the faults that it is to inject."""
        trackers.check(self.settings)
        faults = script(os.environ, self.settings).for_worker(self.worker)
        if self.settings.data.is_test_only:
            setup = self._test_setup()
            warnings = []
        else:
            setup = self.build() if self.build else Setup.build(self.settings, self.worker, origin=self.origin)
            warnings = held_out.check(self.settings, setup.found)
        site_check.check_patients(setup.patients, self.out)
        for line in [*setup.found.lines(), *warnings]:
            self.console.log(line)
        # For a fork, the launcher's preparation has checked the memory for all workers.
        if self.is_first and self.origin.data is None:
            held_bytes = 4 * sum(setup.learner.sizes.values()) if str(setup.learner.device) == "cpu" else 0
            capacity.check(self.settings, 1, setup.learner.size, held_bytes)
        return setup, faults

    def _private_site(self, setup: Setup) -> PrivateSite | None:
        """Build `Context.site`. Raises UsageError: the site has too few patients, or as `PrivateSite` does."""
        if not self.settings.has_epsilon or self.settings.data.is_test_only:
            return None
        # These load scipy, which other runs do not need.
        from degan.features.privacy.private_rounds import recipe_of
        from degan.features.privacy.site import PrivateSite

        recipe = recipe_of(self.settings, setup.learner)
        site = PrivateSite(self.settings, self.worker, recipe, setup.shard, setup.found, setup.history, self.folder)
        setup.facts[FEATURES] = recipe.digest
        setup.write_privacy_record = site.write_record
        site_check.check_patients(site.patients, self.out)
        return site

    @contextlib.contextmanager
    def _reserving_budget(self, site: PrivateSite | None) -> Iterator[None]:
        """A context that holds a private run's budget. Raises UsageError: too little is left."""
        if site is None:
            yield
            return
        for line in site.lines():
            self.console.log(line)
        with site.reserving_budget(self.signals.check_cancelled):
            self.console.log(f"computed the features of {len(site.inputs):,} images")
            yield

    def _context(self, setup: Setup, progress: WorkerProgress) -> Context:
        return Context(
            settings=self.settings,
            worker=self.worker,
            learner=setup.learner,
            facts=setup.facts,
            peer_info=setup.peer_info,
            log=self.console.log,
            may_take_over=self.may_take_over,
            checks_nodes=self.is_first,
            home=self.folder,
            evaluator=setup.evaluator,
            shard=setup.shard,
            is_leaving=self._is_stopped,
            check_cancelled=self.signals.check_cancelled,
            tell=progress.tell,
        )

    def _after_losing_peers(self, error: PeersError | RecoverableIsolationError) -> int | None:
        """Log the consequence of a communication error; the return value is as for `live`."""
        is_leaving = self.signals.is_leaving
        may_wait = isinstance(error, BusError | RecoverableIsolationError) and self.settings.bus.on_isolation == "wait"
        if isinstance(error, LeaseExpiredError):
            if is_leaving:
                self.console.log(f"{error}; stopping, as this worker was told to")
                self.console.record("stopped")
                return 0
            plan = "the others have continued; rejoining them"
        elif may_wait and not is_leaving:
            plan = "waiting until all can continue together (bus.on_isolation: wait)"
        else:
            self.console.error(f"worker {self.worker} failed: {error}")
            return 1
        self.signals.has_begun = False
        self.console.log(f"{error}; {plan}")
        return None

    def _resumable_steps(self, checkpoints: Checkpoints, setup: Setup) -> list[int]:
        """The steps that this worker may resume from, newest last. Raises UsageError for another run's checkpoints."""
        settings = self.settings
        log = self.console.log
        if self.resume is None:
            if checkpoints.steps():
                fix = "add --resume latest to resume, or choose another --out"
                raise UsageError(f"{self.folder} holds checkpoints of an earlier run; {fix}")
            return []

        if self.resume == "latest":
            steps = checkpoints.intact_steps()
        elif (path := Path(self.resume).resolve()).parent == checkpoints.folder.resolve():
            steps = [read(path).step]
        else:
            raise UsageError(f"--resume {self.resume}: expected latest, or a folder in {checkpoints.folder}")
        if not steps:
            log(f"nothing to resume in {checkpoints.folder}; starting from scratch")
            return []

        newest = checkpoints.load(steps[-1])
        check_same_experiment(newest, degan.settings.agreed(settings), str(checkpoints.folder / f"{newest.step:06d}"))
        previous_workers = newest.agreed.get(WORKER_COUNT_KEY, settings.workers)
        if previous_workers != settings.workers:
            note = "; the samples are split again" if settings.splits_one_dataset else ""
            log(f"the run had {previous_workers} workers, and has {settings.workers} from now on{note}")
        check_same_data(newest.step, newest.values, setup.found, log, setup.history, setup.changes, settings.unit)
        return steps
