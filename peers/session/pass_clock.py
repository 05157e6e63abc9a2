"""The length of each pass of a stream by the clock. No I/O.

Workers that drift apart use up the slack: the fastest ends at the staleness bound, and has no margin left for a death.
So a pass and its exchange last `time_s` on average, and a worker that is behind its peers takes shorter passes.

It takes about a lease to leave out a dead or hung peer, which is longer than the slack hides. A worker does not idle
meanwhile: its pass goes into overtime, and counts by its work as any other.
"""

import math
import time
from collections.abc import Callable, Iterable

from peers import activity
from peers.membership.roster import Roster
from peers.options import MAX_OVERTIME_PASSES

# A peer is silent if no round of it has arrived for so many passes.
SILENT_PASSES = 1.5


class PassClock:
    """One worker's schedule. All times are seconds on one monotonic clock."""

    def __init__(self, time_s: float):
        self._time_s = time_s
        # When the newest pass should end, without the time spent waiting for peers; and when its training has ended.
        self._due_s = math.inf
        self._ended_s = -math.inf

    def begin(self, step: int, now_s: float, waited_s: float, peers: Iterable[tuple[int, float]]) -> float:
        """How long to train in the pass `step`; 0 means one local step.

        Args:
            waited_s: the total time that this worker has waited for peers, which it does not make up for.
            peers: the newest pass of each peer that has arrived, and when it arrived.
        """
        busy_s = now_s - waited_s
        # A long pause is made up for only as far as the peers show that they have not paused too.
        self._due_s = min(max(self._due_s, busy_s - self._time_s), busy_s) + self._time_s
        length_s = max(self._due_s - busy_s, self._time_s / 2)

        for newest, arrived_s in peers:
            if newest >= step:
                return 0.0
            if newest == step - 1:
                length_s = min(length_s, self._time_s - (self._ended_s - arrived_s))
        return max(0.0, length_s)

    def overtime(self, roster: Roster, is_held_up: Callable[[], bool], lease_s: float) -> Callable[[], bool]:
        """For one pass: a function that says, once the time is over, whether to take another step.

        Args:
            is_held_up: whether the next round would wait for a peer.
        """
        # A script calls the function from another thread.
        own = activity.current()
        began_s = math.inf
        # Beyond this, the pass's own steps have used up the overtime. With such steps, every peer seems silent.
        latest_begin_s = time.monotonic() + (1 + MAX_OVERTIME_PASSES) * self._time_s

        def continues() -> bool:
            nonlocal began_s
            now_s = time.monotonic()
            if min(began_s, now_s) > latest_begin_s:
                return False
            is_silent = any(now_s - at_s > SILENT_PASSES * self._time_s for _, at_s in roster.clocks())
            if not (is_silent or began_s <= now_s) or not is_held_up() or roster.has_failed:
                return False
            began_s = min(began_s, now_s)
            # A hung peer gives up only if somebody waits for it.
            own.note_waiting(now_s - began_s)
            return now_s - began_s < min(MAX_OVERTIME_PASSES * self._time_s, 2 * lease_s)

        return continues

    def end(self, now_s: float) -> None:
        self._ended_s = now_s
