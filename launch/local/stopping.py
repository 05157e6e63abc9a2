"""How long a launcher waits for workers that stop, and what it shows meanwhile."""

import time
from collections.abc import Callable, Collection, Mapping

from degan.storage.runs.events import ActivityTracker
from degan.utils.logs import Log

LINE_S = 5.0
MAX_LISTED_WORKERS = 4


class StopWatch:
    """A deadline that counts the time in which no worker makes progress.

    Args:
        activities: those whose records are progress; see `degan.core.job.saving.Saver.status`.
    """

    def __init__(
        self, activities: Collection[str], timeout_s: float, log: Log, now: Callable[[], float] = time.monotonic
    ):
        self._activities = activities
        self._timeout_s = timeout_s
        self._log = log
        self._now = now
        self._progressed_s = self._shown_s = now()
        self._counts: dict[int, int] = {}
        self._shown = ""

    def is_overdue(self, running: Mapping[int, ActivityTracker]) -> bool:
        """Poll, with the updated trackers of the workers that have not ended."""
        now_s = self._now()
        for number, tracker in running.items():
            count = sum(tracker.counts[name] for name in self._activities)
            if self._counts.get(number, count) != count:
                self._progressed_s = now_s
            self._counts[number] = count

        doing = [f"w{number} {one.part}" for number, one in running.items() if one.name in self._activities]
        line = "; ".join(doing[:MAX_LISTED_WORKERS])
        if line not in ("", self._shown) and now_s - self._shown_s >= LINE_S:
            self._log.log(f"waiting for the workers to stop: {line}")
            self._shown, self._shown_s = line, now_s
        return now_s - self._progressed_s >= self._timeout_s
