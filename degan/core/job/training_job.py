"""The job of a worker that trains: find its checkpoints, open its runner, and run the loop."""

import math
import os
import time
from pathlib import Path

import degan.settings
from degan.core.job import budget, capacity
from degan.core.job.faults import FaultInjector, parse
from degan.core.job.hooks import Outcome, Site
from degan.core.job.loop import Loop
from degan.core.job.plan import Plan
from degan.core.job.progress import WorkerProgress
from degan.core.runtime.checkpoint_lag import kept_checkpoints, least_kept_behind
from degan.core.runtime.final_model import StopRequestedError
from degan.core.runtime.mode import Runner
from degan.core.runtime.peer_runner import watches_health
from degan.errors import UsageError
from degan.settings.resuming import takes_newest
from degan.storage.artifacts.checkpoints import (
    WORKER_COUNT_KEY,
    Checkpoint,
    Checkpoints,
    check_same_data,
    check_same_experiment,
    read,
)
from degan.storage.runs.attendance import has_dynamic_membership
from degan.storage.runs.disk import Disk
from degan.storage.runs.folder import MOVED, RUINED_KEY
from degan.utils import advancing
from peers import activity
from peers.errors import AbsentError, DisagreementError, DuplicateError, UnreachableError

# How long a worker that is to stop with its peers waits for them to start.
STOP_WAIT_S = 20.0


class TrainingJob:
    """A `degan.core.job.plan.Job`. Raises UsageError: the worker's folder has another run's checkpoints."""

    waits_for = "the others"

    def __init__(self, site: Site, plan: Plan):
        settings = site.workload.settings
        log = site.console.log
        self._site = site
        self._plan = plan
        self._progress = WorkerProgress(site.console, settings)
        self._mode: Runner | None = None
        self._stops_at = math.inf

        faults = parse(os.environ, settings).for_worker(site.workload.worker)
        self._injector = FaultInjector(faults)
        if faults.faults:
            log("this worker injects faults into itself, as DEGAN_FAULTS says: " + ", ".join(map(str, faults.faults)))
            site.workload.learner.wrap(lambda part: self._injector.hold(part, settings))

        self._disk = Disk(
            site.home, log, lambda text: site.console.announce(f"warning: {text}"), settings.run.keep_best
        )
        self._disk.checkpoint_bytes = capacity.least_checkpoint_bytes(settings, site.workload.learner)
        self._checkpoints = Checkpoints(
            site.home / "checkpoints",
            keep=kept_checkpoints(settings),
            log=log,
            keeps_best=settings.run.keep_best,
            written=self._injector.saving,
            hides_best=plan.hides_best,
            unit=settings.unit,
            least_kept_behind=least_kept_behind(settings),
            disk=self._disk,
        )
        self._steps = resumable_steps(site, self._checkpoints)
        self.is_resumed = any(self._steps)

    def run(self) -> Outcome:
        try:
            return self._train()
        except (AbsentError, UnreachableError) as error:
            settings = self._site.workload.settings
            newest = max(self._steps, default=0)
            if newest and budget.has_finished(settings, newest, self._checkpoints.values(newest)):
                return self._end_without_peers(newest, error)
            may_shrink = settings.workers > 1 and takes_newest(settings) and not has_dynamic_membership(settings)
            if self.is_resumed and may_shrink:
                self._site.console.log(
                    f"if a host is lost for good, resume the others with --set bus.begin_with={settings.workers - 1}"
                )
            raise

    def _end_without_peers(self, step: int, error: AbsentError | UnreachableError) -> Outcome:
        """A finished worker meets its peers only in case one of them lacks the final model."""
        workload, console = self._site.workload, self._site.console
        final = self._checkpoints.load(step)
        workload.restore(final)
        console.note(str(error))
        console.log(
            f"this worker's run has finished after {workload.settings.unit} {step:,}, and nothing is left to train; "
            "the other workers are not there"
        )
        return Outcome(step, is_outdated=final.values.get("data_digest") not in (None, workload.found.digest))

    def _train(self) -> Outcome:
        site = self._site
        progress = self._progress
        settings = site.workload.settings
        if site.is_first:
            capacity.check_disk(settings, site.home, self._disk)
        self._disk.hold_reserve()
        site.workload.keep_initial_weights(site.home)
        context = site.workload.context(site.console.log)._replace(
            may_take_over=site.may_take_over,
            checks_nodes=site.is_first,
            home=site.home,
            is_leaving=site.is_stopped,
            check_cancelled=self._check_cancelled,
            tell=progress.tell,
            history=site.history,
            is_rejoining=not site.is_first,
            is_resumed=self.is_resumed,
            has_taken_values=site.has_taken_values,
        )
        mode = self._mode = self._plan.open_runner(context)
        progress.start()
        callbacks = self._injector.begin, progress.note, progress.evaluating
        own = activity.current()
        own.on_hang = lambda is_hung: site.console.record_activity("hang" if is_hung else None)
        own.on_too_slow = site.console.announce
        # The pace shows in the lease, so with noise it has only whole steps, whose times the peers see anyway.
        listener = None if settings.mode.traits.has_noise else own.note_progress
        try:
            loop = Loop(site, self._plan, mode, self._checkpoints, self._steps, *callbacks)
            progress.stop_status = loop.saver.status
            with advancing.reported_to(listener):
                return Outcome(loop.run(), loop.has_left, loop.is_outdated)
        except (DisagreementError, DuplicateError) as error:
            if mode.bus is not None:
                mode.bus.put_notice(str(error))
            raise

    def _check_cancelled(self) -> None:
        self._site.signals.check_cancelled()
        if self._site.signals.is_together:
            self._stops_at = min(self._stops_at, time.monotonic() + STOP_WAIT_S)
        if time.monotonic() > self._stops_at:
            raise StopRequestedError("it was asked to stop, and has nothing new to save")

    def close(self) -> None:
        self._checkpoints.wait()
        self._disk.close()
        self._progress.close()
        try:
            if self._mode is not None:
                self._mode.close()
        finally:
            # The thread's record outlives the job, and would keep its networks in memory.
            activity.current().on_hang = lambda is_hung: None
            activity.current().on_too_slow = None


