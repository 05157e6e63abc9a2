"""What a training thread is doing: whether it makes progress or waits for peers, and its pace. No I/O.

The thread notes both wherever they happen, so the record belongs to the thread, and outlives its incarnations.
`peers.membership.hangs` acts on it.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from peers.timesheet import Timesheet

# Without a fixed limit, a thread hangs after so many times its longest stretch without progress, but no sooner than
# `MIN_PACED_S`. Until it has finished a pass, the stretches say little, and the floor is `FIRST_PASS_S`.
PACE_FACTOR, MIN_PACED_S, FIRST_PASS_S = 10, 120.0, 600.0
# In a stream by the clock a wrong verdict costs little, as nobody waits for the rejoin. Its floor is the time that a
# death may take too.
CLOCK_PACE_FACTOR = 4
# A waiting thread notes it at least every second.
FRESH_S = 2.0


class Activity:
    """The record of one thread. Other threads may read it.

    Args:
        now: a monotonic clock, in seconds.

    Attributes:
        fixed_s: the limit that the user has set; None to follow the pace.
        grace_s: how long it takes to leave out a peer that hangs; None while no hang is watched for.
        has_pace: whether the thread has finished a pass.
        on_hang: called, from another thread, with whether this one counts as hung.
        on_too_slow: see `warn_too_slow`.
        on_safe_point: called on this thread; see `safe_point`.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic):
        self._now = now
        self.fixed_s: float | None = None
        self.grace_s: float | None = None
        self.has_pace = False
        self.on_hang: Callable[[bool], None] = lambda is_hung: None
        self.on_too_slow: Callable[[str], None] | None = None
        self.on_safe_point: Callable[[], None] = lambda: None
        self.timesheet = Timesheet(now)
        self._longest_s = 0.0
        self._floor_s = MIN_PACED_S
        self._margin_s: float | None = None
        self._alive_at = self._waited_at = now()
        self._blocked_at = -math.inf

    def begin(self, fixed_s: float | None, grace_s: float, margin_s: float | None = None, lease_s: float = 0.0) -> None:
        """Begin an incarnation. The time before it is no part of the pace. See `peers.options.Options` for the rest."""
        self._margin_s = margin_s
        if margin_s is not None and not self.has_pace:
            self._longest_s = 0.0
        self._floor_s = MIN_PACED_S if margin_s is None else max(margin_s, lease_s, FRESH_S)
        self.fixed_s, self.grace_s = fixed_s, grace_s
        self._alive_at = self._waited_at = self._now()

    def warn_too_slow(self, line: str, log: Callable[[str], None]) -> None:
        """Report, from any thread, that a worker is left out for its slowness: to `on_too_slow`, or else to the log."""
        (self.on_too_slow or log)(line)

    def note_progress(self) -> None:
        """Record that the work has visibly advanced."""
        now_s = self._now()
        # A first step that compiles would hide later hangs.
        if self.has_pace or self._margin_s is None:
            self._longest_s = max(self._longest_s, now_s - self._alive_at)
        self._alive_at = now_s

    def note_waiting(self, waited_s: float = 0.0) -> None:
        """Record that the thread has been waiting for peers for so long; infinite if they have missed a deadline."""
        # The time in this wait is no stretch of work.
        self._alive_at = min(self._now(), self._alive_at + waited_s)
        self.note_progress()
        self._waited_at = self._alive_at
        # The peer has been silent during the margin too.
        if waited_s + (self._margin_s or 0.0) >= self.limit_s:
            self._blocked_at = self._alive_at

    @property
    def limit_s(self) -> float:
        """How long this thread may make no progress, and how long it waits for a peer before it counts as blocked."""
        if self.fixed_s is not None:
            return max(self.fixed_s, FRESH_S)
        factor = PACE_FACTOR if self._margin_s is None else CLOCK_PACE_FACTOR
        return max(factor * self._longest_s, self._floor_s if self.has_pace else FIRST_PASS_S)

    @property
    def idle_s(self) -> float:
        """The time since the thread has made progress or waited."""
        return self._now() - self._alive_at

    @property
    def busy_s(self) -> float:
        """The time since the thread has waited."""
        return self._now() - self._waited_at

    @property
    def is_blocked(self) -> bool:
        """Whether the thread has waited for longer than its own pace explains."""
        return self._now() - self._blocked_at < FRESH_S

    def backstop_s(self, stall_timeout_s: float) -> float:
        """How long a wait may last before it fails: until after a peer that hangs has been left out."""
        return stall_timeout_s if self.grace_s is None else max(stall_timeout_s, self.limit_s) + self.grace_s


class _Thread(threading.local):
    def __init__(self) -> None:
        self.activity = Activity()


_thread = _Thread()


def current() -> Activity:
    """The record of the calling thread."""
    return _thread.activity


def safe_point() -> None:
    """Let the calling thread's owner save its state. Every long wait calls this about once a second."""
    _thread.activity.on_safe_point()


def doing(entry: str) -> contextlib.AbstractContextManager[None]:
    """Charge the time in this context to an entry of the calling thread's timesheet."""
    return _thread.activity.timesheet.doing(entry)


@contextlib.contextmanager
def using(activity: Activity) -> Iterator[None]:
    """Make `activity` the calling thread's record, for an object that several threads may call in turn."""
    before, _thread.activity = _thread.activity, activity
    try:
        yield
    finally:
        _thread.activity = before
