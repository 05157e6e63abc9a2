"""Turns Ctrl-C, SIGTERM and a closed terminal into a counter to poll, instead of an asynchronous exception."""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator


class Interrupted(BaseException):
    def __init__(self, number: int) -> None:
        super().__init__(f"interrupted by {signal.Signals(number).name}")
        self.exit_code = 128 + number


@contextlib.contextmanager
def handle_signals(numbers: Iterable[signal.Signals], handle: Callable[[int], object]) -> Iterator[None]:
    """Handle these signals with a function inside the context. Does nothing outside the main thread."""
    with contextlib.ExitStack() as stack:
        for number in numbers if threading.current_thread() is threading.main_thread() else ():
            previous_handler = signal.signal(number, lambda signum, frame: handle(signum))
            stack.callback(signal.signal, number, previous_handler)
        yield


def raise_on_signal() -> contextlib.AbstractContextManager[None]:
    """Raise `Interrupted` on each of the signals inside the context, for work that cannot poll."""

    def interrupt(number: int) -> None:
        raise Interrupted(number)

    return handle_signals(_stop_signals(), interrupt)


def _stop_signals() -> list[signal.Signals]:
    # Under nohup SIGHUP is ignored, and stays ignored.
    is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM] if is_nohup else [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]


class Interrupts(contextlib.ExitStack):
    """A context manager that counts the signals that ask the launcher to stop."""

    def __init__(self) -> None:
        super().__init__()
        self._received: list[int] = []

    def __enter__(self) -> Interrupts:
        self.enter_context(handle_signals(_stop_signals(), self._received.append))
        return self

    @property
    def count(self) -> int:
        """How many signals have arrived."""
        return len(self._received)

    @property
    def name(self) -> str:
        """The name of the first signal."""
        return "Ctrl-C" if self._received[0] == signal.SIGINT else signal.Signals(self._received[0]).name

    @property
    def exit_code(self) -> int:
        """128 + the first signal, as in shells."""
        return 128 + self._received[0]

    def check(self) -> None:
        """Abort the launch if a signal has arrived.

        Raises:
            Interrupted: a signal has arrived.
        """
        if self._received:
            raise Interrupted(self._received[0])

    def wait(self, seconds: float) -> None:
        """Sleep; signal handlers run meanwhile."""
        time.sleep(seconds)