def _is_ruined(checkpoint: Checkpoint, site: Site) -> bool:
    """Whether it is marked as ruined, or has a NaN. A buffer that the model is built with may legitimately have one."""
    tensors = checkpoint.model.items()
    with_nan = [name for name, one in tensors if one.is_floating_point() and one.isnan().any()]
    built = site.workload.learner.live_tensors() if with_nan else {}
    return RUINED_KEY in checkpoint.values or any(name in built and not built[name].isnan().any() for name in with_nan)


def resumable_steps(site: Site, checkpoints: Checkpoints) -> list[int]:
    """The steps that a worker may resume from, newest last. Raises UsageError for another run's checkpoints."""
    workload = site.workload
    settings = workload.settings
    log = site.console.log
    if site.resume is None:
        if checkpoints.steps():
            fix = "add --resume latest to resume, or choose another --out"
            raise UsageError(f"{site.home} holds checkpoints of an earlier run; {fix}")
        return []

    if site.resume == "latest":
        intact = checkpoints.intact_steps()
        steps = [step for step in intact if step == intact[-1] or not checkpoints.is_interim(step)]
    elif (path := Path(site.resume).resolve()).parent == checkpoints.folder.resolve():
        steps = [read(path).step]
    else:
        raise UsageError(f"--resume {site.resume}: expected latest, or a folder in {checkpoints.folder}")
    if not steps:
        log(f"nothing to resume in {checkpoints.folder}; joining the others, or starting from scratch")
        return []

    newest = checkpoints.load(steps[-1])
    check_same_experiment(newest, degan.settings.agreed(settings), str(checkpoints.folder / f"{newest.step:06d}"))
    while watches_health(settings) and _is_ruined(newest, site):
        what = f"{checkpoints.path(steps.pop())} has the weights of a training that diverged"
        if site.resume != "latest":
            raise UsageError(f"{what}; resume from an earlier checkpoint, or with --resume latest")
        site.console.warn_launcher(f"warning: {what}, and is not resumed")
        if not steps:
            return []
        newest = checkpoints.load(steps[-1])
    previous_workers = newest.agreed.get(WORKER_COUNT_KEY, settings.workers)
    if previous_workers != settings.workers:
        note = "; the samples are split again" if settings.splits_one_dataset else ""
        log(f"the run had {previous_workers} workers, and has {settings.workers} from now on{note}")
    has_other_data = newest.values.get("data_digest", workload.found.digest) != workload.found.digest
    if has_other_data and not settings.splits_one_dataset and (checkpoints.path(newest.step) / MOVED).exists():
        site.console.warn_launcher(
            f"warning: this worker has moved, and has other data here: {workload.found.summary()}"
        )
        return steps
    check_same_data(newest.step, newest.values, workload.found, log, workload.history, workload.changes, settings.unit)
    return steps
