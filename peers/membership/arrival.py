"""What its history means for a worker in the rendezvous; see `peers.membership.sides`. No I/O."""

import hashlib
import math
import time
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from peers.errors import DisagreementError
from peers.membership.sides import YOUNG_S, Arbiter, History, are_foreign, foreign_error
from peers.membership.state import Membership
from peers.types import Lease, Side


class Arrival:
    """Chooses the side of one incarnation. It decides nothing unless the workers keep a history.

    Attributes:
        silent: the peers whose node has not answered the latest poll.
        broken_link: why this worker cannot join yet; else empty.
        replays_until: until when it may take the place of its predecessor, on the monotonic clock.
    """

    def __init__(self, worker: int, incarnation: str, history: History | None, may_replay: bool):
        self._worker, self._incarnation, self._history = worker, incarnation, history
        self.silent: set[int] = set()
        self.broken_link = ""
        self.replays_until = math.inf if may_replay else -math.inf
        self._chosen: Side | None = None
        # The sides at the latest poll, this worker's included; empty without a history.
        self._sides: dict[int, Side] = {}
        self._ruined: set[int] = set()
        self._before: tuple[str, float, float] | None = None

    def side(self) -> Side | None:
        """What this worker's lease shows."""
        if (history := self._history) is None or self._chosen is not None:
            return self._chosen
        is_young, may_replay = time.monotonic() < history.young_until, time.monotonic() < self.replays_until
        members = {self._worker: self._incarnation}
        return Side(members, history.identity, history.work, is_young=is_young, may_replay=may_replay)

    def note(self, leases: Mapping[int, Lease]) -> None:
        """Take the leases of the peers with the same experiment. Raises DisagreementError: one shows no side."""
        if (own := self.side()) is not None:
            self._sides = {peer: _side_of(lease) for peer, lease in leases.items()} | {self._worker: own}
        self._ruined = {peer for peer, lease in leases.items() if lease.is_ruined}
        if self._history is not None and self._history.health.is_ruined:
            self._ruined.add(self._worker)
        self.broken_link = ""

    def strongest(self, workers: Collection[int]) -> int | None:
        """The one with the most work, of those whose weights are sound if there are any."""
        sides, workers = self._sides, set(workers) - self._ruined or workers
        return max(sides.keys() & workers, key=lambda one: (sides[one].work + sides[one].lead, -one), default=None)

    def outranks(self, peer: int) -> bool:
        """Whether a training peer should take this worker's model. Raises DisagreementError: neither may be lost."""
        ours, theirs = self._sides[self._worker], self._sides[peer]
        has_more = self._history is not None and self._history.trusts_work and ours.work > theirs.work + theirs.lead
        has_more &= self._worker not in self._ruined
        if are_foreign(ours, theirs) and not ours.is_young and not (has_more and theirs.is_young):
            raise foreign_error(self._worker, ours, peer, theirs)
        return has_more

    def foreign(self, peers: Collection[int], needs_all: bool) -> DisagreementError | None:
        """The error with which this worker stops, if a waiting peer has a checkpoint of another history."""
        me = self._worker
        old = {one: side for one, side in self._sides.items() if one in (me, *peers) and not side.is_young}
        for peer, side in old.items():
            if me in old and are_foreign(old[me], side) and (needs_all or peer == self.strongest(old)):
                return foreign_error(me, old[me], peer, side)
        return None

    def without_weaker(self, held: dict[int, list[int]], slack: int = 0) -> dict[int, list[int]]:
        """The workers' checkpoint steps, without ruined or foreign ones, and those with more steps but less work."""
        if (top := self.strongest(held)) is None:
            return held
        # A worker that is ahead has counted rounds that its peers may never have taken.
        certain_work = self._sides[top].work * (1 - slack / max(1, *held[top]))
        return {
            worker: steps
            for worker, steps in held.items()
            if not are_foreign(self._sides[worker], self._sides[top])
            and (worker not in self._ruined or top in self._ruined)
            and not (max(steps) > max(held[top]) and 0 < self._sides[worker].work < certain_work)
        }

    def begin(self, peers: Mapping[int, str], step: int) -> None:
        """Start together with these incarnations."""
        if (top := self.strongest([self._worker, *peers])) is not None:
            sides = (side for one, side in self._sides.items() if one in (self._worker, *peers))
            origin = max(side.origin for side in sides if side.members.get(self._worker) == self._incarnation)
            self._enter(peers, step, self._sides[top] if step else None, origin)

    def replay(self, peers: Mapping[int, str], step: int) -> None:
        if self._sides:
            theirs = self._sides[min(peers, default=self._worker)]
            self._enter(peers, step, replace(theirs, work=self._sides[self._worker].work), theirs.origin)

    def join(self, peer: int) -> Mapping[int, str] | None:
        """Join the side of a peer, and return its members; None until they and this worker all hear each other."""
        assert self._history is not None, "only then is there a strongest peer"
        me, side = self._worker, self._sides[peer]
        for member in sorted(side.members.keys() - {me}, reverse=True):
            if member in self.silent:
                self.broken_link = f"worker {me} cannot reach the Redis of worker {member}"
            elif member in self._sides and me in self._sides[member].silent:
                self.broken_link = f"worker {member} cannot reach the Redis of worker {me}"
        self._history.is_left_out = bool(self.broken_link)
        if self.broken_link:
            return None
        self._enter(side.members, side.step, side, side.origin)
        return side.members

    def _enter(self, members: Mapping[int, str], step: int, source: Side | None, origin: str) -> None:
        """Adopt the history of `source` as of a step, or with None begin a new one."""
        history = self._history
        assert history is not None, "only then are there sides"
        self._before = history.identity, history.work, history.young_until
        members = {**members, self._worker: self._incarnation}
        # An incarnation is random, and all who start together know the same ones.
        origin = origin or hashlib.sha256(repr(sorted(members.items())).encode()).hexdigest()[:12]
        source = source or Side({}, origin, is_young=True)
        if history.is_branch and not source.history:
            source = replace(source, history=origin, is_young=True)
        if not source.is_young or source.history != history.identity:
            history.young_until = time.monotonic() + (YOUNG_S if source.is_young else 0.0)
        history.identity, history.work = source.history, source.work
        self._chosen = Side(
            members, source.history, source.work, step, source.pace, is_young=source.is_young, origin=origin
        )

    def undo(self) -> None:
        """The join has failed, so this worker still has its own model."""
        if self._history is not None and self._before is not None:
            self._history.identity, self._history.work, self._history.young_until = self._before

    def arbiter(self, table: Membership, slack: int, lease_s: float) -> Arbiter | None:
        """Who decides from the start on."""
        if self._history is not None and self._chosen is not None:
            return Arbiter(self._worker, table, self._history, self._chosen, slack, lease_s, time.monotonic)
        return None


def _side_of(lease: Lease) -> Side:
    if lease.side is None:
        raise DisagreementError(f"worker {lease.worker} has another version of degan; install the same on every host")
    return lease.side
