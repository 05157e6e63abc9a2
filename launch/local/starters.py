"""Two ways to start a run's workers: as forks of one preloaded process, or each with its own command.

Both prepare the data first, and return processes with the same interface, so the fleet need not distinguish them.
"""

import contextlib
import os
import time
from collections.abc import Sequence
from multiprocessing import Pipe
from pathlib import Path
from typing import IO, Protocol

from degan.errors import UsageError
from degan.storage.runs.environment import usable_cores
from launch import processes
from launch.local.forks import Client, Forked, WorkerCall
from launch.local.plan import LocalPlan, needs_of

# A fork takes milliseconds; taking this long means that the machine is swapping.
FORK_TIMEOUT_S = 60.0


class Starter(Protocol):
    def prepare(self, settings: Path, output: IO[bytes], errors: IO[bytes]) -> processes.Process:
        """Start preparing the data for all workers, and return a process that ends when that is done."""

    def start(self, groups: Sequence[Sequence[WorkerCall]]) -> Sequence[processes.Process]:
        """Start a process for each group of workers; returns the process of each worker.

        Raises:
            OSError, UsageError: no process could be started.
        """

    def close(self) -> None:
        """Kill every started process that is still running. Idempotent."""


def make_starter(plan: LocalPlan) -> Starter:
    return IsolatedStarter(plan) if plan.isolated or needs_of(plan.experiment).runs_alone else ForkStarter(plan)


class IsolatedStarter:
    """Each worker is a process that loads the libraries and the data itself."""

    def __init__(self, plan: LocalPlan) -> None:
        self._commands, self._code_args = plan.commands, plan.code_args
        self._environment = _environment_of(plan)
        self._started: list[processes.Process] = []

    def prepare(self, settings: Path, output: IO[bytes], errors: IO[bytes]) -> processes.Process:
        return processes.start([*self._commands.prepare, "--config", str(settings), *self._code_args], output, errors)

    def start(self, groups: Sequence[Sequence[WorkerCall]]) -> Sequence[processes.Process]:
        for (call,) in groups:
            with open(call.log, "ab") as log:
                command = [*self._commands.worker, *call.words]
                self._started.append(processes.start(command, log, environment=self._environment))
        return self._started

    def close(self) -> None:
        processes.stop(self._started, None, 0.0)


def _environment_of(plan: LocalPlan) -> dict[str, str]:
    """Return a worker's environment. A process that shares the cores with no other gets all, as without degan."""
    count = needs_of(plan.experiment).shares_cores
    environment = processes.environment_for_degan(one_thread=not count)
    if count > 1:
        environment.setdefault("OMP_NUM_THREADS", str(max(1, usable_cores() // count)))
    return environment


class ForkStarter:
    """All workers are forks of one server, which first prepares the data."""

    def __init__(self, plan: LocalPlan) -> None:
        self._command = plan.commands.forks
        self._code_args = plan.code_args
        self._environment = _environment_of(plan)
        self._closing = contextlib.ExitStack()
        self._started: Sequence[processes.Process] = ()

    def prepare(self, settings: Path, output: IO[bytes], errors: IO[bytes]) -> processes.Process:
        # Duplicate the descriptor: the caller closes the file after the preparation, but the server keeps running.
        self._errors = self._closing.enter_context(open(os.dup(errors.fileno()), "rb"))  # noqa: SIM115
        ours, theirs = Pipe()
        self._client = self._closing.enter_context(contextlib.closing(Client(ours)))
        with theirs:
            command = [*self._command, str(theirs.fileno()), "--config", str(settings), *self._code_args]
            self._server = processes.start(
                command, output, errors, environment=self._environment, passed=[theirs.fileno()]
            )
        self._closing.callback(lambda: processes.stop([*self._started, self._server], None, 0.0))
        return Preparation(self._server, self._client.preparation)

    def start(self, groups: Sequence[Sequence[WorkerCall]]) -> Sequence[processes.Process]:
        deadline = time.monotonic() + FORK_TIMEOUT_S
        try:
            started = self._client.ask(groups)
        except OSError:
            raise self._failure(deadline) from None
        # The server reports the processes in order, so wait for the last one.
        last = started[-1]
        while not last.pid:
            if last.returncode is not None or time.monotonic() > deadline:
                raise self._failure(deadline)
            self._client.receive(processes.POLL_S)
        self._started = started
        return started

    def _failure(self, deadline: float) -> UsageError:
        """Build the error for a server that disconnected or does not respond. The server has exited on return."""
        if not processes.wait(self._server, deadline - time.monotonic(), lambda: False):
            return UsageError(f"forking the workers took longer than {FORK_TIMEOUT_S:.0f} s; --isolated avoids forking")
        lines = processes.output_lines(self._errors)
        return processes.failure("forking the workers", self._server.returncode, lines, "--isolated avoids forking")

    def close(self) -> None:
        self._closing.close()


class Preparation:
    """Presents the fork server's data preparation as a process, which ends when the server is ready or exits."""

    def __init__(self, server: processes.Child, told: Forked) -> None:
        self._server = server
        self._preparation = told
        self.pid = server.pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        self.returncode = 0 if self._preparation.poll() == 0 else self._server.poll()
        return self.returncode

    def wait(self, timeout: float) -> int:
        return self._server.wait(timeout)

    def send_signal(self, number: int) -> None:
        self._server.send_signal(number)

    def kill(self) -> None:
        self._server.kill()
