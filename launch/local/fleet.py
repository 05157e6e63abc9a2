"""Starts, tracks and signals the run's worker processes, including those restarted by hand."""

import abc
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO

from degan.errors import UsageError
from degan.storage.runs import events
from degan.storage.runs.folder import STATS
from degan.storage.runs.lines import Tail
from degan.utils import heartbeat
from degan.utils.console import ISOLATED, USAGE_ERROR
from degan.utils.logs import EVENTS, LOG, strip_timestamp
from degan.utils.paths import is_disk_full
from degan.utils.pid_files import holder
from launch import processes
from launch.local.folder import RunFolder
from launch.local.forks import WorkerCall
from launch.local.plan import LocalPlan
from launch.local.starters import make_starter
from launch.placement import checkpoints_of


class WorkerProcess:
    # On hosts: whether it was added to a running run, and why the launcher has given it up.
    is_newcomer = False
    lost_because = ""
    # Whether another process has been seen in its folder, after its own had ended.
    was_restarted = False

    def __init__(self, plan: LocalPlan, number: int, folder: Path) -> None:
        self.number = number
        self.folder = folder
        self.log = folder / LOG
        # Open it before the start: a starting worker creates a new file, which begins with its earlier lines.
        self.stats = Tail(folder / STATS)
        self.restart_command = plan.restart_command(number)
        with open(self.log, "ab") as log:
            self._log_start = log.tell()
        self.call = WorkerCall(plan.worker_args(number, plan.resume), self.log)
        # Set by the fleet, which starts the worker.
        self.process: processes.Process

    @property
    def code(self) -> int | None:
        """The exit code; -n for signal n; None while it runs."""
        return self.process.poll()

    @property
    def live_pid(self) -> int | None:
        """The pid in this worker's `pid` file: the launcher's child, or a process restarted by hand."""
        return holder(self.folder / "pid")

    @property
    def last_beat_s(self) -> float | None:
        """See `heartbeat.last_beat_s`; None if it is unknown."""
        return heartbeat.last_beat_s(self.folder / EVENTS)

    @property
    def adopted_pid(self) -> int | None:
        """The pid of a worker that was restarted by hand after the launcher's child exited."""
        # After exit code FIX (a usage error), the pid may belong to an unrelated process that blocked the child.
        pid = self.live_pid if self.code not in (None, USAGE_ERROR) else None
        # A finished worker's process may still be running other workers.
        return pid if pid != self.process.pid else None

    @property
    def has_recovered(self) -> bool:
        """Whether it was restarted by hand, and has then finished or stopped cleanly."""
        end = events.worker_end_event(self.folder) if self.was_restarted else None
        return end is not None and end.name in ("finished", "stopped")

    @property
    def has_trained(self) -> bool:
        """Whether it has reported or saved a step, in this start or an earlier one."""
        stats = self.folder / STATS
        return bool(self._saved_step()) or (stats.is_file() and stats.stat().st_size > 0)

    def state(self, seen: bool) -> str:
        """Return starting, training, finished, alone or died. `seen` is whether the worker has reported a step."""
        if self.code is None:
            return "training" if seen else "starting"
        if self.code == 0:
            return "finished"
        if self.adopted_pid is not None:
            self.was_restarted = True
            return "training"
        if self.has_recovered:
            return "finished"
        return "alone" if self.code == ISOLATED else "died"

    def stage(self) -> str:
        """Return the last log line without its date, which shows what the worker is doing before its first step."""
        lines = processes.last_lines(self.log, count=1, start=self._log_start)
        return strip_timestamp(lines[0]).removeprefix("starting: ") if lines else ""

    def describe_exit(self) -> str:
        """With a full disk, a worker's log cannot give the cause."""
        return processes.describe_exit(self.code) + (f", and {full}" if (full := self._full_disk()) else "")

    def _full_disk(self) -> str:
        return f"the disk of {self.folder} is full; free some space, and resume" if is_disk_full(self.folder) else ""

    def newest_checkpoint(self) -> str:
        step = self._saved_step()
        return f"its newest checkpoint is that of step {step}" if step else "it has no checkpoint"

    def _saved_step(self) -> int:
        return max(checkpoints_of(self.folder), default=0)

    def last_lines(self) -> list[str]:
        """The last lines of the worker's log since its start."""
        return processes.last_lines(self.log, start=self._log_start)


