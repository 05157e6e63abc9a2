"""Runs one worker's operations, each on a thread of its own, while its main thread trains.

An operation takes two round trips: one to request the contributions, and half of one each for the means and for the
votes that confirm them. Under a slack the next operations begin meanwhile, each on the boards of its own lane.

Invariants: operations are voted on and decided in order. Only the oldest follows the peers' votes; the view of a later
one shrinks with that of its predecessor, apart from joiners. An owner reduces only when it holds the predecessor's
result for the same view, so the residuals are those of a run without overlap. All writes pass the sender thread, in
order.

There is no timeout here: the main thread waits for a result, and gives up when nothing moves.
"""

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec
import numpy as np

from peers.all_reduce.agreement import Agreement, Ballot, Decision, Operation, Vote
from peers.all_reduce.ballots import Ballots
from peers.all_reduce.boards import ChunkBoards
from peers.all_reduce.layout import MAX_OVERLAP_BYTES, lane_of
from peers.all_reduce.transfer import InvalidChunkError, Residuals, Term, Transfer, Wire
from peers.errors import PeersError
from peers.membership.roster import failed
from peers.options import Options
from peers.session.session import Session
from peers.vectors.divergence import Measure, diverged
from peers.vectors.reduce import is_finite
from peers.wording import names

# The roster does not announce a lost lease.
POLL_S = 0.1


@dataclass
class Result:
    """A decided operation. `values` and `votes` are equal at all workers of its view.

    Attributes:
        term: this worker's contribution.
        values: float32 (term.plan.span.size,); None if nobody had a contribution, or if the result is not finite.
        votes: of the workers in the view, in worker order.
        residuals: this worker's, after the operation.
    """

    operation: Operation
    term: Term
    values: np.ndarray | None
    votes: dict[int, Vote]
    residuals: Residuals

    @property
    def weights(self) -> dict[int, float]:
        return {worker: vote.weight for worker, vote in self.votes.items() if vote.weight}


@dataclass
class Pending:
    """A submitted operation."""

    operation: Operation
    term: Term
    result: Result | None = None


@dataclass(eq=False)
class _Run:
    """An operation that has begun.

    Attributes:
        vote: this worker's latest.
        results: of the ballots that this worker holds.
        moved_at: when a chunk last arrived, or it was last seen that none is due.
        repeat_at: when to publish the vote again: this worker's node may have restarted without its outbox.
    """

    pending: Pending
    agreement: Agreement
    boards: ChunkBoards
    vote: Vote | None = None
    results: dict[Ballot, Result] = field(default_factory=dict)
    moved_at: float = 0.0
    repeat_at: float = math.inf


def measures_of(votes: dict[int, Vote]) -> dict[int, Measure]:
    return {worker: vote.measure for worker, vote in votes.items() if vote.measure is not None}


def _diverged(votes: dict[int, Vote]) -> list[int]:
    return diverged(measures_of(votes))


class _SupersededError(Exception):
    """The ballot has changed, or the operation is decided."""


class _StuckError(Exception):
    """No chunk has arrived for too long, although their writers are alive and have voted."""


class _ClosedError(Exception):
    """The worker leaves."""


