"""The signals that a worker's process received, kept over all of its incarnations."""

import signal
import threading
import time
from collections.abc import Callable
from typing import Any

# A dropped connection sends SIGHUP more than once: from the terminal, and from the exiting shell.
HANGUP_WINDOW_S = 1.0


class CancelledError(BaseException):
    """Ends a worker's thread before its first step; the counterpart of KeyboardInterrupt in a process."""


class Signals:
    """The requests to the process: leave alone (Ctrl-C, SIGTERM, SIGHUP, SIGUSR1) or stop all together (SIGUSR2).

    The first signal lets the step finish; a second one kills the process. A SIGHUP right after the first signal belongs
    to the same hang-up, and does not count. Before the first step there is nothing to save, so a request to leave
    interrupts any wait.

    Args:
        now: a monotonic clock, in seconds.

    Attributes:
        has_begun: set by the loop when training begins.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic):
        self.is_leaving = self.is_together = self.has_begun = False
        self._now = now
        self._left_at_s = 0.0
        self._was_gentle = False

    def install(self, may_stop_others: bool) -> None:
        """Install the handlers. Without `may_stop_others`, SIGUSR2 only makes this worker leave."""
        if threading.current_thread() is not threading.main_thread():
            # The user's code has the main thread, in which the handlers were installed before it began.
            return
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):
            # Signals that are ignored stay ignored: SIGHUP under nohup, SIGTERM and SIGUSR1 in a batch job.
            if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._leave)
        signal.signal(signal.SIGUSR2, self._stop if may_stop_others else self._leave_gently)

    def check_cancelled(self) -> None:
        """Do nothing: the handlers interrupt the main thread themselves."""

    def _leave(self, number: int, frame: Any) -> None:
        # A second signal's handler may run during any call, so no call lies between reading and setting the flag.
        now_s = self._now()
        if self.is_leaving:
            may_be_duplicate = self._was_gentle or number == signal.SIGHUP
            if may_be_duplicate and now_s - self._left_at_s < HANGUP_WINDOW_S:
                return
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self.is_leaving, self._left_at_s = True, now_s
        if not self.has_begun:
            raise KeyboardInterrupt

    def _leave_gently(self, number: int, frame: Any) -> None:
        # `join` forwards every signal as SIGUSR2, and the original may reach the worker a moment later.
        if not self.is_leaving:
            self._was_gentle = True
            self._leave(number, frame)

    def _stop(self, number: int, frame: Any) -> None:
        self.is_together = True


class ThreadSignals:
    """The signals of a process, for a worker that is one of its threads; see `Signals`.

    The main thread of the process installs the handlers, and ends a worker that has not begun.

    Attributes:
        is_cancelled: set by the main thread. The worker polls it, because an asynchronous exception could strike
            between `acquire` and `try`, and so leave a lock of the whole process held, such as that of `logging`.
    """

    def __init__(self, process: Signals):
        self._process = process
        self.has_begun = self.is_cancelled = False

    @property
    def is_leaving(self) -> bool:
        return self._process.is_leaving

    @property
    def is_together(self) -> bool:
        return self._process.is_together

    def install(self, may_stop_others: bool) -> None:
        pass

    def check_cancelled(self) -> None:
        """Raise CancelledError if the run has ended without this worker."""
        if self.is_cancelled:
            raise CancelledError
