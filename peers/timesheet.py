"""Divides a training thread's wall time among what it does. No I/O; `peers.activity` has each thread's sheet.

Invariant: every moment is charged to exactly one entry, the innermost, so the entries add up to the wall time.
An entry that is not in `WORK` is a cause of waiting; `Roster.awaiting` adds those that name a peer.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator

WORK = TRAINING, EXCHANGE, EVALUATION, SAVING = "training", "exchange", "evaluation", "saving"
# Waiting for data in transit, this worker's own sending, the leader's next round, enough peers, and anything else.
LINK, UPLOAD, LEADER, QUORUM, OTHER = "link", "upload", "leader", "quorum", "other"
# The part of `TRAINING` that went into void rounds.
VOID = "void"


class Timesheet:
    """The seconds of one thread, by entry; `now` is a monotonic clock. Time outside of `doing` is `EVALUATION`."""

    def __init__(self, now: Callable[[], float]):
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self._now = now
        self._entry = EVALUATION
        self._since = now()

    @contextlib.contextmanager
    def doing(self, entry: str) -> Iterator[None]:
        outer = self._switch(entry)
        try:
            yield
        finally:
            self._switch(outer)

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Charge a wait to the cause that a caller has given with `doing`, or else to `OTHER`."""
        return self.doing(OTHER if self._entry in WORK else self._entry)

    @property
    def is_waiting(self) -> bool:
        return self._entry not in WORK

    def take(self) -> dict[str, float]:
        """Return the seconds since the last call, and begin again."""
        self._switch(self._entry)
        taken, self.seconds = self.seconds, defaultdict(float)
        return taken

    def _switch(self, entry: str) -> str:
        outer, now_s = self._entry, self._now()
        self.seconds[outer] += now_s - self._since
        self._entry, self._since = entry, now_s
        return outer
