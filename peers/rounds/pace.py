"""Decides what a worker reports about its download of a state, so that the leader can wait for it. No I/O."""

import math
import time
from collections.abc import Callable

from peers.types import MIN_TRANSFER_BYTES

# The reports. After a slow download, more transfers are likely: another state, or an answer.
READING, ENDED_SLOWLY, ENDED = "reading", "ended slowly", "ended"
# A download is slow if it ends this long after its first bytes.
SLOW_S = 0.25
# The longest time for which a read waits for its first bytes.
MAX_BLOCK_S = 1.0


class ReadPace:
    """Follows one worker's downloads, one at a time. Fast ones are not reported.

    Args:
        report: called with the round of the state and one of the reports.
        interval_s: the least time between two `READING` of one download.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self, report: Callable[[int, str], None], interval_s: float, now: Callable[[], float] = time.monotonic
    ):
        self._report, self._interval_s, self._now = report, interval_s, now
        self._round = 0
        self._was_slow = False
        self._read_s = 0.0
        self._first_bytes_s = math.inf
        self._reported_s = -math.inf

    def begin(self, round: int, may_be_slow: bool) -> None:
        """Begin a download. If it may be slow, report it at once: its first bytes may come after its state is gone."""
        self._round = round
        self._read_s = self._now()
        self._first_bytes_s = math.inf
        self._reported_s = -math.inf
        if may_be_slow or self._was_slow:
            self._report_reading()

    def note(self, read_bytes: int) -> None:
        began_s, self._read_s = self._read_s, self._now()
        if read_bytes >= MIN_TRANSFER_BYTES:
            self._first_bytes_s = min(self._first_bytes_s, self._read_s, began_s + MAX_BLOCK_S)
            if self._is_slow and self._read_s >= self._reported_s + self._interval_s:
                self._report_reading()

    def end(self, is_lost: bool) -> None:
        """End the download; `is_lost` if its state was gone too soon, which counts as slow."""
        self._was_slow = self._is_slow or is_lost
        if self._reported_s > -math.inf:
            self._report(self._round, ENDED_SLOWLY if self._was_slow else ENDED)

    @property
    def _is_slow(self) -> bool:
        return self._read_s - self._first_bytes_s >= SLOW_S

    def _report_reading(self) -> None:
        self._reported_s = self._now()
        self._report(self._round, READING)
