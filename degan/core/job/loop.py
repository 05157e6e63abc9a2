"""One worker's training loop, from the rendezvous to the final checkpoint.

The mode trains and communicates, `Stop` decides on an early end, and `Monitor` records statistics, metrics and images.

At a sync point (an evaluation, a snapshot, a checkpoint, the end) the mode first synchronises the workers' running
statistics, so that images, metrics and checkpoints describe the same model.
"""

import contextlib
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import degan.settings
from degan.core.job import budget, describe, home
from degan.core.job.best_round import BestRound
from degan.core.job.budget import Budget
from degan.core.job.coverage import Coverage
from degan.core.job.hooks import Site
from degan.core.job.isolation import IsolatedError, RecoverableIsolationError
from degan.core.job.membership import Membership
from degan.core.job.monitor import Monitor
from degan.core.job.plan import Plan
from degan.core.job.process.cores import Cores
from degan.core.job.progress import StepReport
from degan.core.job.saving import Saver
from degan.core.job.stop import Stop, StopDecision
from degan.core.job.workload import ModeState
from degan.core.runtime import final_model
from degan.core.runtime.checkpoint_lag import saves_each_evaluation
from degan.core.runtime.final_evaluation import FinalEvaluation
from degan.core.runtime.mode import DesertedError, HasLeader, HasRounds, Mode
from degan.core.runtime.peer_runner import PeerRunner
from degan.data.base import Batch
from degan.errors import DamagedError, UsageError, os_errors
from degan.settings.resuming import takes_newest
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.artifacts.checkpoints import WORKER_COUNT_KEY, Checkpoints, check_same_experiment
from degan.storage.runs import attendance, leader_record, set_aside, strays
from degan.storage.runs.folder import FLUSHED_KEY, FORKED_KEY, INCARNATIONS_KEY, INTERIM_KEY, YIELDED
from degan.training.learner.protocol import LeftError
from degan.utils import service_terms
from degan.utils.advancing import advance
from degan.utils.command_names import resume_option
from peers import activity, timesheet
from peers.bus.interface import Bus
from peers.errors import AbsentError, BusError, LeaseExpiredError, OutrankedError, ResultWantedError, StalledError
from peers.vectors.divergence import DivergedError


