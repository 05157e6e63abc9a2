"""The workers of one system, as processes that average on command, so that systems can take turns round by round."""

import contextlib
import dataclasses
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.all_reduce.averagers import TIMEOUT_S, Seat
from benchmarks.support.namespaces import DEVICE, Namespaces
from tests.support.servers import free_port

# The values are below 100, and are summed in float32.
MAX_ERROR = 1e-3
# A step of hivemind sometimes leaves a worker without the mean. That time does not count against it.
TRIES = {"hivemind": 4}


class Team:
    """See `team`. A method ends the benchmark if a worker fails.

    Attributes:
        version: of the system's package.
    """

    def __init__(self, system: str, children: Sequence[subprocess.Popen], log: Path):
        self._system, self._children, self._log = system, children, log
        self.version = self._replies()[0]["version"]

    def round_s(self) -> float:
        """Run a round, and check its result. Returns the time from the common start until all have the mean."""
        for _ in range(TRIES.get(self._system, 1)):
            began = time.monotonic()
            self._ask("average")
            took_s = time.monotonic() - began

            errors = [reply["error"] for reply in self._ask("check")]
            if all(error <= MAX_ERROR for error in errors):
                return took_s
            print(f"{self._system}: a round has not given all workers the mean, and is not counted", flush=True)
        sys.exit(f"{self._system}: expected the mean of all workers, but the workers' errors are {errors}")

    def series_s(self, warm: int, rounds: int) -> float:
        """Run rounds back to back, check the result, and end. Returns the slowest worker's mean time after `warm`."""
        replies = self._ask(f"series {warm} {rounds}")
        errors = [reply["error"] for reply in replies]
        if not all(error <= MAX_ERROR for error in errors):
            sys.exit(f"{self._system}: expected the mean of all workers, but the workers' errors are {errors}")
        return max(reply["s"] for reply in replies)

    def counts(self) -> list[dict[str, int]]:
        """The bytes that each worker reports so far."""
        return self._ask("counts")

    def _ask(self, command: str) -> list[dict[str, Any]]:
        for child in self._children:
            with contextlib.suppress(BrokenPipeError):
                child.stdin.write(f"{command}\n".encode())
        return self._replies()

    def _replies(self) -> list[dict[str, Any]]:
        waiting = {child.stdout: worker for worker, child in enumerate(self._children)}
        replies = {}
        while waiting:
            readable, _, _ = select.select(list(waiting), [], [], 2 * TIMEOUT_S)
            lines = {waiting[pipe]: pipe.readline() for pipe in readable}
            if not lines or not all(lines.values()):
                who = [worker for worker, line in lines.items() if not line] or list(waiting.values())
                sys.exit(
                    f"{self._system}: no reply from workers {who}:\n{self._log.read_text(errors='replace')[-3000:]}"
                )
            replies |= {worker: json.loads(line) for worker, line in lines.items()}
            waiting = {pipe: worker for pipe, worker in waiting.items() if worker not in lines}
        return [replies[worker] for worker in sorted(replies)]


@contextlib.contextmanager
def team(
    system: str,
    workers: int,
    values: int,
    folder: Path,
    urls: Sequence[str] = (),
    wire: Namespaces | None = None,
    python: Path | str = sys.executable,
    arguments: Sequence[Mapping[str, Any]] = (),
    checkout: Path | None = None,
) -> Iterator[Team]:
    """Start the workers, and wait until they have met. They are killed after the block.

    Args:
        system: of `benchmarks.all_reduce.averagers.SYSTEMS`.
        urls: for degan, each worker's Redis.
        wire: a namespace for each worker; None for the loopback interface.
        python: one that has the system.
        arguments, checkout: for degan; see `Seat`. Each worker has its own arguments.
    """
    addresses = [wire.address(worker) if wire else "127.0.0.1" for worker in range(workers)]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": DEVICE if wire else "lo"}
    port, log = free_port(), folder / f"{system}.log"
    source = None if checkout is None else str(checkout.resolve())
    with contextlib.ExitStack() as stack:
        errors = stack.enter_context(log.open("ab"))
        children = []
        for worker in range(workers):
            own = dict(arguments[worker]) if arguments else {}
            seat = Seat(system, worker, values, addresses, port, list(urls), str(folder), own, source)
            words = [
                os.path.abspath(python),
                "-m",
                "benchmarks.all_reduce.averagers",
                json.dumps(dataclasses.asdict(seat)),
            ]
            child = subprocess.Popen(
                [*(wire.prefix(worker) if wire else ()), *words],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                cwd=ROOT,
                env=environment,
                start_new_session=True,
            )
            children.append(stack.enter_context(child))
            stack.callback(_end_group, child.pid)
        yield Team(system, children, log)


def _end_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
