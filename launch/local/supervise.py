"""Watches a running fleet until it ends: crashes, errors, Ctrl-C, and workers restarted by hand.

| event | the other workers | exit code |
| --- | --- | --- |
| every worker exits with 0 | | 0 |
| a worker exits with an error | are stopped at once | the worker's |
| the same, in a run of a script, or as a newcomer | continue | the worker's |
| a worker loses all its peers and exits with 3 | continue, if there are any | 3 |
| a worker is killed by a signal (a dead machine) | continue; it may be restarted by hand | 1 |
| only workers are left that hang or do not answer | have ended; the former are killed after `Limits.hung_s` | 1 |
| Ctrl-C, SIGTERM or a closed terminal | agree on a step, save and exit | 128 + the signal |
"""

import math
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from degan.settings import Experiment
from degan.settings.schema.bus import Bus
from degan.storage.runs.absence import alone_timeout_s, sites_in_a_round
from degan.storage.runs.events import ActivityTracker
from degan.utils.console import ISOLATED, USAGE_ERROR
from degan.utils.logs import Log, strip_timestamp
from launch import processes
from launch.interrupts import Interrupts
from launch.local.fleet import BaseFleet, WorkerProcess
from launch.local.plan import Limits
from launch.local.servers import Servers
from launch.local.silence import Silences
from launch.local.stopping import StopWatch

POLL_S = 0.1
# The exit codes of a worker that is asked to stop before it has installed its signal handlers.
NO_HANDLER_EXIT_CODES = (-signal.SIGTERM, -signal.SIGUSR2)


@dataclass(frozen=True)
class RunOutcome:
    """How the run ended: the exit code, the worker whose error ended the run, and the workers that ended alone."""

    exit_code: int
    failed: WorkerProcess | None = None
    alone: tuple[WorkerProcess, ...] = ()