class Loop:
    """Runs one worker from its start, or a checkpoint, to the last step.

    Args:
        resume_from: steps of usable checkpoints; empty for a fresh start.
        before_step: called with the number of each step before it begins.
        report: called with the worker's progress after each step.
        evaluating: returns the context in which each evaluation runs.
    """

    def __init__(
        self,
        site: Site,
        plan: Plan,
        mode: Mode,
        checkpoints: Checkpoints,
        resume_from: list[int],
        before_step: Callable[[int], None] = lambda step: None,
        report: Callable[[StepReport], None] = lambda moment: None,
        evaluating: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ):
        workload = self._workload = site.workload
        signals = site.signals
        log = self._log = site.console.log
        self._site = site
        self._hooks = plan.hooks
        self._settings = workload.settings
        self._mode = mode
        self._run_folder = site.run
        self._checkpoints = checkpoints
        self._resume_from = resume_from
        self._before_step = before_step
        self._stop = Stop(workload.settings, mode, signals, log, plan.deployment.may_stop_others)
        self._best = BestRound(workload, mode, site.home, log, lambda: signals.is_leaving)
        self._budget = Budget(workload, mode, log, lambda: signals.is_leaving)
        status = plan.status(workload.outgoing, workload.worker, site.run)
        self._monitor = Monitor(site, mode, self._best, checkpoints.disk, status, report, evaluating)
        workload.watch(self._monitor.record)
        self._membership = Membership(workload.settings, mode, plan.deployment, plan.quorum, site.home, log)
        self._coverage = Coverage(workload, mode, site.home, site.console)
        self._hand_over = plan.hand_over(site, mode, plan.deployment, checkpoints, self._best, self._membership)
        self.saver = Saver(site, mode, checkpoints, self._stop, self._checkpoint_values)
        self._cores = Cores(log, pool_threads=workload.pool_threads)
        # Time in steps and synchronisations, over all incarnations; without evaluations and saves.
        self._trained_s = 0.0
        self._has_trained = False
        self._is_flushed = False
        # Whether the worker has left the run before its end.
        self.has_left = False
        # Whether the data changed after the run had finished, so that nothing is trained on the new data.
        self.is_outdated = False

    def run(self) -> int:
        """Train; returns the last step.

        Raises:
            UsageError, peers.errors.PeersError: raised by the mode or the data.
            IsolatedError: the worker has lost all its peers.
        """
        newest = max(self._resume_from, default=0)
        if os.environ.get(service_terms.STOPPED):
            self.has_left = True
            if newest:
                self._hand_over.offer_stopped(newest, self._load(newest)[0])
            return newest

        values = self._newest_values()
        self._recall_history(values)
        has_finished = budget.has_finished(self._settings, newest, values)
        trained_on = values.get("data_digest")
        self.is_outdated = has_finished and trained_on not in (None, self._workload.found.digest)
        if self._mode.bus is not None and self._mode.ends_alike:
            results = self._hand_over.own_results(self._mode.bus)
            # A user who names a checkpoint asks to go back.
            is_going_back = self._site.resume not in (None, "latest")
            if not is_going_back:
                self._hand_over.follow_finished(results, newest)
            if has_finished:
                self._check_not_continued(results, newest)
                if self._skips_rendezvous(results):
                    return self._offer_result(results, newest)
            elif not is_going_back and self._may_have_missed_end():
                last = self._fetch_result(results)
                if last:
                    return last

        self._choose_rule(has_finished, values)
        try:
            step = self._begin()
        except ResultWantedError:
            assert self._mode.bus is not None, "a rendezvous has a bus"
            return self._offer_result(self._hand_over.own_results(self._mode.bus), newest)
        except AbsentError:
            # The others were about to finish when this worker came back.
            bus = self._mode.bus
            if bus is None or self._site.is_first or not self._mode.ends_alike:
                raise
            last = self._fetch_result(self._hand_over.own_results(bus))
            if not last:
                raise
            return last
        self.is_outdated &= step == newest
        if not has_finished or step != newest:
            is_resumed = step > 0 and bool(self._resume_from)
            describe.write_contents(self._workload, self._run_folder, is_resumed, self._log)
        try:
            with self._monitor.tracking(step), self.saver.watching(step):
                step = self._train(step)
        except LeftError as error:
            return self._drop_step(error)
        except (BusError, LeaseExpiredError) as error:
            if isinstance(error, LeaseExpiredError):
                self._coverage.discard()
            if isinstance(error, OutrankedError):
                self._save_yielded(error.step)
            if isinstance(error, DivergedError) and isinstance(self._mode, PeerRunner):
                self._checkpoints.forget_after((error.round - 1) // self._mode.rounds_per_step)
                self._workload.learner.note_diverged()
            if isinstance(error, LeaseExpiredError) and self._has_ended_without_result():
                self.has_left = True
                self._log(f"{error}; stopping, because the others have finished, and left no model to take")
                return max(self._checkpoints.steps(), default=0)
            self._save_last_round()
            raise
        except StalledError as error:
            if self._settings.bus.on_isolation == "wait":
                self._save_last_round()
                raise RecoverableIsolationError(str(error)) from None
            if not self._mode.company().is_isolated:
                raise
            fix = f"start all workers again with {resume_option()}"
            raise IsolatedError(f"{error}, and no peer is left; {fix}") from None
        finally:
            self._budget.close()
            self._membership.close()
            self._coverage.save()
        self._stop.end(step)
        return step

    def _train(self, step: int) -> int:
        """Train the steps after `step`; returns the last one."""
        settings = self._settings
        mode = self._mode
        stop = self._stop
        monitor = self._monitor
        intervals = (settings.run.evaluate_every, settings.run.snapshot_every, settings.checkpoint_every)
        periods = [every for every in intervals if every]
        # In rounds the runner exchanges between the algorithm's methods; elsewhere the algorithm calls the exchange.
        around_algorithm = timesheet.EXCHANGE if isinstance(mode, HasRounds) else timesheet.TRAINING

        self._share_cores()
        if step == 0:
            monitor.show(step)
        self._begin_budget(step)
        with self._budget.starting(step):
            self._membership.admit_joiners(step, lambda: stop.is_requested)
        monitor.begin_stats(step, self._trained_s)
        if stop.is_agreed:
            # The run that this worker has joined stops at exactly this step.
            return self._leave(step, StopDecision.STOP_TOGETHER)

        while step < mode.length.last and not self._best.has_ended(step):
            stop.ask_peers(step)
            if not self._membership.wait(step, self._save_for_wait, lambda: stop.is_requested):
                return self._leave(step, StopDecision.LEAVE)
            step += 1
            self._share_cores()
            self._before_step(step)
            self._coverage.update(step)
            self._workload.begin_step(step, mode.length.rate_share(settings.optimiser, step))

            # Train, and exchange with the peers.
            began_s = time.monotonic()
            is_periodic = any(step % every == 0 for every in periods)
            is_sync_point = is_periodic or step == mode.length.last or self._budget.is_sync_point(step)
            drawn = self._workload.drawn
            try:
                with activity.doing(around_algorithm):
                    losses = mode.step(step, self._next_batch, is_sync_point)
            except DesertedError as error:
                self._log(str(error))
                step -= 1
                continue
            self.saver.step = step
            if mode.bus is not None:
                self._workload.end_step(step, mode.bus)
            membership = mode.company()
            has_trained = bool(losses) or self._workload.drawn != drawn
            self._has_trained |= has_trained
            activity.current().note_progress()
            activity.current().has_pace |= has_trained
            self._membership.note(step, membership, has_trained)
            stop.note_step(step, membership, time.monotonic())
            has_model = False
            with activity.doing(timesheet.EXCHANGE):
                if is_sync_point or stop.is_agreed:
                    has_model = mode.synchronise(step)
                self._budget.update(step)
            self._trained_s += time.monotonic() - began_s
            monitor.note_step(step, losses, membership)
            is_last = step >= mode.length.last

            # After the synchronisation, so that the statistics include its bytes.
            if step % settings.run.log_every == 0 or is_last or stop.answer(step) is StopDecision.GIVE_UP:
                monitor.write_stats(step, self._trained_s, stop.isolation.alone_steps)
                self._membership.write()
                self._coverage.save()

            # Continue, stop together, or leave.
            decision = stop.answer(step)
            if decision is not StopDecision.CONTINUE:
                return self._leave(step, decision)
            if is_last:
                break

            # Evaluate, save sample images and checkpoint.
            monitor.save_early_samples(step, self._trained_s)
            if has_model and is_periodic:
                monitor.show(step)
                if self._is_checkpoint_due(step):
                    self.saver.try_to_save(step, self._is_best(step))
            elif is_periodic:
                monitor.skip(step)
            if self._best.has_ended(step) and step % settings.run.log_every:
                monitor.write_stats(step, self._trained_s, stop.isolation.alone_steps)
        return self._finish(step)

    def _is_best(self, step: int) -> bool:
        return self._settings.run.keep_best and self._best.choice.best == step

    def _is_checkpoint_due(self, step: int) -> bool:
        settings = self._settings
        if self._is_best(step):
            return True
        if saves_each_evaluation(settings) and step % settings.run.evaluate_every == 0:
            return True
        if not settings.checkpoint_every:
            return False
        return step % settings.checkpoint_every == 0

    def _next_batch(self) -> Batch:
        advance()
        activity.safe_point()
        return self._workload.next_batch()

    def _finish(self, step: int) -> int:
        """After the last step: hand the model over, evaluate it and save it."""
        mode = self._mode
        monitor = self._monitor
        mode.finish()
        if isinstance(mode, PeerRunner):
            mode.inspect_weights()
        difference = self._hand_over.give_final(step, self._save_yielded)
        self.saver.is_final = not self.is_outdated
        turn = is_chosen = None
        if mode.bus is not None and self._settings.evaluates_once:
            turn = FinalEvaluation(mode.bus, step, self._site.history.identity)
            is_chosen = turn.is_first
        if step < mode.length.last:
            # The round was evaluated, but the final exchange may have changed the model since.
            monitor.evaluate_final(step, is_chosen)
        else:
            monitor.show(step, is_chosen)
        if not self.is_outdated:
            self.saver.save(step, is_result=True)
        self._best.end(step, self._site.console.warn_launcher)
        self._budget.end(step, self._site.console.warn_launcher)
        self._warn_if_never_asked()
        self._coverage.end()
        self._hand_over.publish_best(step)
        if difference:
            raise IsolatedError(difference)
        if turn is not None:
            turn.ensure(partial(monitor.evaluate_final, step, True), lambda: self._stop.is_requested, self._log)
        self._hand_over.await_best(step)
        # So that the log also warns of symptoms in the last evaluation.
        monitor.note_step(step, {}, mode.company())
        self._log(f"finished after {step} {self._settings.unit}s and {self._trained_s:.1f} s")
        if self._site.history.health.is_ruined:
            raise UsageError(
                "the training has diverged: this worker's final weights are not finite, or have exploded; lower the "
                "learning rate or check the data, and resume from its last healthy checkpoint"
            )
        return step

    def _warn_if_never_asked(self) -> None:
        settings, mode = self._settings, self._settings.mode
        if not isinstance(mode, Federated) or settings.is_script:
            return
        if self._workload.drawn or self._has_trained:
            return
        if not mode.leader_trains and self._mode.is_first():
            return

        key, cohort = "fraction", mode.fraction * settings.workers
        if mode.cohort:
            key, cohort = "cohort", mode.cohort
        if cohort < settings.workers:
            fix = "set mode.sampling: uniform" if mode.sampling == "balanced" else "train for more rounds"
            self._site.console.warn_launcher(
                f"warning: this worker was never asked, so the model has not seen its data; raise mode.{key}, or {fix}"
            )

    # --- start and early stop -----------------------------------------------------------------

    def _recall_history(self, values: dict[str, Any]) -> None:
        history = self._site.history
        if "history" in values:
            history.load_state(values["history"])
        history.note_met(values.get(INCARNATIONS_KEY, ()))

    def _choose_rule(self, has_finished: bool, values: dict[str, Any]) -> None:
        """Decide whether the newest checkpoint wins; `values` are those of this worker's."""
        settings, history = self._settings, self._site.history
        offers_result = self._mode.ends_alike and settings.bus.keep_result_h > 0
        is_unbounded = isinstance(settings.mode, Cellular | Gossip) and settings.mode.slack is None
        # Nobody can join a finished worker. A user who names a checkpoint asks to go back.
        is_joinable = not has_finished or offers_result or is_unbounded
        names_checkpoint = self._site.resume not in (None, "latest")
        must_return = names_checkpoint or not is_joinable
        history.takes_newest = takes_newest(settings) and not must_return
        history.has_result = has_finished and offers_result and not values.get("is_taken")

    def _history_values(self) -> dict[str, Any]:
        history = self._site.history
        values: dict[str, Any] = {}
        if history.work:
            values["history"] = history.state()
        if history.incarnations:
            values[INCARNATIONS_KEY] = history.incarnations
        return values

    def _begin(self) -> int:
        """Rendezvous with the peers, and load a checkpoint or a peer's state; returns its step."""
        if self._newest_values().get("is_taken"):
            # The run was extended after its end. A final model fetched from a peer lacks the mode's state.
            self._resume_from = self._resume_from[:-1]

        traits = self._settings.mode.traits
        self._site.history.needs_equal_start = traits.all_reduces and not traits.streams
        self._site.history.is_branch = FORKED_KEY in self._newest_values()
        self._site.history.is_interim = bool(self._newest_values().keys() & {INTERIM_KEY, FLUSHED_KEY})
        if INTERIM_KEY in self._newest_values():
            # Otherwise the workers would go back to an older checkpoint that all have.
            self._resume_from = self._resume_from[-1:]
        self._site.history.load_state(self._newest_values().get("history"))
        idle = self._unclaimed_folders()
        self._site.history.not_new = home.why_not_new(idle, self._workload.worker)
        step = self._mode.begin(self._resume_from, self._newest_values().get("mode", {}), self._load)
        if step and isinstance(self._mode, PeerRunner):
            self._mode.note_adopted()
        self._check_same_run(step, idle)
        self._membership.begin(step)
        self._coverage.begin(step)
        self._set_aside_after(step)
        self._monitor.forget_after(step)
        self._stop.begin(step)
        self._best.begin(step)

        # Only after the rendezvous: a refused start must not write settings that the next start would inherit.
        own_steps = self._resume_from or [0]
        for hook in self._hooks:
            hook.joined(self._site, step, is_own_step=step in own_steps)
        describe.write_files(self._workload, self._run_folder, self._mode.is_first(), is_start=step == 0)
        return step

    def _set_aside_after(self, step: int) -> None:
        """Move the later checkpoints, snapshots and grids to where no resume finds them. Raises UsageError."""
        run, home = self._run_folder, self._site.home
        later = set_aside.later_checkpoints(home, step)
        acts_for_run = bool(later) or self._mode.is_first()
        with os_errors(f"cannot move the files after {self._settings.unit} {step} to {home / YIELDED}"):
            aside = set_aside.move_after(home, step, run if acts_for_run else None)
            for former in strays.former_homes(run) if acts_for_run and step else ():
                with contextlib.suppress(FileNotFoundError):
                    set_aside.move_after(former, step)
        if later:
            unit = self._settings.unit
            self._log(f"the run repeats {unit}s {step + 1} to {later[-1]}; their checkpoints are now in {aside}")

    def _unclaimed_folders(self) -> dict[int, Path]:
        """For a worker without checkpoints, the folders beside its own that show that the run has begun."""
        site = self._site
        if (
            self._checkpoints.steps()
            or not site.is_first
            or not (self._mode.ends_alike and takes_newest(self._settings))
        ):
            return {}
        return home.idle_folders(site.run)

    def _check_same_run(self, step: int, idle: dict[int, Path]) -> None:
        """Raise UsageError if the others had begun another run than that of these folders, before this worker came."""
        history = self._site.history
        known = [names for names in map(strays.names_of, idle.values()) if names]
        is_other = bool(known and history.identity) and all(names.isdisjoint(history.names) for names in known)
        if idle and (step == 0 or is_other):
            raise UsageError(history.not_new)

    def _begin_budget(self, step: int) -> None:
        mode = self._mode
        self._budget.begin(step)
        is_early_end = step == mode.length.last and step < self._settings.run.steps
        has_joined_at_end = is_early_end and step not in self._resume_from
        if has_joined_at_end and isinstance(mode, HasLeader):
            # This worker has only now learnt that its round is the last one, whose model it needs.
            mode.synchronise(step)

    def _leave(self, step: int, decision: StopDecision) -> int:
        """Leave the run before its end, and save."""
        mode = self._mode
        lease = None
        if decision is StopDecision.LEAVE and isinstance(mode, PeerRunner):
            lease = mode.meeting.lease
            # The goodbye needs Redis, which may have got the same signal.
            self.saver.save_interim()
        # After a goodbye, a peer that still receives from this worker would not count it as lost.
        if decision is not StopDecision.GIVE_UP:
            mode.leave(is_together=decision is StopDecision.STOP_TOGETHER)
        kind = self._settings.mode
        if lease is not None and isinstance(kind, PartialExchange):
            self._is_flushed = kind.exchange == "gradients" and bool(kind.slack) and not kind.traits.all_reduces
        # Without Redis the parts in flight may have reached only some peers, and an interim checkpoint drops them.
        has_outage = lease is not None and lease.has_outage
        keeps_interim = has_outage and self._checkpoints.is_interim(self._checkpoints.committed)
        if keeps_interim:
            step = self._checkpoints.committed
        else:
            self.saver.save(step, is_result=decision is not StopDecision.GIVE_UP)
        self.has_left = True
        self._coverage.end()
        self._log(f"stopped after {self._settings.unit} {step}, {decision.value}; continue with {resume_option()}")
        return step

    def _drop_step(self, error: LeftError) -> int:
        """Leave during a step without saving it; returns the step of the newest checkpoint."""
        self._mode.leave(is_together=False)
        self.has_left = True
        step = max(self._checkpoints.steps(), default=0)
        self._log(
            f"{error}, so this worker leaves the others; {resume_option()} continues after {self._settings.unit} {step}"
        )
        return step

    def _share_cores(self) -> None:
        """Divide the cores and the disk again, because more workers may have started on this host."""
        bus = self._mode.bus
        workers = self._checkpoints.disk.local_workers = 1 + (0 if bus is None else len(bus.local_peers))
        if self._workload.shares_cores:
            self._cores.share(workers)

    # --- checkpoints --------------------------------------------------------------------------

    def _checkpoint_values(self, step: int) -> dict[str, Any]:
        self._membership.write()
        values: dict[str, Any] = {"trained_s": self._trained_s, **self._best.values(step)}
        values |= self._budget.values(step)
        score = self._monitor.score_at(step)
        if score is not None:
            values["score"] = score
        if self._is_flushed:
            values[FLUSHED_KEY] = True
        return values | self._history_values()

    def _save_yielded(self, step: int) -> None:
        """Keep the model that this worker gives up, where no resume finds it."""
        folder = self._site.home / YIELDED
        checkpoints = Checkpoints(folder, keep=1, unit=self._settings.unit, disk=self._checkpoints.disk)
        with checkpoints.reporting():
            checkpoints.forget_after(step)
            checkpoints.save(self._workload.checkpoint(step, ({}, {}), trained_s=self._trained_s))
            self._log(f"the model that this worker gives up is in {folder}")

    def _save_last_round(self) -> None:
        """Before waiting for Redis, save the newest shared model, which is consistent even during a step."""
        if self._settings.bus.on_isolation == "wait" and isinstance(self._mode, HasRounds):
            step = self._mode.hold_last_round()
            if max(self._checkpoints.steps(), default=0) < step < self._mode.length.last:
                self.saver.try_to_save(step)

    def _save_for_wait(self, step: int) -> None:
        if isinstance(self._mode, HasRounds):
            self._save_last_round()
        elif step > max(self._checkpoints.steps(), default=0):
            self.saver.try_to_save(step)

    def _load(self, step: int) -> ModeState:
        try:
            checkpoint = self._checkpoints.load(step)
        except DamagedError as error:
            if step in self._checkpoints.intact_steps():
                raise
            # An older checkpoint is verified only now. The next incarnation does not offer it.
            raise LeaseExpiredError(str(error)) from None
        where = str(self._checkpoints.folder / f"{step:06d}")
        check_same_experiment(checkpoint, degan.settings.agreed(self._settings), where)
        self._trained_s = float(checkpoint.values.get("trained_s", 0.0))
        self._budget.load(checkpoint, self._trained_s)
        self._best.load(checkpoint.values, step, self._budget.was_finished)
        self._best.follow_evaluation_size(checkpoint.agreed)
        arrays, values = self._workload.restore(checkpoint)
        is_resized = checkpoint.agreed.get(WORKER_COUNT_KEY, self._settings.workers) != self._settings.workers
        # The number of workers sets the bounds of an all-reduce's chunks.
        has_other_chunks = is_resized and self._settings.mode.traits.all_reduces
        if checkpoint.is_regrouped or has_other_chunks:
            values = values | {"drops_in_flight": True}
        return arrays, values

    def _newest_values(self) -> dict[str, Any]:
        """The values of the newest usable checkpoint; empty at a fresh start."""
        return self._checkpoints.values(self._resume_from[-1]) if self._resume_from else {}

    # --- a worker that was absent at the end, or is started again after it ---------------------

    def _check_not_continued(self, results: Bus, step: int) -> None:
        """Raise UsageError if the others have continued the run that this worker has finished."""
        continuation = self._hand_over.continuation(results)
        if continuation:
            raise UsageError(f"this worker has finished after {self._settings.unit} {step:,}, but {continuation}")

    def _skips_rendezvous(self, results: Bus) -> bool:
        """Whether a finished worker only offers its model."""
        if attendance.has_dynamic_membership(self._settings) or not self._site.is_first:
            return True
        # A peer that has taken the final model comes to no rendezvous.
        return final_model.is_taken(results, self._settings)

    def _may_have_missed_end(self) -> bool:
        """Whether the others may have finished the run while this worker was absent."""
        if self._resume_from or not self._site.is_first:
            return True
        if self._settings.run.extended_from and not self._site.has_taken_values:
            # It does not know the extension's total yet, and its own may be that of the result which is extended.
            return False
        # The others may have finished the run before this worker's first checkpoint.
        return self._site.resume is not None and attendance.has_dynamic_membership(self._settings)

    def _has_ended_without_result(self) -> bool:
        """Whether the others have finished a run that keeps no final model for absent workers."""
        if self._mode.ends_alike and self._settings.bus.keep_result_h:
            return False
        return self._mode.company().has_finished

    def _offer_result(self, bus: Bus, step: int) -> int:
        """Offer the final model again. A finished worker skips the rendezvous."""
        saved, values = self._load(step)
        self._membership.final_record = values.get(leader_record.KEY, "")
        is_taken = bool(self._newest_values().get("is_taken"))
        if self._hand_over.offer_again(bus, step, saved, is_taken, partial(self._fetch_result, bus)):
            self._budget.check_extended(step, self._site.console.warn_launcher)
            self._log(f"finished after {step} {self._settings.unit}s and {self._trained_s:.1f} s")
        return step

    def _fetch_result(self, bus: Bus) -> int | None:
        """Finish with the others' final model; returns its step, or None if they have not finished."""
        restore = partial(self._load, self._resume_from[-1]) if self._resume_from else None
        result = self._hand_over.fetch_final(bus, restore)
        if result is None:
            return None
        origin, steps = result

        for hook in self._hooks:
            hook.joined(self._site, None, is_own_step=False)
        describe.write_files(self._workload, self._run_folder, is_first=False)
        describe.write_contents(self._workload, self._run_folder, bool(self._resume_from), self._log)
        self._best.learn(bus, steps)
        self._budget.learn(steps)
        # A site that has missed its study has nothing else for its report.
        is_site = self._settings.security.study is not None
        with self._monitor.tracking(steps):
            if self._settings.run.evaluate_every or is_site:
                self._monitor.evaluate(steps)
            if self._settings.run.snapshot_every or is_site:
                self._monitor.draw(steps, is_for_run=False)

        values = self._best.values(steps) | self._budget.values(steps) | self._history_values()
        final = self._workload.checkpoint(steps, ({}, {}), trained_s=self._trained_s, is_taken=True, **values)
        self._checkpoints.save(final, is_result=True)
        self._hand_over.fetch_best(bus, steps)
        self._membership.note_fetched(bus, origin, steps)
        self._hand_over.mark_fetched(bus, steps)
        self._log(f"finished after {steps} {self._settings.unit}s and {self._trained_s:.1f} s")
        return steps
