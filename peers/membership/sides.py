"""Who yields when workers have trained apart, or cannot all hear each other. No I/O.

A history is a run from its first start; it has a random identity, and counts the work in its model. A side is a set of
workers that train together. Each lease shows its worker's `peers.types.Side`, and each worker decides for itself:

    a member has continued without this worker     that member is lost
    another side of this history has more work     yield: end this incarnation, and join that side
    a side of another history has more work        yield if this one has only just begun; else stop
    the members still hear a peer that is lost     yield if this worker has lost more of them than that peer has

Ruined weights enter no contest: their worker yields to any sound one (`peers.membership.lifecycle`).

A worker compares its current work with a lease, which is older, so two close sides would each see themselves ahead.
Both therefore show a bid, their work when they met, and the bids decide. A bid includes the next few rounds, so that
the larger side wins a close contest.
"""

import contextlib
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from peers.errors import DisagreementError, LeaseExpiredError, OutrankedError
from peers.membership.state import SILENT, TAKING_PART, Event, Membership, State
from peers.types import Lease, Side
from peers.vectors.divergence import Growth, Health

# For so long, a history that began without a checkpoint may be given up for another.
YOUNG_S = 120.0
# The rounds beyond the slack that a bid includes.
LEAD_ROUNDS = 3
# Members notice a death at different times: a socket's timeout, a poll and two renewals apart.
SETTLE_S, SETTLE_BEATS = 5.0, 2
# A worker yields after so many times that, also if the peer that it has lost should have.
MAX_SETTLES = 4
# How many incarnations a history remembers.
MAX_INCARNATIONS = 1024


@dataclass
class History:
    """What a worker knows of its model. It outlives the incarnations.

    Attributes:
        identity: empty before the first start, and after a checkpoint without one.
        work: the sum over all rounds and workers: of their steps in a stream, else of 1.
        young_until: on the monotonic clock.
        is_left_out: whether the worker's latest attempt to join has failed for a broken link.
        trusts_work: False with robust aggregation, where a compromised worker could claim any work.
        failed_helpers: the incarnations that have sent it an unusable state. It prefers others.
        is_interim: whether its checkpoint lacks the parts in flight, as one that was saved during a step does.
        needs_equal_start: whether models that differ at the start would differ for good.
        takes_newest: whether the run resumes from its newest checkpoint, instead of from one that all workers have.
        has_result: whether its checkpoint is the run's final model, which peers fetch instead of joining.
        is_branch: whether its checkpoint begins a new history, which gets its identity at the start.
        not_new: if not empty, the worker has no checkpoint but knows that the run has begun, so nobody may start it
            again; the text says why.
        incarnations: those of this history that the worker has been or met, oldest first. They identify a history
            also where workers agree on no identity, as on a graph.
    """

    identity: str = ""
    work: float = 0.0
    young_until: float = -math.inf
    is_left_out: bool = False
    trusts_work: bool = True
    growth: Growth = field(default_factory=Growth)
    failed_helpers: set[str] = field(default_factory=set)
    is_interim: bool = False
    needs_equal_start: bool = False
    takes_newest: bool = False
    has_result: bool = False
    is_branch: bool = False
    not_new: str = ""
    incarnations: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """Two workers are of one history if they have one of these in common."""
        return (self.identity, *self.incarnations) if self.identity else self.incarnations

    def note_met(self, incarnations: Iterable[str]) -> None:
        self.incarnations = tuple(dict.fromkeys([*self.incarnations, *incarnations]))[-MAX_INCARNATIONS:]

    @property
    def health(self) -> Health:
        return self.growth.health

    def at_end(self, side: Side | None) -> Side | None:
        """The side for `digests.compare`. If no claim of work is trusted, the number of holders decides."""
        return side if side is None or self.trusts_work else replace(side, lead=math.inf)

    def state(self) -> dict[str, Any]:
        return {"identity": self.identity, "work": self.work}

    def load_state(self, state: Any) -> None:
        """A checkpoint without a valid state has no identity, and so fits any history."""
        self.identity, self.work = "", 0.0
        with contextlib.suppress(KeyError, TypeError, ValueError):
            self.identity, self.work = str(state["identity"]), float(state["work"])


def are_foreign(one: Side, other: Side) -> bool:
    return bool(one.history and other.history) and one.history != other.history


