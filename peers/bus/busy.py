"""A timer for work that several threads may do at once."""

import threading
import time
from collections.abc import Callable

# An interval counts as long from this duration on.
LONG_S = 0.25


_thread = threading.local()


def busy_since() -> float:
    """When the calling thread first entered a `BusyTimer` after its last call; the present if it has not."""
    return float(vars(_thread).pop("entered_at", time.monotonic()))


class BusyTimer:
    """A context manager that accumulates the time during which at least one thread is inside it.

    Args:
        now: a monotonic clock, in seconds.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic):
        self._now = now
        self._lock = threading.Lock()
        self._active = 0
        self._since = self._total_s = self._long_s = 0.0

    def __enter__(self) -> None:
        vars(_thread).setdefault("entered_at", time.monotonic())
        with self._lock:
            if not self._active:
                self._since = self._now()
            self._active += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._active -= 1
            if not self._active:
                took_s = self._now() - self._since
                self._total_s += took_s
                self._long_s += max(0.0, took_s - LONG_S)

    @property
    def total_s(self) -> float:
        """The accumulated seconds, including the current interval."""
        with self._lock:
            return self._total_s + (self._now() - self._since if self._active else 0.0)

    @property
    def long_s(self) -> float:
        """Like `total_s`, but only the time beyond `LONG_S` in each interval, so that short ones never add up."""
        with self._lock:
            return self._long_s + (max(0.0, self._now() - self._since - LONG_S) if self._active else 0.0)
