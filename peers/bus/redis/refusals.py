"""Counts and logs the entries, leases and states that the bus rejects."""

import threading
from collections import Counter
from collections.abc import Callable


class RejectionCounter:
    """Counts rejections by reason. Thread-safe.

    Args:
        log: receives one line for each sender and reason.
    """

    def __init__(self, log: Callable[[str], None]):
        self._log = log
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()
        self._logged: set[tuple[int, str]] = set()

    def note(self, sender: int, reason: str, what: str, increment: int = 1) -> None:
        """Record the rejection of a value that claims to be from `sender`.

        Args:
            reason: the counter: `mac`, `replayed`, `malformed` for an invalid entry, or `oversized` for a round that is
                larger than any state.
            what: a description for the log, such as "entry 7 of its outbox".
            increment: the increment; 0 for a value that is polled repeatedly.
        """
        with self._lock:
            if increment:
                self._counts[reason] += increment
            is_new = (sender, reason) not in self._logged
            self._logged.add((sender, reason))
        if is_new:
            counted = f", and counted as {reason!r}" if increment else ""
            self._log(f"worker {sender}: {what} {_REASON_TEXTS[reason]}; refused (logged once{counted})")

    def counts(self) -> dict[str, int]:
        """Return the number of rejections so far, by reason."""
        with self._lock:
            return dict(self._counts)


_REASON_TEXTS = {
    "mac": "fails the MAC check: it was altered in transit, or written by someone without the run key",
    "replayed": "is a replay of an earlier one",
    "malformed": "has an invalid stream ID",
    "oversized": "is larger than any state of this run",
}
