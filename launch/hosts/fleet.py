"""Remote workers as the launcher's table and supervisor see them: states, signals, and local copies of their files.

One thread per host polls its agent once a second, and appends the new lines of the small files to a local copy of the
run folder. A broken connection is reopened; the workers do not depend on it.
"""

from __future__ import annotations

import base64
import contextlib
import shlex
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.settings import project_copy
from degan.storage.runs.folder import STATS
from degan.storage.runs.lines import Tail
from degan.utils.atomic import write_atomically
from degan.utils.console import USAGE_ERROR
from degan.utils.logs import LOG, Log
from launch import processes
from launch.hosts.ssh import ConnectionLostError, Host
from launch.local.fleet import BaseFleet, WorkerProcess

POLL_S = 1.0
FINAL_POLL_TIMEOUT_S = 30.0


class HostWorker(WorkerProcess):
    """A worker on a host. `there` is the run's folder on that host, and `pid` is the remote process."""

    def __init__(self, number: int, host: Host, there: str, folder: Path, words: Sequence[str]) -> None:
        self.number = number
        self.folder = folder
        self.log = folder / LOG
        self.host = host
        self.there = there
        self.pid: int | None = None
        self.stats = Tail(folder / STATS)
        self._log_start = 0
        command = shlex.join(["-m", "degan.worker", str(number), *words, "--resume", "latest"])
        place = shlex.quote(f"{there}/{project_copy.FOLDER}")
        self.restart_command = shlex.join([*host.ssh, host.target, f"cd {place} && {host.interpreter} {command}"])
        self._code: int | None = None

    @property
    def code(self) -> int | None:
        """The exit code as of the last poll; -n for signal n; None while it runs."""
        return self._code

    @property
    def live_pid(self) -> int | None:
        """Its pid on the host, once it has installed its signal handlers."""
        return self.pid

    @property
    def adopted_pid(self) -> int | None:
        """The pid of a worker that was restarted by hand after it exited."""
        # After exit code FIX (a usage error), the pid may belong to an unrelated process that blocked the worker.
        return self.pid if self.code not in (None, USAGE_ERROR) else None

    def note(self, state: dict[str, Any]) -> None:
        """Update from the state that the agent reported."""
        self.pid = state["pid"]
        self._code = state["code"]

    def send(self, number: signal.Signals) -> None:
        """Send a signal; no effect while the host cannot be reached."""
        with contextlib.suppress(ConnectionLostError, UsageError):
            self.host.ask("send", folder=self.there, number=self.number, signal_number=int(number))


class HostFleet(BaseFleet[HostWorker]):
    """All workers of a run, on their hosts."""

    def __init__(self, workers: Sequence[HostWorker], run: Path, log: Log) -> None:
        super().__init__(workers)
        self._run = run
        self._log = log
        self._closing = threading.Event()
        self._has_write_failed = False
        hosts = list({id(worker.host): worker.host for worker in workers}.values())
        self._threads = [
            (host, threading.Thread(target=self._watch, args=(host,), name=f"watch {host.target}", daemon=True))
            for host in hosts
        ]

    def start(self) -> None:
        """Start polling the hosts."""
        for _, thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Stop polling, after one last poll. No thread writes to the run folder afterwards."""
        self._closing.set()
        deadline = time.monotonic() + FINAL_POLL_TIMEOUT_S
        for host, thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            while thread.is_alive():
                host.cut()
                thread.join(processes.POLL_S)

    def _stop(self, number: signal.Signals, grace_s: float, tick: Callable[[], bool]) -> list[HostWorker]:
        self._send([*self.running, *self.adopted], number)
        deadline = time.monotonic() + grace_s
        while (self.running or self.adopted) and time.monotonic() < deadline and not tick():
            time.sleep(processes.POLL_S)
        remaining = self.running
        self._send(remaining, signal.SIGKILL)
        return remaining

    def _send(self, workers: Sequence[HostWorker], number: signal.Signals) -> None:
        """Signal the workers in parallel, because an unreachable host takes a while to fail."""
        if workers:
            with ThreadPoolExecutor(len(workers)) as pool:
                list(pool.map(lambda worker: worker.send(number), workers))

    def _watch(self, host: Host) -> None:
        host_workers = [worker for worker in self.workers if worker.host is host]
        folder = host_workers[0].there
        numbers = [worker.number for worker in host_workers]
        # For each local copy: the remote file's inode, and the number of bytes (not characters) copied.
        known: dict[str, tuple[int, int]] = {}
        new_lines: dict[str, dict[str, Any]] = {}
        is_lost = has_redis_ended = False
        while True:
            is_ending = self._closing.wait(0.0 if new_lines else POLL_S)
            try:
                response = host.ask("look", folder=folder, workers=numbers, known=known)
            except (ConnectionLostError, UsageError) as error:
                if is_ending:
                    return
                if not is_lost:
                    self._log.log(f"{error}; its workers continue; retrying")
                is_lost = True
                new_lines = {}
                continue
            if is_lost:
                self._log.log(f"{host.target}: the connection is back")
                is_lost = False
            new_lines = response["news"]
            for name, chunk in new_lines.items():
                data = base64.b64decode(chunk["data"])
                self._write(name, data, is_new=name in known and chunk["start"] == 0)
                known[name] = chunk["file"], chunk["start"] + len(data)
            if host.has_redis and response["redis"] is not None and not has_redis_ended and not is_ending:
                self._log.log(
                    "\n  ".join([f"{host.target}: its Redis has ended; the end of its log:", *response["redis"]])
                )
                has_redis_ended = True
            for worker in host_workers:
                worker.note(response["states"][str(worker.number)])
            if is_ending and not new_lines:
                return

    def _write(self, name: str, data: bytes, is_new: bool) -> None:
        """Append to or replace a file of the run folder. A failure is not fatal: the hosts have the originals."""
        try:
            if is_new:
                write_atomically(self._run / name, data)
                return
            with open(self._run / name, "ab") as file:
                file.write(data)
        except OSError as error:
            if not self._has_write_failed:
                self._log.log(f"cannot write to {self._run}: {error.strerror}; the run continues")
            self._has_write_failed = True
