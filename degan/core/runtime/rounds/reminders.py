"""Reminders, which end a round without a deadline even though a live member's answer is missing.

The answer may have been refused on arrival, or the member may be past a round that a new leader repeats. In both cases
the member waits for the next announcement while the leader waits for it. So a member that has waited for `bus.lease_s`
sends `decline`: no further answer comes from it in this round. The message follows the answer on the same stream, so it
never overtakes an answer that is still in transit. It is repeated, since it may be lost. A member that is past a round
declines it at once.
"""

import math
import time
from collections.abc import Callable

from peers.rounds.rounds import term_of
from peers.types import PeerMessage

DECLINE = "decline"


class Reminders:
    """Schedules the reminders during one wait for an announcement.

    Args:
        followed: the newest announcement that this worker has followed.
        first_s: the time until the first reminder; infinite to send none.
        send: as `peers.session.session.Session.send`.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        me: int,
        followed: PeerMessage | None,
        first_s: float,
        send: Callable[..., None],
        now: Callable[[], float] = time.monotonic,
    ):
        self._me, self._pause_s, self._send, self._now = me, first_s, send, now
        self._due_s = now() + first_s
        self._settled = followed

    def is_due(self, newest: PeerMessage) -> bool:
        """Whether to remind the sender of the newest announcement, which this worker is not going to answer."""
        if newest.kind != "round_start" or math.isinf(self._pause_s):
            return False
        if newest is self._settled and self._now() < self._due_s:
            return False
        cohort = newest.fields.get("cohort")
        return isinstance(cohort, list) and self._me in cohort

    def send(self, announcement: PeerMessage) -> None:
        self._send(announcement.sender, DECLINE, announcement.round, {"term": term_of(announcement)})
        self._settled = announcement
        self._due_s = self._now() + self._pause_s
