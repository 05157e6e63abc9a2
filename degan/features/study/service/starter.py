"""Starts a service's workers as forks of a server that keeps torch loaded between consecutive experiments."""

import json
import socket
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path

from degan.features.study.service.admission import WorkerCommand
from launch import processes
from launch.local import forks

# The fork server ends after this long without a worker, so that an idle site does not keep torch in memory.
IDLE_TIMEOUT_S = 5.0


class WorkerStarter:
    """Starts workers. Use it only from the main thread: a worker dies with the thread that started it."""

    def __init__(self) -> None:
        self._server: tuple[processes.Child, forks.Client] | None = None
        self._last_used_s = 0.0

    def start(self, job: WorkerCommand, output: Path) -> processes.Process:
        """Start a worker. The `pid` of a fork is 0 until the server has reported it. Raises OSError."""
        self._last_used_s = time.monotonic()
        with open(output, "ab") as file:
            # A script relies on the interpreter's own exit, and only Linux ties a fork's life to its parent.
            if job.is_script or not sys.platform.startswith("linux"):
                self.close()
                environment = processes.environment_for_degan() | job.environment
                return processes.start(
                    [sys.executable, "-m", job.module, *job.arguments], file, environment=environment
                )

            if self._server is None or self._server[0].poll() is not None:
                self.close()
                ours, theirs = socket.socketpair()
                with ours, theirs:
                    command = [
                        sys.executable,
                        "-m",
                        "degan.features.study.service.service_server",
                        str(theirs.fileno()),
                    ]
                    self._server = (
                        processes.start(command, file, passed=[theirs.fileno()]),
                        forks.Client(Connection(ours.detach())),
                    )
        call = forks.WorkerCall([json.dumps(job.environment), job.module, *job.arguments], output)
        return self._server[1].ask([[call]])[0]

    def close_if_idle(self, has_worker: bool) -> None:
        """Call regularly, to end a fork server that is no longer used."""
        if has_worker:
            self._last_used_s = time.monotonic()
        elif time.monotonic() - self._last_used_s > IDLE_TIMEOUT_S:
            self.close()

    def close(self) -> None:
        """End the fork server, and with it its fork."""
        if self._server is not None:
            server, client = self._server
            self._server = None
            processes.kill(server)
            server.wait()
            # The client learns from the closed connection that its forks have ended.
            client.receive()
            client.close()