class BaseFleet[W: WorkerProcess](abc.ABC):
    """All workers of a run, local or remote."""

    def __init__(self, workers: Sequence[W] = ()) -> None:
        self._workers = workers
        self._reaped: set[int] = set()

    @property
    def workers(self) -> Sequence[W]:
        return self._workers

    @property
    def running(self) -> Sequence[W]:
        """The launcher's workers that have not ended."""
        return [worker for worker in self.workers if worker.code is None]

    @property
    def adopted(self) -> Sequence[W]:
        """The running workers that were restarted by hand after they exited."""
        return [worker for worker in self.workers if worker.adopted_pid is not None]

    def newly_ended(self) -> Sequence[W]:
        """The launcher's workers that have ended since the last call."""
        ended = [worker for worker in self.workers if worker.code is not None and worker.number not in self._reaped]
        self._reaped.update(worker.number for worker in ended)
        return ended

    def stop_together(self, grace_s: float, tick: Callable[[], bool]) -> Sequence[W]:
        """Ask all workers to agree on a last step, save and exit; kill those still running after `grace_s`.

        The signal would kill a worker that has no handler yet, and the others would wait for it. While any worker is
        still starting, each is therefore asked to save and exit on its own.

        Returns:
            The workers that had to be killed.
        """
        can_stop_together = all(worker.live_pid is not None for worker in self.running)
        return self._stop(signal.SIGUSR2 if can_stop_together else signal.SIGTERM, grace_s, tick)

    def terminate(self, grace_s: float, tick: Callable[[], bool]) -> Sequence[W]:
        """Ask each worker to exit on its own; kill those still running after `grace_s`.

        Returns:
            The workers that had to be killed.
        """
        return self._stop(signal.SIGTERM, grace_s, tick)

    @abc.abstractmethod
    def _stop(self, number: signal.Signals, grace_s: float, tick: Callable[[], bool]) -> Sequence[W]:
        """Signal all workers, then kill and return those still running after `grace_s`."""


class Fleet(BaseFleet[WorkerProcess]):
    """The workers of a run on this machine."""

    def __init__(self, plan: LocalPlan, folder: RunFolder) -> None:
        super().__init__()
        self._plan = plan
        self._folder = folder
        self._starter = make_starter(plan)

    def prepare(self, output: IO[bytes], errors: IO[bytes]) -> processes.Process:
        """Start preparing the data for all workers, and return a process that ends when that is done."""
        return self._starter.prepare(self._folder.settings, output, errors)

    def start(self) -> None:
        """Start all workers, with one or several workers per process.

        Raises:
            UsageError: a worker's folder or log cannot be written, or no process can be started.
        """
        try:
            workers = [WorkerProcess(self._plan, n, self._folder.worker(n)) for n in range(self._plan.workers)]
            groups = [[workers[number].call for number in group] for group in self._plan.groups]
            for worker, process in zip(workers, self._starter.start(groups), strict=True):
                worker.process = process
        except OSError as error:
            raise UsageError(f"cannot start the workers: {error}") from None
        self._workers = workers

    def kill(self) -> None:
        self._starter.close()

    def _stop(self, number: signal.Signals, grace_s: float, tick: Callable[[], bool]) -> list[WorkerProcess]:
        children = [worker.process for worker in self.running]
        for worker in self.adopted:
            processes.signal_pid(worker.adopted_pid, number)
        deadline = time.monotonic() + grace_s
        killed = processes.stop(children, number, grace_s, tick)
        while self.adopted and time.monotonic() < deadline and not tick():
            time.sleep(processes.POLL_S)
        return [worker for worker in self.workers if worker.process in killed]
