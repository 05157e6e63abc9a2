"""Decides when to print a line about long work: at once when its state changes, and otherwise ever more rarely.

A state is what the user would act on, such as a site's answer. A step, a percentage or a clock is not part of it.
"""

import time
from collections.abc import Callable

FIRST_INTERVAL_S = 10.0
MAX_INTERVAL_S = 600.0


class Pacer:
    """Paces the lines about one piece of work. While its state stays the same, the interval doubles with each line.

    The state is None at first, so a caller that passes no state gets its first line after `first_s`.

    Args:
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        now: Callable[[], float] = time.monotonic,
        first_s: float = FIRST_INTERVAL_S,
        max_s: float = MAX_INTERVAL_S,
    ):
        self._now = now
        self._first_s = first_s
        self._max_s = max_s
        self._state: object = None
        self._interval_s = first_s
        self._printed_s = now()

    def is_due(self, state: object = None) -> bool:
        """Whether to print a line now; if so, the next interval begins."""
        now_s = self._now()
        if state != self._state:
            self._interval_s = self._first_s
        elif now_s - self._printed_s >= self._interval_s:
            self._interval_s = min(2 * self._interval_s, self._max_s)
        else:
            return False
        self._state = state
        self._printed_s = now_s
        return True
