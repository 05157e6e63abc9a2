"""The script's thread and the worker's thread take turns, so that only one of them touches the model at a time."""

import queue
from collections.abc import Callable
from typing import NamedTuple

# If another thread receives a signal, its handler runs only when the main thread wakes up.
WAKE_S = 0.2


class Train(NamedTuple):
    """To the script: run the pass of this step, for so many seconds if it goes by the clock."""

    step: int
    seconds: float | None = None
    overtime: Callable[[], bool] | None = None


class Finished(NamedTuple):
    """To the script: the learner has the final model, from this step."""

    step: int


class Stopped(NamedTuple):
    """To the script: the worker has left the run before its end."""


class Ended(NamedTuple):
    """To the script: the worker's thread has ended, with an exit code or an error."""

    result: int | BaseException


class Trained(NamedTuple):
    """To the worker: the learner has the result of the pass."""

    figures: dict[str, float]
    work: int = 1


class Left(NamedTuple):
    """To the worker: the script has left its loop."""


class Exited(NamedTuple):
    """To the worker: the script has ended, with or without an error."""

    error: BaseException | None


ToScript = Train | Finished | Stopped | Ended
ToWorker = Trained | Left | Exited


class Turns:
    """Each side calls its own method, which returns when its turn comes again."""

    def __init__(self) -> None:
        self._to_script: queue.Queue[ToScript] = queue.Queue()
        self._to_worker: queue.Queue[ToWorker] = queue.Queue()

    def to_worker(self, message: ToWorker | None) -> ToScript:
        """Called by the script; with None it only waits."""
        if message is not None:
            self._to_worker.put(message)
        while True:
            try:
                return self._to_script.get(timeout=WAKE_S)
            except queue.Empty:
                continue

    def to_script(self, message: ToScript, poll: Callable[[], None] = lambda: None) -> ToWorker:
        """Called by the worker, which calls `poll` while it waits."""
        self._to_script.put(message)
        while True:
            try:
                return self._to_worker.get(timeout=WAKE_S)
            except queue.Empty:
                poll()

    def end(self, result: int | BaseException) -> None:
        """The worker's last call."""
        self._to_script.put(Ended(result))