def foreign_error(worker: int, ours: Side, peer: int, theirs: Side) -> DisagreementError:
    return DisagreementError(
        f"two runs have the same name: worker {worker} has the history {ours.history} (work {ours.work:.0f}), and "
        f"worker {peer} has {theirs.history} (work {theirs.work:.0f}); rename one run, or move this worker's "
        "checkpoints away to join the other"
    )


def is_smaller(ours: Collection[int], theirs: Collection[int]) -> bool:
    """Decides under robust aggregation, which trusts no claim of work. In a tie, the lower numbers stay."""
    return (-len(theirs), sorted(theirs)) < (-len(ours), sorted(ours))


class Arbiter:
    """One incarnation's decisions. Hold the roster's lock.

    Args:
        start: the side that this worker begins with or joins.
        now: a monotonic clock, in seconds.

    Attributes:
        silent: the peers whose node does not answer.
    """

    def __init__(
        self,
        worker: int,
        table: Membership,
        history: History,
        start: Side,
        slack: int,
        lease_s: float,
        now: Callable[[], float],
    ):
        self.history = history
        self.silent: set[int] = set()
        self._worker, self._incarnation, self._table = worker, start.members[worker], table
        self._lead_rounds, self._lease_s, self._now = slack + LEAD_ROUNDS, lease_s, now
        # Until the first round, the table may lack members.
        self._expected = start.members
        self._origin = start.origin
        self._step, self._pace = start.step, start.pace
        self._bid, self._bid_until = 0.0, -math.inf
        self._shown: object = None
        # By peer: its latest lease, if its node has one.
        self._leases: dict[int, Lease] = {}
        # By member and lost peer: since when the member has kept that peer, and in how many renewals.
        self._kept: dict[int, dict[int, tuple[float, int]]] = {}

    def side(self) -> Side:
        """What this worker's lease shows."""
        history, now_s = self.history, self._now()
        return Side(
            members=self._members(),
            history=history.identity,
            work=history.work,
            step=self._step,
            pace=self._pace,
            lead=self._lead_rounds * self._round_work(),
            bid=self._bid if now_s < self._bid_until else None,
            is_young=now_s < history.young_until,
            lost=self._table.having(State.LOST),
            silent=tuple(sorted(self.silent)),
            origin=self._origin,
        )

    def has_news(self) -> bool:
        """Whether the side has changed since the last call, in more than its work."""
        before, self._shown = self._shown, (self._table.moves, frozenset(self.silent), self._bid_until)
        return before != self._shown

    def highest_term(self) -> int:
        """That of the leaders whom the members follow."""
        members = self._table.having(*TAKING_PART).items()
        return max((one.term for peer, one in self._leases.items() if (peer, one.incarnation) in members), default=0)

    def _members(self) -> dict[int, str]:
        unknown = {peer: one for peer, one in self._expected.items() if self._table.state(peer, one) is State.UNKNOWN}
        return unknown | self._table.having(*TAKING_PART) | {self._worker: self._incarnation}

    def _round_work(self) -> float:
        work = self._pace
        for number, peer in self._table.peers.items():
            if (peer.takes_part and peer.since <= self._step) or (peer.last or 0) > self._step:
                side = self._leases[number].side if number in self._leases else None
                work += self._pace if side is None else side.pace
        return work

    def note_round(self, step: int, work: float) -> None:
        """Record a round with so much work of this worker. Whoever is unreachable has missed it."""
        for peer, incarnation in self._table.having(*SILENT).items():
            self._table.apply(peer, incarnation, Event.IS_GIVEN_UP)
        rounds, self._step, self._pace = max(0, step - self._step), step - 1, work
        self.history.work += rounds * self._round_work()
        self._step, self._expected = step, {}

    def exclude(self, peer: int, incarnation: str) -> None:
        """Record that an all-reduce was decided without a peer. Its goodbye may still be on its way."""
        self._table.expect_goodbye(peer, incarnation, self._now() + self._lease_s / 2)

    def is_excluded(self, lease: Lease) -> bool:
        """Whether a peer trains on, although it has lost this worker, or a round was decided without it."""
        peer = self._table.peers.get(lease.worker)
        if lease.is_training and peer and peer.incarnation == lease.incarnation and peer.goodbye_due_s is not None:
            return self._now() >= peer.goodbye_due_s
        if (side := lease.side) is None:
            return False
        # It may have joined others just when this worker chose to start with it.
        return side.origin not in ("", self._origin) or side.lost.get(self._worker) == self._incarnation

    def is_apart(self, lease: Lease) -> bool:
        """Whether a lease is of an incarnation that neither belongs to this side nor is joining it."""
        state = self._table.state(lease.worker, lease.incarnation)
        if state is State.UNKNOWN and lease.side is not None:
            return self._is_other(lease.side)
        return state is State.LOST

    def _is_other(self, side: Side) -> bool:
        return side.origin != self._origin or side.members.items().isdisjoint(self._members().items())

    def judge(self, peer: int, lease: Lease | None) -> None:
        """Act on a poll of a peer's lease.

        Raises:
            LeaseExpiredError: this worker must join again.
            DisagreementError: it must stop.
        """
        before = self._leases.pop(peer, None)
        if lease is None or (theirs := lease.side) is None:
            return
        self._leases[peer] = lease
        # Only a renewal shows that the worker lives.
        if before is None or before.beat == lease.beat or not lease.is_training:
            return
        if self._table.state(peer, lease.incarnation) in TAKING_PART:
            self._follow(peer, theirs)
            self._check_hearing(peer, theirs)
        elif self.is_apart(lease) and self._is_other(theirs) and not (lease.is_ruined or self.history.health.is_ruined):
            self._contest(peer, theirs)

    def _follow(self, peer: int, theirs: Side) -> None:
        """All members take the first one's count, so that their estimates do not drift apart."""
        if peer < self._worker and peer == min(self._members()):
            self.history.identity = theirs.history
            self.history.work = max(0.0, theirs.work + (self._step - theirs.step) * self._round_work())

    def _contest(self, peer: int, theirs: Side) -> None:
        ours = self.side()
        if self._worker in theirs.silent and len(ours.members) > 1:
            # It could not join them, and is of use here.
            return
        if ours.bid is None:
            self._bid, self._bid_until = ours.work + ours.lead, self._now() + 2 * self._lease_s
        if not self.history.trusts_work:
            apart = [one.worker for one in self._leases.values() if one.worker in theirs.members and self.is_apart(one)]
            is_weaker = is_smaller(ours.members, apart)
        elif ours.bid is not None and theirs.bid is not None:
            is_weaker = (ours.bid, -min(ours.members)) < (theirs.bid, -min(theirs.members))
        else:
            is_weaker = ours.work + ours.lead < theirs.work

        if is_weaker and are_foreign(ours, theirs):
            if not ours.is_young:
                raise foreign_error(self._worker, ours, peer, theirs)
            self.history.young_until = self._now() + YOUNG_S
        if is_weaker:
            raise OutrankedError(
                f"worker {peer} has continued without this one, which gives up a model with the work {ours.work:.0f} "
                f"for one with {theirs.work:.0f}",
                self._step,
            )

    def _check_hearing(self, member: int, theirs: Side) -> None:
        before, now_s = self._kept.get(member, {}), self._now()
        kept = self._kept[member] = {}
        missed = self._table.lost
        if self.silent and max(theirs.step, self._leases[member].step - 1) > self._step:
            # A follower that cannot hear its leader takes no round, in which it would lose it.
            missed = missed | self._table.having(*SILENT).items()
        for peer, incarnation in sorted(theirs.members.items() & missed):
            may_live = peer in self.silent or (peer in self._leases and self._leases[peer].incarnation == incarnation)
            if may_live and peer not in theirs.silent:
                since_s, beats = before.get(peer, (now_s, -1))
                kept[peer] = since_s, beats + 1

        for peer, (since_s, beats) in kept.items():
            is_worse = (len(kept), self._worker) > (1 + self._count_without(peer, theirs.members), peer)
            settles = 1 if is_worse else MAX_SETTLES
            if now_s - since_s >= settles * SETTLE_S and beats >= settles * SETTLE_BEATS:
                raise LeaseExpiredError(
                    f"this worker and worker {peer} have lost each other, but worker {member} trains with both"
                )

    def _count_without(self, peer: int, incarnations: Mapping[int, str]) -> int:
        """How many other members have lost a peer."""
        sides = (self._leases[one].side for one in self._table.having(*TAKING_PART) if one in self._leases)
        return sum(side is not None and side.lost.get(peer) == incarnations[peer] for side in sides)
