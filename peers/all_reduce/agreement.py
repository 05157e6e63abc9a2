"""Who contributes to an operation, and when it is decided. No I/O.

Each worker publishes its vote whenever it changes, and reads the latest vote of every other:

    1. vote for a ballot (an attempt, and a view: the contributors)    and move the chunks meanwhile
    2. with all those votes and the whole result, vote again           when all of the view do, it is decided
    3. publish the decision                                            a worker that has missed a vote adopts it

A worker that is lost leaves the view, and views are intersected, so the survivors reach the same ballot and start
again at 1. They keep the results that they hold, because one of them may have decided already.

Invariants: in one operation a view only shrinks and the attempt only grows. A ballot is decided only if all of its view
hold its result. Two workers that decide differently are not in each other's decided views: they are on two sides of a
partition, and one joins the other when they meet: see `peers.membership.sides`.

Sources: Birman and Joseph, "Exploiting Virtual Synchrony in Distributed Systems", SOSP 1987 (views that change between
deliveries); the second vote is the prepare phase of a commit protocol whose coordinator is everybody.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, NamedTuple

import msgspec

from peers.types import MAX_WEIGHT, MAX_WORKERS, Count, Short
from peers.vectors.divergence import Measure

View = Annotated[tuple[Count, ...], msgspec.Meta(min_length=1, max_length=MAX_WORKERS)]


class Operation(NamedTuple):
    """Names one all-reduce. A round usually has one, with turn 0."""

    round: Count
    turn: Count = 0


class Ballot(NamedTuple):
    """One try at an operation: the workers that contribute, in ascending order."""

    attempt: Count
    view: View


class Decision(NamedTuple):
    operation: Operation
    ballot: Ballot


class Vote(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A worker's state in one operation. Only `has_result` and `decided` change within a ballot.

    Attributes:
        weight: the weight of its contribution; 0 if it has none.
        is_finite: False if it has no contribution because its values are not finite.
        check: a checksum of what the contribution refers to, which the caller compares.
        note: small numbers for the caller, such as BatchNorm counters.
        joiners: the workers and incarnations that have asked it for its state.
        share: its share of the chunks, relative to the others'; the same in all votes of an incarnation.
        decided: its latest decision, of this operation or of an earlier one.
        measure: of its contribution. A suspect worker waits for all votes, and sends no contribution if they show that
            it has diverged.
    """

    operation: Operation
    ballot: Ballot
    weight: Annotated[float, msgspec.Meta(ge=0, le=MAX_WEIGHT)] = 1.0
    check: Count = 0
    note: tuple[Count, ...] = ()
    joiners: tuple[tuple[Count, Short], ...] = ()
    is_finite: bool = True
    share: Annotated[float, msgspec.Meta(ge=0, le=MAX_WEIGHT)] = 1.0
    has_result: bool = False
    decided: Decision | None = None
    measure: Measure | None = None

    def has_decided(self, operation: Operation) -> bool:
        return self.decided is not None and self.decided.operation == operation


class Agreement:
    """One worker's side of one operation.

    Attributes:
        ballot: the ballot that this worker votes for.
        decision: the decided ballot; None until then.
    """

    def __init__(self, worker: int, operation: Operation, view: Iterable[int]):
        self._worker = worker
        self.operation = operation
        self.ballot = Ballot(0, tuple(sorted({worker, *view})))
        self.decision: Ballot | None = None
        self._held: set[Ballot] = set()

    def hold(self) -> None:
        """Record that this worker has the result of its ballot."""
        self._held.add(self.ballot)

    def retry(self) -> None:
        """Make all workers write their chunks again, because a node has lost some."""
        self.ballot = self.ballot._replace(attempt=self.ballot.attempt + 1)

    def restrict(self, workers: Collection[int]) -> None:
        """Continue without the peers that are not among these workers."""
        view = tuple(one for one in self.ballot.view if one in workers or one == self._worker)
        self.ballot = self.ballot._replace(view=view)

    def is_unanimous(self, votes: Mapping[int, Vote], has_result: bool = False) -> bool:
        """Whether all peers of the view vote for this worker's ballot, optionally with its result."""
        return all(
            (vote := votes.get(peer)) is not None
            and (vote.operation, vote.ballot) == (self.operation, self.ballot)
            and vote.has_result >= has_result
            for peer in self._peers()
        )

    def update(self, votes: Mapping[int, Vote], alive: Collection[int]) -> None:
        """Decide, or move to the ballot that follows from the peers' latest votes and from who is alive."""
        if self.decision is None:
            self.decision = self._find_decision(votes)
        if self.decision is not None:
            return

        attempt, view = self.ballot.attempt, {self._worker, *(peer for peer in self._peers() if peer in alive)}
        for peer in self._peers():
            vote = votes.get(peer)
            if peer not in view or vote is None or vote.operation < self.operation:
                continue
            has_moved_on = vote.operation > self.operation or vote.has_decided(self.operation)
            if has_moved_on or self._worker not in vote.ballot.view:
                view.remove(peer)
            else:
                attempt = max(attempt, vote.ballot.attempt)
                view.intersection_update(vote.ballot.view)
        self.ballot = Ballot(attempt, tuple(sorted(view)))

    def _find_decision(self, votes: Mapping[int, Vote]) -> Ballot | None:
        for peer in self._peers():
            decided = votes[peer].decided if peer in votes else None
            if decided is not None and decided.operation == self.operation and decided.ballot in self._held:
                return decided.ballot
        return self.ballot if self.ballot in self._held and self.is_unanimous(votes, has_result=True) else None

    def _peers(self) -> list[int]:
        return [peer for peer in self.ballot.view if peer != self._worker]
