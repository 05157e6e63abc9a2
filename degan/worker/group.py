"""Several workers as threads of one process, for experiments of hundreds of workers on one machine.

| each worker has its own | all have in common |
| --- | --- |
| log, exit code, settings, shard | the process, its memory and its pid |
| networks and random generators | signals, which apply to all of them |
| connections and their threads | their fate if the process is killed |

One worker at a time computes (`degan.training.device.random_generators`), and one thread at a time reads or sums
vectors (`peers.vectors.pool`), so a machine needs as many processes as it has cores.
"""

import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TextIO

from degan.core.job.console import Console
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.utils.console import open_streams
from peers.vectors.pool import VECTOR_LOCK

POLL_S = 0.1


class ThreadJob(NamedTuple):
    """One worker of a group.

    Attributes:
        work: called with its signals and its standard error; returns the exit code.
        report_exit: called with the exit code as soon as the worker has ended.
    """

    log: str
    work: Callable[[ThreadSignals, TextIO], int]
    report_exit: Callable[[int], None]


class WorkerThread:
    def __init__(self, job: ThreadJob, signals: Signals):
        self._job = job
        self._signals = ThreadSignals(signals)
        self._stream = open(job.log, "a", buffering=1, encoding="utf-8", errors="backslashreplace")  # noqa: SIM115
        self.thread = threading.Thread(target=self._run, name="degan-worker", daemon=True)
        self.thread.start()

    @property
    def is_training(self) -> bool:
        """Whether the worker has something to save."""
        return self.thread.is_alive() and self._signals.has_begun

    def _run(self) -> None:
        code = 1
        try:
            code = self._job.work(self._signals, self._stream)
        except BaseException:
            traceback.print_exc(file=self._stream)
        finally:
            self._job.report_exit(code)
            self._stream.close()

    def end(self) -> None:
        """Report the exit of a worker that was stopped before its first step."""
        if self.thread.is_alive():
            console = Console(stream=self._stream)
            console.adopt(Path(self._job.log).parent)
            console.log("stopped before the first step")
            console.record("stopped")
            self._job.report_exit(0)


def run(jobs: Sequence[ThreadJob]) -> int:
    """Run the workers until all have ended, or are asked to leave; returns 0. Must be called from the main thread."""
    open_streams()
    VECTOR_LOCK.begin()
    signals = Signals()
    # The main thread only polls, so a signal need not interrupt it.
    signals.has_begun = True
    signals.install(may_stop_others=True)
    members = [WorkerThread(job, signals) for job in jobs]
    while alive := [member for member in members if member.thread.is_alive()]:
        if signals.is_leaving and not any(member.is_training for member in alive):
            break
        alive[0].thread.join(POLL_S)
    for member in members:
        member.end()
    return 0
