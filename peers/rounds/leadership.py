"""Leader selection: the first live worker in a list leads until it is gone. No I/O.

There is no election. The first live worker in the list starts leading in term 1, and keeps leading even if a worker
earlier in the list returns. When the leader is gone, the first live worker leads in the next term. Every announcement
carries its leader's term. Two workers can lead at once if one was wrongly presumed dead. All workers then follow the
higher term or, on a tie, the worker earlier in the list. The other leader steps down as soon as it reads that
announcement.

A restarted worker does not count as live here until it has caught up.

Invariant: a worker changes its leader only if it finds the old one gone, or sees a higher-ranked claim.
"""

from collections.abc import Collection, Sequence


class Leadership:
    """The leader that this worker follows. Not thread-safe.

    Args:
        leaders: the workers that may lead, in order of priority.
        term: the initial term, such as the last term of an earlier incarnation.
    """

    def __init__(self, leaders: Sequence[int], term: int = 0):
        self.leaders = tuple(leaders)
        self.term = term
        # The leader in `term`; None until an announcement in that term arrives.
        self._holder: int | None = None

    def may_lead(self, worker: int) -> bool:
        return worker in self.leaders

    def leader(self, live: Collection[int]) -> int | None:
        """Return the presumed leader; None if no worker in the list is alive."""
        if self._holder in live:
            return self._holder
        return next((worker for worker in self.leaders if worker in live), None)

    def note(self, sender: int, term: int) -> bool:
        """Record an announcement by `sender` as leader, and return whether to follow it."""
        if not self.has_best_claim(sender, term):
            return False
        self.term = term
        self._holder = sender
        return True

    def has_best_claim(self, sender: int, term: int) -> bool:
        """Whether no worker has a better claim than `sender` with this term."""
        return sender in self.leaders and self._rank(sender, term) >= self._rank(self._holder, self.term)

    def claim(self, worker: int) -> int:
        """Make `worker` the leader, and return its term. `worker` must be the result of `leader`."""
        if self._holder != worker:
            self.term, self._holder = self.term + 1, worker
        return self.term

    def vacate(self, term: int) -> None:
        """Record that the leader of a term is gone, unless a later term has begun."""
        if term >= self.term:
            self.term, self._holder = term, None

    def raise_term(self, term: int) -> None:
        """Advance to this term if it is higher. Announcements of lower terms are then ignored."""
        self.term = max(self.term, term)

    def _rank(self, worker: int | None, term: int) -> tuple[int, int]:
        return term, -self.leaders.index(worker) if worker is not None else -len(self.leaders)