class Supervisor:
    """Reacts to the fleet's events. `run` returns when none of the run's workers is left."""

    def __init__(
        self,
        fleet: BaseFleet[WorkerProcess],
        servers: Servers | None,
        interrupts: Interrupts,
        log: Log,
        limits: Limits,
        update: Callable[[], None],
        survives_errors: bool = False,
        settings: Experiment | None = None,
    ) -> None:
        """`update` is called several times a second, to refresh the display.

        `servers` is None for a fleet on remote hosts. With `survives_errors`, an error during training stops no other.
        The `settings` say what the remaining workers do without one, and how long it may be silent.
        """
        self._fleet = fleet
        self._servers = servers
        self._interrupts = interrupts
        self._log = log
        self._limits = limits
        self._update = update
        self._lost: list[WorkerProcess] = []
        self._alone: list[WorkerProcess] = []
        self._survives_errors = survives_errors
        self._least_workers = sites_in_a_round(settings) if settings else 1
        self._alone_timeout_s = alone_timeout_s(settings) if settings else None
        self._lease_s = (settings.bus if settings else Bus()).lease_s
        self._silences = Silences()
        self._silent: set[int] = set()
        self._has_killed_hung = False
        self._failed: list[WorkerProcess] = []
        self._awaited: list[int] = []
        self._activities: dict[int, ActivityTracker] = {}
        self._needed_at = time.monotonic()
        self._notices: set[str] = set()
        self._returned: set[int] = set()

    def run(self) -> RunOutcome:
        """Watch until all workers have ended, including workers restarted by hand."""
        while True:
            failed: list[WorkerProcess] = []
            for worker in self._fleet.newly_ended():
                if worker.code == ISOLATED:
                    self._log_alone(worker)
                elif worker.code is not None and worker.code < 0:
                    self._log_died(worker)
                elif worker.code and self._is_tolerated(worker):
                    self._log_tolerated_failure(worker)
                elif worker.code:
                    failed.append(worker)
            if failed:
                # Among several failures, an error that the user can fix (2) explains more than its consequences (1).
                return self._stop_others(min(failed, key=lambda worker: (worker.code != USAGE_ERROR, worker.number)))
            if self._interrupts.count:
                return self._stop_together()
            if not self._fleet.running and not self._check_adopted():
                return self._all_ended()
            if self._end_hung():
                return self._all_ended()
            self._refresh()
            self._interrupts.wait(POLL_S)

    def _is_tolerated(self, worker: WorkerProcess) -> bool:
        """Whether the others continue after its error. A model without a site that is refused at once is wrong."""
        if worker.is_newcomer:
            return True
        return self._survives_errors and (worker.code != USAGE_ERROR or worker.has_trained)

    def _awaited_workers(self) -> list[WorkerProcess]:
        return [*self._fleet.running, *self._fleet.adopted]

    def _end_hung(self) -> bool:
        """Once the others have ended, end the workers that still hang; they might never wake.

        Returns:
            Whether they are left behind: a process in a stuck driver survives SIGKILL, and the user's gets none.
        """
        awaited = self._awaited_workers()
        is_over = len(awaited) < len(self._fleet.workers)
        if not (is_over and awaited and all(map(self._hangs, awaited))):
            self._needed_at, self._has_killed_hung = time.monotonic(), False
            return False

        waited_s = time.monotonic() - self._needed_at
        if self._has_killed_hung and waited_s >= self._limits.terminate_s:
            for worker in awaited:
                worker.lost_because = "it does not answer, and its process has not ended"
                if worker not in self._lost:
                    self._log_died(worker)
            return True
        if not self._has_killed_hung and waited_s >= self._limits.hung_s:
            for worker in awaited:
                self._log.log(f"worker {worker.number} still hangs, and the others have ended; stopping it")
            self._fleet.terminate(self._limits.terminate_s, lambda: self._interrupts.count > 0)
            self._needed_at, self._has_killed_hung = time.monotonic(), True
        return False

    def _hangs(self, worker: WorkerProcess) -> bool:
        return worker.number in self._silent or self._tracker(worker).name == "hang"

    def _tracker(self, worker: WorkerProcess) -> ActivityTracker:
        tracker = self._activities.setdefault(worker.number, ActivityTracker(worker.folder))
        tracker.update()
        return tracker

    def _hurry(self, watch: StopWatch, interrupts: int) -> Callable[[], bool]:
        """The poll of a stop, which the watch ends, or an interrupt after so many."""

        def hurry() -> bool:
            self._refresh()
            running = {one.number: self._tracker(one) for one in (*self._fleet.running, *self._fleet.adopted)}
            return watch.is_overdue(running) or self._interrupts.count > interrupts

        return hurry

    def _show_notices(self) -> None:
        for worker in self._fleet.running:
            for notice in self._tracker(worker).notices:
                # Until a worker has begun, the notices are those of its last start.
                if notice not in self._notices and worker.live_pid is not None and worker.stats.generation:
                    self._notices.add(notice)
                    self._log.warn(f"warning of w{worker.number}: {notice.removeprefix('warning: ')}")

    def _record_returns(self) -> None:
        """On other hosts only the launcher sees that a worker was restarted by hand."""
        adopted = {worker.number for worker in self._fleet.adopted}
        for number in sorted(adopted - self._returned):
            self._log.record("returned", number)
        self._returned = adopted

    def _record_silences(self) -> None:
        """A process without a heartbeat has lost its lease too."""
        awaited = self._awaited_workers()
        for worker in self._fleet.workers:
            if worker not in awaited and worker.code != 0:
                continue
            is_silent = worker in awaited and self._silences.of(worker) >= self._silence_limit_s(worker)
            if is_silent and worker.number not in self._silent:
                self._silent.add(worker.number)
                self._log.record("no answer", worker.number, f"worker {worker.number} does not answer")
                self._log.log(f"worker {worker.number} does not answer: its process is stopped or blocked")
            elif not is_silent and worker.number in self._silent:
                self._silent.remove(worker.number)
                self._log.record("returned", worker.number)

    def _silence_limit_s(self, worker: WorkerProcess) -> float:
        if self._tracker(worker).has_finished:
            return max(self._lease_s, self._limits.after_finish_s)
        return self._lease_s

    def _refresh(self) -> None:
        self._update()
        self._show_notices()
        self._record_returns()
        self._record_silences()
        for server in self._servers.newly_dead() if self._servers else ():
            how = processes.describe_exit(server.process.returncode)
            lines = "".join(f"\n  {text}" for text in server.last_lines()[-3:])
            self._log.log(f"the Redis server at {server.url} has ended ({how}); its log: {server.log}{lines}")

    def _others(self) -> str:
        """What the remaining workers do, as the end of a sentence."""
        if not self._fleet.running:
            return ""
        left = len(self._awaited_workers())
        has_ended_peer = any(worker.code == 0 for worker in self._fleet.workers)
        if left == 1 and self._alone_timeout_s is not None and not has_ended_peer:
            return f"; the last worker stops in {self._alone_timeout_s:g} s, unless a peer returns"
        return "; the others continue" if left >= self._least_workers else "; the others wait for it"

    def _log_died(self, worker: WorkerProcess) -> None:
        self._lost.append(worker)
        if worker.lost_because:
            self._log.record("lost", worker.number, f"worker {worker.number} is lost: {worker.lost_because}")
            return
        why = f"worker {worker.number} died: {worker.describe_exit()}"
        self._log.record("lost", worker.number, why)
        if self._has_killed_hung:
            # The run is over, and its Redis servers end with it.
            self._log.log(f"{why}. Its log: {worker.log}")
            return
        self._log.record_restart(worker.number, worker.restart_command)
        others = self._others()
        self._log.log(f"{why}{others}. Its log: {worker.log}\nrestart it with: {worker.restart_command}")

    def _log_alone(self, worker: WorkerProcess) -> None:
        self._alone.append(worker)
        why = f"worker {worker.number} has lost all of its peers and ended alone"
        self._log.record("alone", worker.number, why)
        self._log.log(f"{why} ({processes.describe_exit(worker.code)}). Its log: {worker.log}")

    def _log_tolerated_failure(self, worker: WorkerProcess) -> None:
        self._failed.append(worker)
        others = self._others()
        last_line = strip_timestamp("".join(worker.last_lines()[-1:]))
        self._log.record("lost", worker.number, f"worker {worker.number} has failed ({worker.describe_exit()})")
        self._log.log(f"worker {worker.number} has failed{others}: {last_line}")

    def _log_failed(self, worker: WorkerProcess, how: str, suffix: str = "") -> None:
        why = f"worker {worker.number} {how}"
        self._log.log(why + suffix)
        self._log.record("failed", worker.number, why)

    def _check_adopted(self) -> bool:
        adopted = self._fleet.adopted
        numbers = [worker.number for worker in adopted]
        if numbers != self._awaited:
            self._awaited = numbers
            names = ", ".join(f"worker {worker.number} (pid {worker.adopted_pid})" for worker in adopted)
            if names:
                self._log.log(f"{names}, restarted by hand, still runs; the Redis servers stay up for it")
        return bool(adopted)

    def _all_ended(self) -> RunOutcome:
        """The exit code tells of a fault also if its worker has recovered."""
        for worker in (*self._lost, *self._failed, *self._alone):
            if worker.has_recovered:
                self._log.log(
                    f"worker {worker.number} was restarted, and has ended well; "
                    f"the exit code stems from its first process ({worker.describe_exit()})"
                )
            elif worker in self._lost:
                how = (
                    f"is lost: {worker.lost_because}" if worker.lost_because else f"had died: {worker.describe_exit()}"
                )
                self._log_failed(worker, how)
        for worker in self._failed:
            if not worker.has_recovered:
                self._log_failed(worker, f"had failed ({worker.describe_exit()})")
                return RunOutcome(worker.code or 1, worker)
        if self._failed:
            return RunOutcome(self._failed[0].code or 1)
        if self._alone:
            return RunOutcome(ISOLATED, alone=tuple(worker for worker in self._alone if not worker.has_recovered))
        return RunOutcome(1 if self._lost else 0)

    def _stop_others(self, failed: WorkerProcess) -> RunOutcome:
        code = failed.code
        assert code is not None, "the worker has ended"
        how = failed.describe_exit()
        self._log_failed(failed, f"failed ({how})", "; the others are being stopped")
        watch = StopWatch(["saving"], self._limits.terminate_s, self._log)
        self._fleet.terminate(math.inf, self._hurry(watch, self._interrupts.count))
        self._log_still_running()
        return RunOutcome(code, failed)

    def _stop_together(self) -> RunOutcome:
        grace_s = self._limits.together_s
        self._log.log(
            f"{self._interrupts.name}: the workers agree on a last step and save; a second Ctrl-C kills them at once"
        )
        ended_before = {worker.number for worker in self._fleet.workers if worker.code is not None}
        watch = StopWatch(["saving", "stopping"], grace_s, self._log)
        killed = self._fleet.stop_together(math.inf, self._hurry(watch, 1))
        for worker in self._fleet.workers:
            if worker in killed:
                why = "on request" if self._interrupts.count > 1 else f"it had made no progress for {grace_s:.0f} s"
                self._log.log(f"worker {worker.number} was killed: {why}; {worker.newest_checkpoint()}")
                self._log.record("stopped", worker.number)
            elif worker.code in NO_HANDLER_EXIT_CODES and worker.number not in ended_before:
                self._log.log(f"worker {worker.number} was still starting; it had nothing to save")
                self._log.record("stopped", worker.number)
            elif worker.code != 0 and worker.number not in ended_before:
                how = worker.lost_because or worker.describe_exit()
                self._log_failed(worker, f"did not end cleanly ({how})", f"; its log: {worker.log}")
        self._log_still_running()
        return RunOutcome(self._interrupts.exit_code)

    def _log_still_running(self) -> None:
        """Log the hand-restarted workers that still run. They belong to the user, so they are never killed."""
        for worker in self._fleet.adopted:
            self._log.log(
                f"worker {worker.number} (pid {worker.adopted_pid}), restarted by hand, still runs; its "
                "Redis server stops now"
            )
