"""Remote workers as the launcher's table and supervisor see them: states, signals, and local copies of their files.

One thread per host polls its agent once a second, and appends the new lines of the small files to a local copy of the
run folder. A broken connection is reopened; the workers do not depend on it. A second thread, with its own connection,
fetches the newest checkpoints.
"""

import contextlib
import dataclasses
import shlex
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.project import remote_copy
from degan.storage.runs.folder import SETTINGS, STATS
from degan.storage.runs.lines import Tail
from degan.utils.console import USAGE_ERROR
from degan.utils.logs import LOG, Log
from launch import processes
from launch.hosts.copies import RunCopy
from launch.hosts.places import Place
from launch.hosts.ssh import ConnectionLostError
from launch.local.fleet import BaseFleet, WorkerProcess

POLL_S = 1.0
FINAL_POLL_TIMEOUT_S = 30.0
# Once the other workers have ended, a host that has been silent for so long is lost.
LOST_AFTER_S = 20.0
# The backups of all hosts together take at most this share of the time.
BACKUP_SHARE = 0.1
BACKUP_POLL_S, MAX_FAILED_BACKUPS = 1.0, 3


class HostWorker(WorkerProcess):
    """A worker on a host. `pid` is the remote process, and `seen_at` the monotonic time of its host's last answer."""

    def __init__(self, number: int, place: Place, folder: Path) -> None:
        self.number = number
        self.folder = folder
        self.log = folder / LOG
        self.place = place
        self.pid: int | None = None
        self.seen_at = time.monotonic()
        self.stats = Tail(folder / STATS)
        self.is_newcomer = "--join" in place.words
        self._log_start = 0
        words = [str(number), "--config", f"{place.folder}/{SETTINGS}", *place.words, "--resume", "latest"]
        command = f"{place.host.interpreter} -m degan.worker {shlex.join(words)}"
        there = shlex.quote(f"{place.folder}/{remote_copy.FOLDER}")
        self.restart_command = shlex.join([*place.host.ssh, place.host.target, f"cd {there} && {command}"])
        self._code: int | None = None
        self._beat_s: float | None = None

    @property
    def is_silent(self) -> bool:
        return time.monotonic() - self.seen_at > LOST_AFTER_S

    def state(self, seen: bool) -> str:
        is_unknown = self.lost_because or (self.code is None and self.place.problem)
        # A resumed worker has its earlier records before it has begun.
        return "unreachable" if is_unknown else super().state(seen and self.pid is not None)

    def _full_disk(self) -> str:
        is_full = self.place.states.get(self.number, {}).get("is_disk_full")
        return f"the disk of {self.place.host.target} is full; free some space there, and resume" if is_full else ""

    def _saved_step(self) -> int:
        return int(self.place.states.get(self.number, {}).get("saved_step", super()._saved_step()))

    def give_up(self) -> None:
        self.lost_because = f"{self.place.host.target} does not answer"
        self.place.problem = self.place.problem or self.lost_because
        self.pid, self._code = None, -signal.SIGKILL

    @property
    def code(self) -> int | None:
        """The exit code as of the last poll; -n for signal n; None while it runs."""
        return self._code

    @property
    def live_pid(self) -> int | None:
        """Its pid on the host, once it has installed its signal handlers."""
        return self.pid

    @property
    def last_beat_s(self) -> float | None:
        """As of the last poll. A worker is not blamed for a host that does not answer."""
        return None if self.place.problem or self.is_silent else self._beat_s

    @property
    def adopted_pid(self) -> int | None:
        """The pid of a worker that was restarted by hand after it exited."""
        # After exit code FIX (a usage error), the pid may belong to an unrelated process that blocked the worker.
        return self.pid if self.code not in (None, USAGE_ERROR) else None

    def note(self, state: dict[str, Any]) -> None:
        """Update from the state that the agent reported."""
        self.seen_at = time.monotonic()
        self.pid = state["pid"]
        self._code = state["code"]
        self._beat_s = state.get("beat_s")

    def send(self, number: signal.Signals) -> None:
        """Send a signal; no effect while the host cannot be reached."""
        with contextlib.suppress(ConnectionLostError, UsageError):
            if not self.is_silent:
                self.place.ask("send", number=self.number, signal_number=int(number))


