"""The client of the fork server (`degan.worker.fork_server`): requests processes, and tracks their exits."""

import json
import signal
import subprocess
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from launch import processes


class WorkerCall(NamedTuple):
    """One worker's invocation: its command-line arguments, and the file for its output."""

    words: list[str]
    log: Path


class Client:
    """A connection to a fork server. Not thread-safe.

    Args:
        connection: closed together with this client.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        # Indexed by the ID in the messages; the first one is the data preparation.
        self._forked = [Forked(self)]
        self.preparation = self._forked[0]

    def ask(self, groups: Sequence[Sequence[WorkerCall]]) -> list[Forked]:
        """Request one process per group of calls. Returns a handle for each call, whose pid arrives later.

        Raises:
            OSError: the server has ended.
        """
        first = len(self._forked)
        requests = []
        for group in groups:
            numbers = range(len(self._forked), len(self._forked) + len(group))
            self._forked += [Forked(self) for _ in group]
            requests.append(
                [{"id": n, "words": c.words, "log": str(c.log)} for n, c in zip(numbers, group, strict=True)]
            )
        self._connection.send_bytes(json.dumps({"processes": requests}).encode())
        return self._forked[first:]

    def receive(self, timeout_s: float = 0.0) -> None:
        """Read all pending messages, waiting up to the timeout for the first one."""
        try:
            while self._connection.poll(timeout_s):
                message = json.loads(self._connection.recv_bytes())
                forked = self._forked[message["id"]]
                forked.pid = message.get("pid", forked.pid)
                # For a worker that is a thread, the server also reports its process's exit; keep the first code.
                forked.returncode = message.get("code") if forked.returncode is None else forked.returncode
                timeout_s = 0.0
        except EOFError, OSError:
            # The server has ended, and no fork outlives it.
            for forked in self._forked:
                forked.returncode = -signal.SIGKILL if forked.returncode is None else forked.returncode

    def close(self) -> None:
        """Close the connection; the server and its forks end."""
        self._connection.close()


class Forked:
    """A call that runs in a forked process, with the methods of `processes.Process`.

    Several calls may share a process and its pid; each has its own exit code.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.pid = 0
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            self._client.receive()
        return self.returncode

    def wait(self, timeout: float) -> int:
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            self._client.receive(left_s)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            processes.signal_pid(self.pid, signal.Signals(number))

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