class Reducer:
    """Runs the submitted operations. A failure is passed to the roster.

    Attributes:
        since: this worker is a member of the operations after this one.
        residuals: those after the latest decision.
        on_decided: called with each result and the roster's lock, before an operation in its lane can begin.
        repeated: the number of ballots that were not the first of their operation.
    """

    def __init__(self, wire: Wire, session: Session, ballots: Ballots, options: Options, log: Callable[[str], None]):
        self._wire, self._session, self._ballots = wire, session, ballots
        self._me, self._roster = wire.bus.worker, ballots.roster
        self._options, self._log = options, log
        self.since = Operation(0)
        self.on_decided: Callable[[Result], None] = lambda result: None
        self.repeated = 0
        self.residuals: Residuals = {}
        self._decided: Decision | None = None
        self._is_closed = False
        # Both are oldest first, and guarded by the roster's lock.
        self._queued: deque[Pending] = deque()
        self._running: list[_Run] = []
        self._threads: list[threading.Thread] = []

    def submit(self, pending: Pending) -> None:
        with self._roster.lock:
            self._queued.append(pending)
            self._begin_queued()

    def close(self, timeout_s: float = 5.0) -> None:
        """Abandon the undecided operations."""
        with self._roster.lock:
            self._is_closed = True
            self._ballots.changed.notify_all()
        deadline = time.monotonic() + timeout_s
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    def describe(self) -> str:
        """What the oldest operation waits for."""
        with self._roster.lock:
            if not self._running:
                return "the all-reduce"
            operation, view = self._running[0].agreement.operation, self._running[0].agreement.ballot.view
            if self._roster.missing_peer_count(operation.round):
                return self._roster.lacks(operation.round)
            if late := self._ballots.late(operation):
                return f"worker {names(late)} to reach round {operation.round}"
            return f"the all-reduce of round {operation.round} among workers {names(view)}"

    # --- the order of operations --------------------------------------------------------------

    def _begin_queued(self) -> None:
        """Begin the operations for which there is room. Call it with the lock held."""
        while self._queued and not self._is_closed and self._has_room(self._queued[0]):
            pending = self._queued.popleft()
            members = self._successors(self._running[-1]) if self._running else set(self._ballots.members)
            view = members - self._ballots.admitted_after(pending.operation)
            boards = ChunkBoards(self._wire.bus, self._wire.layout, pending.operation, self._session.submit)
            run = _Run(pending, Agreement(self._me, pending.operation, view), boards)
            self._running.append(run)
            thread = threading.Thread(target=self._serve, args=(run,), name="degan-all-reduce", daemon=True)
            thread.start()
            self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def _successors(self, run: _Run) -> set[int]:
        """Who may take part in the operations after this one."""
        return {*run.agreement.ballot.view, *self._ballots.admitted_after(run.agreement.operation)}

    def _has_room(self, pending: Pending) -> bool:
        others = [run.pending for run in self._running]
        if any(lane_of(one.operation) == lane_of(pending.operation) for one in others):
            return False
        return not others or sum(one.term.plan.payload_bytes for one in (*others, pending)) <= MAX_OVERLAP_BYTES

    def _predecessor(self, run: _Run) -> _Run | None:
        """The undecided operation before this one. Call it with the lock held."""
        position = self._running.index(run)
        return self._running[position - 1] if position else None

    def _serve(self, run: _Run) -> None:
        try:
            with self._roster.lock:
                self._update(run)
            while run.agreement.decision is None:
                self._try(run)
                self.repeated += run.agreement.decision is None
            self._conclude(run, run.agreement.decision)
        except _ClosedError:
            with contextlib.suppress(PeersError):
                run.boards.abandon()
        except Exception as error:  # The main thread raises it.
            if not self._is_closed:
                self._roster.fail(failed(error, "the all-reduce"))

    def _conclude(self, run: _Run, decision: Ballot) -> None:
        result = run.results[decision]
        self._decided = Decision(result.operation, decision)
        self._publish(run, msgspec.structs.replace(result.votes[self._me], has_result=True))
        # All of the view hold the result, so nobody needs the chunks.
        run.boards.clear()
        with self._roster.lock:
            self.residuals = result.residuals
            staying = {*decision.view, *self._ballots.admitted_after(result.operation)}
            self._ballots.keep_only(staying, result.operation.round)
            self._running.remove(run)
            for later in self._running:
                later.agreement.restrict(staying)
            run.pending.result = result
            self.on_decided(result)
            self._begin_queued()
            self._ballots.changed.notify_all()
            self._roster.touch()

    # --- one operation ------------------------------------------------------------------------

    def _try(self, run: _Run) -> None:
        """Vote for the current ballot and get its result, until it is decided or superseded."""
        agreement, term = run.agreement, run.pending.term
        operation, ballot = agreement.operation, agreement.ballot
        is_first = run.vote is None
        wait = partial(self._wait, run, ballot)

        def await_votes() -> dict[int, Vote]:
            all_votes = wait(lambda: self._is_unanimous(run)) | {self._me: vote}
            return {worker: all_votes[worker] for worker in ballot.view}

        try:
            wait(lambda: (before := self._predecessor(run)) is None or before.vote is not None)
            run.boards.clear()
            vote = self._vote_for(operation, ballot, term)
            self._publish(run, vote)

            # The first ballot needs no round of votes. After a fault the peers must first clear their boards.
            wait(lambda: self._can_begin(run, ballot) and (is_first or self._is_unanimous(run)))
            is_withdrawn = term.measure.is_suspect and self._me in _diverged(await_votes())
            transfer = self._transfer(run, ballot, Term(term.plan, [], 0.0) if is_withdrawn else term)
            values = transfer.run()

            votes = await_votes()
            votes |= {one: msgspec.structs.replace(votes[one], weight=0.0) for one in _diverged(votes)}
            result = Result(operation, term, values, votes, transfer.residuals())
            if not result.weights or not is_finite(values):
                result.values, result.residuals = None, transfer.earlier_residuals()
            self._hold(run, ballot, result)
            self._publish(run, msgspec.structs.replace(vote, has_result=True))
            wait(lambda: False)
        except _SupersededError:
            pass
        except _StuckError as error:
            self._log(f"round {operation.round}: {error}; all workers write their chunks again")
            with self._roster.lock:
                agreement.retry()
        except InvalidChunkError as error:
            self._log(f"round {operation.round}: continuing without worker {error.peer}: {error}")
            self._ballots.count(error.cause.reason)
            with self._roster.lock:
                agreement.restrict(set(ballot.view) - {error.peer})

    def _vote_for(self, operation: Operation, ballot: Ballot, term: Term) -> Vote:
        with self._roster.lock:
            joiners = tuple(self._ballots.joiners().items())
        vote = Vote(operation, ballot, term.weight, term.check, term.note, joiners, term.is_finite, self._options.share)
        return msgspec.structs.replace(vote, measure=term.measure) if term.measure.norm else vote

    def _can_begin(self, run: _Run, ballot: Ballot) -> bool:
        knows_shares = self._ballots.shares().keys() >= set(ballot.view) - {self._me}
        return knows_shares and not self._roster.missing_peer_count(run.agreement.operation.round)

    def _is_unanimous(self, run: _Run) -> bool:
        return run.agreement.is_unanimous(self._ballots.votes(run.agreement.operation))

    def _transfer(self, run: _Run, ballot: Ballot, term: Term) -> Transfer:
        with self._roster.lock:
            self._check(run, ballot)
            shares = self._ballots.shares() | {self._me: self._options.share}
            incarnations = dict(self._ballots.members)
        run.moved_at = time.monotonic()
        # A lost worker is noticed after one lease. A slow link gets more time with each attempt.
        timeout_s = self._options.lease_s * 2.0 ** min(1 + ballot.attempt, 30)

        def check(has_moved: bool) -> None:
            with self._roster.lock:
                self._check(run, ballot)
                if has_moved or self._predecessor(run) or not self._is_unanimous(run):
                    run.moved_at = time.monotonic()
            self._repeat_vote(run)
            if time.monotonic() - run.moved_at > timeout_s:
                raise _StuckError(f"no chunk has arrived for {timeout_s:g} s")

        def earlier_residuals() -> Residuals:
            with self._roster.lock:
                while (residuals := self._earlier_residuals(run, ballot)) is None:
                    self._ballots.changed.wait(POLL_S)
                return residuals

        owners = term.plan.owners({worker: shares[worker] for worker in ballot.view})
        return Transfer(self._wire, run.boards, ballot, term, owners, incarnations, earlier_residuals, check)

    def _earlier_residuals(self, run: _Run, ballot: Ballot) -> Residuals | None:
        """Those after the previous operation; None until they are known. Call it with the lock held."""
        self._check(run, ballot)
        before = self._predecessor(run)
        if before is None:
            return self.residuals
        held = before.results.get(before.agreement.ballot)
        return held.residuals if held and before.agreement.ballot.view == ballot.view else None

    def _hold(self, run: _Run, ballot: Ballot, result: Result) -> None:
        with self._roster.lock:
            self._check(run, ballot)
            run.results[ballot] = result
            run.agreement.hold()
            self._ballots.changed.notify_all()

    def _update(self, run: _Run) -> None:
        """Call it with the lock held. Raises _ClosedError, PeersError."""
        if self._is_closed:
            raise _ClosedError
        self._roster.check()
        agreement = run.agreement
        if (before := self._predecessor(run)) is not None:
            agreement.restrict(self._successors(before))
            return

        # While too few are left nothing begins, so nobody is given up: the others may be back after a partition.
        is_paused = self._roster.missing_peer_count(agreement.operation.round)
        alive = agreement.ballot.view if is_paused else self._ballots.live_members()
        agreement.update(self._ballots.votes(agreement.operation), alive)
        if agreement.decision is None and self._roster.arbiter is None:
            self._ballots.check_rank(agreement.ballot.view, self.since)

    def _check(self, run: _Run, ballot: Ballot) -> None:
        """Like `_update`, and raises _SupersededError."""
        self._update(run)
        if run.agreement.ballot != ballot or run.agreement.decision is not None:
            raise _SupersededError

    def _wait(self, run: _Run, ballot: Ballot, is_done: Callable[[], bool]) -> dict[int, Vote]:
        """Wait for a condition, and return the peers' votes at that moment. Raises as `_check`."""
        while True:
            with self._roster.lock:
                self._check(run, ballot)
                if is_done():
                    return self._ballots.votes(run.agreement.operation)
                self._ballots.changed.wait(POLL_S)
            self._repeat_vote(run)

    def _repeat_vote(self, run: _Run) -> None:
        if run.vote is not None and time.monotonic() >= run.repeat_at:
            self._publish(run, run.vote)

    def _publish(self, run: _Run, vote: Vote) -> None:
        fields = msgspec.to_builtins(msgspec.structs.replace(vote, decided=self._decided))
        self._session.publish("vote", vote.operation.round, fields)
        with self._roster.lock:
            run.vote, run.repeat_at = vote, time.monotonic() + self._options.lease_s
            self._ballots.changed.notify_all()