class HostFleet(BaseFleet[HostWorker]):
    def __init__(self, places: Sequence[Place], copy: RunCopy, log: Log) -> None:
        workers = [HostWorker(number, place, copy.run / f"w{number}") for place in places for number in place.workers]
        super().__init__(sorted(workers, key=lambda worker: worker.number))
        self.copy = copy
        self._places = places
        self._log = log
        self._closing = threading.Event()
        self._threads: list[tuple[Place, threading.Thread]] = []

    def start(self) -> None:
        """Start polling the hosts, and backing them up."""
        for place in self._places:
            second = dataclasses.replace(place, host=place.host.another_connection())
            for job, one in ((self._back_up, second), (self._watch, place)):
                thread = threading.Thread(target=job, args=(one,), name=f"watch {one.host.target}", daemon=True)
                self._threads.append((one, thread))
                thread.start()

    def close(self) -> None:
        """Stop polling, after one last poll. No thread writes to the run folder afterwards."""
        self._closing.set()
        deadline = time.monotonic() + FINAL_POLL_TIMEOUT_S
        for place, thread in self._threads:
            if place in self._places and not place.problem:
                thread.join(max(0.0, deadline - time.monotonic()))
            while thread.is_alive():
                place.host.cut()
                thread.join(processes.POLL_S)

    def newly_ended(self) -> Sequence[HostWorker]:
        self._give_up_silent()
        return super().newly_ended()

    def _give_up_silent(self) -> None:
        """If no host answers, the fault may be this machine's, so the launcher keeps waiting."""
        awaited = [*self.running, *self.adopted]
        if all(worker.is_silent for worker in awaited) and not all(worker.is_silent for worker in self.workers):
            for worker in awaited:
                worker.give_up()

    def _stop(self, number: signal.Signals, grace_s: float, tick: Callable[[], bool]) -> Sequence[HostWorker]:
        self._send([*self.running, *self.adopted], number)
        deadline = time.monotonic() + grace_s
        while (
            time.monotonic() < deadline
            and not all(one.is_silent for one in (*self.running, *self.adopted))
            and not tick()
        ):
            time.sleep(processes.POLL_S)
        for worker in self.running:
            if worker.is_silent or worker.place.problem:
                worker.give_up()
        remaining = self.running
        self._send(remaining, signal.SIGKILL)
        return remaining

    def _send(self, workers: Sequence[HostWorker], number: signal.Signals) -> None:
        """Signal the workers in parallel, because an unreachable host takes a while to fail."""
        if workers:
            with ThreadPoolExecutor(len(workers)) as pool:
                list(pool.map(lambda worker: worker.send(number), workers))

    def _watch(self, place: Place) -> None:
        host = place.host
        has_news = has_redis_ended = was_full = False
        place.problem = ""
        while True:
            is_ending = self._closing.wait(0.0 if has_news else POLL_S)
            try:
                response = self.copy.poll(place)
            except (ConnectionLostError, UsageError) as error:
                if self._closing.is_set():
                    return
                if not place.problem:
                    self._log.log(f"{error}; if the host is up, its workers continue; retrying")
                place.problem, has_news = str(error), False
                continue
            if place.problem:
                self._log.log(f"{host.target}: the connection is back")
            place.problem, has_news = "", bool(response["news"])
            if host.has_redis and response["redis"] is not None and not has_redis_ended and not is_ending:
                self._log.log(
                    "\n  ".join([f"{host.target}: its Redis has ended; the end of its log:", *response["redis"]])
                )
                has_redis_ended = True
            if not was_full and any(state.get("is_disk_full") for state in place.states.values()):
                self._log.warn(f"the disk of {host.target} is full, so its workers cannot save; free some space there")
                was_full = True
            for worker in self.workers:
                if worker.place is place:
                    worker.note(place.states[worker.number])
            if is_ending and (not has_news or place.live):
                return

    def _back_up(self, place: Place) -> None:
        """A failure is reported once, unless the whole host is away."""
        watched = next(one for one in self._places if one.folder == place.folder)
        busy_s, failures = 0.0, 0
        with contextlib.closing(place.host):
            while not self._closing.wait(max(BACKUP_POLL_S, busy_s * (len(self._places) / BACKUP_SHARE - 1))):
                began_s = None
                try:
                    # The time to connect is no transfer.
                    if not watched.problem and self.copy.has_new_checkpoint(place):
                        began_s = time.monotonic()
                        self.copy.fetch(place, is_backup=True)
                        failures = 0
                except (ConnectionLostError, UsageError) as error:
                    failures += 1
                    if failures == MAX_FAILED_BACKUPS and not self._closing.is_set():
                        self._log.warn(f"no backup of the checkpoints: {error}; retrying")
                busy_s = 0.0 if began_s is None else time.monotonic() - began_s
