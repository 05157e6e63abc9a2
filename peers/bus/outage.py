"""Logging of a server's outages: one line when an outage begins, and one when it ends.

A flapping connection causes many short outages. These are only counted, and the next line reports the count.
"""

import threading
import time
from collections.abc import Callable

# For QUIET_PERIOD_S after a logged recovery, a new outage is only counted, unless it lasts LONG_OUTAGE_S.
QUIET_PERIOD_S, LONG_OUTAGE_S = 10.0, 2.0


class Outage:
    """Tracks whether one kind of command is failing on one server. Thread-safe.

    Args:
        what: the server's name in the recovery message, such as "the Redis of worker 1".
        now: a monotonic clock, in seconds.
    """

    def __init__(self, what: str, log: Callable[[str], None], now: Callable[[], float] = time.monotonic):
        self._server_name = what
        self._log = log
        self._now = now
        self._lock = threading.Lock()
        self._since: float | None = None
        self._is_logged = False
        self._quiet_until = float("-inf")
        self._unlogged_outages = 0

    @property
    def is_on(self) -> bool:
        """Whether the latest command failed."""
        return self._since is not None

    def fails(self, line: str) -> None:
        """Record a failed command.

        Args:
            line: logged if this failure begins an outage.
        """
        with self._lock:
            now = self._now()
            if self._since is None:
                self._since = now
            if self._is_logged or (now < self._quiet_until and now - self._since < LONG_OUTAGE_S):
                return
            self._is_logged = True
            more = f" ({self._unlogged_outages} short outages before this one)" if self._unlogged_outages else ""
            self._unlogged_outages = 0
        self._log(line + more)

    def record_success(self) -> None:
        if self._since is None:
            return
        with self._lock:
            if self._since is None:
                return
            lasted_s = self._now() - self._since
            was_logged = self._is_logged
            self._since = None
            self._is_logged = False
            self._unlogged_outages += not was_logged
            if was_logged:
                self._quiet_until = self._now() + QUIET_PERIOD_S
        if was_logged:
            self._log(f"{self._server_name} answers again, after {lasted_s:.1f} s")
