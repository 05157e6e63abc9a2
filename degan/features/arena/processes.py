"""Runs jobs in several processes, none of which outlives this one.

A fork shares this process's libraries and data, and does one job. A new process (`degan.features.arena.child`) loads
them itself, which takes seconds, so it is reused for several jobs. Both get a job as JSON and answer with an error or
with nothing.
"""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, NamedTuple

from degan.errors import UsageError
from degan.utils import forking
from degan.utils.console import format_os_error

COMMAND = "degan arena"


class Job(NamedTuple):
    """Identifies a cell across processes: the entry's index, the varied settings, and the result's file.

    Attributes:
        factor, changes: see `degan.features.arena.tuning.TrialSettings`.
        is_trial: whether this is a tuning run, which is measured only at its end.
    """

    entry: int
    factor: float
    seed: int
    path: str
    changes: str = "{}"
    is_trial: bool = False


def run_in_forks(work: Callable[[Job], None], jobs: Sequence[Job], at_once: int) -> Iterator[Job]:
    """Do each job in a fork; yields it when it is done. Raises the UsageError of the first job that fails."""
    return _distribute(lambda end: forking.fork(lambda: serve(end, work)), jobs, at_once, is_reused=False)


def run_in_new_processes(words: Sequence[str], jobs: Sequence[Job], at_once: int) -> Iterator[Job]:
    """Like `run_in_forks`, in new processes that build the contest from its command line."""

    def start(end: Connection) -> int:
        os.set_inheritable(end.fileno(), True)
        command = [sys.executable, "-m", "degan.features.arena.child", str(os.getpid()), str(end.fileno()), *words]
        return os.posix_spawn(sys.executable, command, {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)})

    return _distribute(start, jobs, at_once, is_reused=True)


def serve(connection: Connection, work: Callable[[Job], None]) -> int:
    """Do the jobs that arrive, until the parent ends this process or closes the connection."""
    # Ctrl-C reaches the parent too, which ends its children.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        while True:
            job = Job(*json.loads(connection.recv_bytes()))
            connection.send_bytes(_run_job(work, job).encode(errors="replace"))
    except EOFError, ConnectionError:
        return 0


def _run_job(work: Callable[[Job], None], job: Job) -> str:
    try:
        work(job)
    except UsageError as refusal:
        return str(refusal)
    except OSError as failure:
        return format_os_error(failure)
    finally:
        # The parent kills this process after the answer, and user code may have printed.
        with contextlib.suppress(OSError):
            sys.stdout.flush()
    return ""


def _distribute(
    start: Callable[[Connection], int], jobs: Sequence[Job], parallel: int, is_reused: bool
) -> Iterator[Job]:
    """Keep `parallel` processes busy.

    Args:
        start: starts a process that serves a connection, and returns its pid.
    """
    pending = list(jobs)
    pids: dict[Any, int] = {}
    running: dict[Any, Job] = {}

    def end(connection: Any) -> None:
        pid = pids.pop(connection)
        os.kill(pid, signal.SIGKILL)
        forking.wait_for(pid)
        connection.close()

    try:
        while pending or running:
            while pending and len(running) < parallel:
                connection = next((one for one in pids if one not in running), None)
                if connection is None:
                    connection, child_end = Pipe()
                    with child_end:
                        pids[connection] = start(child_end)
                running[connection] = pending.pop(0)
                # A dead process is detected when its answer is read.
                with contextlib.suppress(ConnectionError):
                    connection.send_bytes(json.dumps(running[connection]).encode())
            for connection in wait(list(running)):
                _receive_result(connection)
                if not is_reused or not pending:
                    end(connection)
                yield running.pop(connection)
    finally:
        for connection in list(pids):
            end(connection)


def _receive_result(connection: Any) -> None:
    try:
        error = connection.recv_bytes().decode()
    except EOFError, ConnectionError:
        error = "a simulated run has ended without a result; if memory is short, lower --at-once or --workers"
    if error:
        raise UsageError(error)
