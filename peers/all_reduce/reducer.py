"""The thread that runs one worker's operations, one after another, while its main thread trains.

It has no timeout of its own: the main thread waits for a result, and gives up when nothing moves.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
import numpy as np

from peers.all_reduce.agreement import Agreement, Ballot, Decision, Operation, Vote
from peers.all_reduce.ballots import Ballots
from peers.all_reduce.layout import MEANS_BOARD, TERMS_BOARD
from peers.all_reduce.transfer import InvalidChunkError, Residuals, StuckError, Term, Transfer, Wire, post_terms
from peers.errors import PeersError
from peers.session.roster import failed
from peers.session.session import Session, names
from peers.vectors.reduce import is_finite

# The roster does not announce a lost lease.
POLL_S = 0.1


@dataclass
class Result:
    """A decided operation. `values` and `votes` are equal at all workers of its view.

    Attributes:
        term: this worker's term.
        values: float32 (term.plan.span.size,); None if nobody had a term, or if the result is not finite.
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
        """The weight of each worker that has contributed."""
        return _weights(self.votes)


@dataclass
class Pending:
    """A submitted operation."""

    operation: Operation
    term: Term
    result: Result | None = None


class _SupersededError(Exception):
    """The ballot has changed, or the operation is decided."""


class _ClosedError(Exception):
    """The worker leaves."""


class Reducer:
    """Runs the submitted operations. A failure is passed to the roster.

    Args:
        lease_s: how long a lease lasts.

    Attributes:
        since: this worker is a member of the operations after this one.
        residuals: those after the latest decision.
        repeated: the number of ballots that were not the first of their operation.
    """

    def __init__(self, wire: Wire, session: Session, ballots: Ballots, lease_s: float, log: Callable[[str], None]):
        self._wire, self._session, self._ballots = wire, session, ballots
        self._bus, self._roster = wire.bus, ballots.roster
        self._lease_s, self._log = lease_s, log
        self.since = Operation(0)
        self.repeated = 0
        self.residuals: Residuals = {}
        self._agreement: Agreement | None = None
        self._decided: Decision | None = None
        # This worker's latest vote.
        self._vote: Vote | None = None
        self._is_closed = False
        self._queue: queue.SimpleQueue[Pending | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name="degan-all-reduce", daemon=True)
        self._thread.start()

    def submit(self, pending: Pending) -> None:
        self._queue.put(pending)

    def close(self, timeout_s: float = 5.0) -> None:
        """Abandon the undecided operations."""
        with self._roster.lock:
            self._is_closed = True
            self._ballots.changed.notify_all()
        self._queue.put(None)
        self._thread.join(timeout_s)

    def describe(self) -> str:
        """What the current operation waits for."""
        with self._roster.lock:
            agreement, votes = self._agreement, self._ballots.votes()
            if agreement is None:
                return "the all-reduce"
            round, view = agreement.operation.round, agreement.ballot.view
            if self._roster.missing_peer_count(round):
                return self._roster.lacks(round)
            peers = [peer for peer in view if peer != self._bus.worker]
            if late := [peer for peer in peers if peer not in votes or votes[peer].operation < agreement.operation]:
                return f"worker {names(late)} to reach round {round}"
            return f"the all-reduce of round {round} among workers {names(view)}"

    def _serve(self) -> None:
        try:
            while (pending := self._queue.get()) is not None and not self._is_closed:
                pending.result = self._run(pending.operation, pending.term)
                # Do not keep the vectors alive while the queue is empty.
                del pending
                self._roster.touch()
        except _ClosedError:
            with contextlib.suppress(PeersError):
                self._clear_boards()
        except Exception as error:  # The main thread raises it.
            if not self._is_closed:
                self._roster.fail(failed(error, "the all-reduce"))

    # --- one operation ------------------------------------------------------------------------

    def _run(self, operation: Operation, term: Term) -> Result:
        with self._roster.lock:
            agreement = self._agreement = Agreement(self._bus.worker, operation, self._ballots.members)
            self._update(agreement)
        results: dict[Ballot, Result] = {}
        posted_attempt = None
        while agreement.decision is None:
            ballot = agreement.ballot
            self._bus.clear(MEANS_BOARD)
            if posted_attempt != ballot.attempt and len(ballot.view) > 1:
                self._bus.clear(TERMS_BOARD)
                post_terms(self._wire, operation, term)
                posted_attempt = ballot.attempt
            self._try(agreement, term, results)
            self.repeated += agreement.decision is None

        result = results[agreement.decision]
        self.residuals = result.residuals
        self._decided = Decision(operation, agreement.decision)
        own = result.votes[self._bus.worker]
        self._publish(msgspec.structs.replace(own, has_result=True, decided=self._decided))
        with self._roster.lock:
            members = self._ballots.members
            self._ballots.members = {peer: members[peer] for peer in members if peer in result.votes}
        # All of the view hold the result, so nobody needs the chunks.
        self._clear_boards()
        return result

    def _try(self, agreement: Agreement, term: Term, results: dict[Ballot, Result]) -> None:
        """Vote for the current ballot and get its result, until it is decided or superseded."""
        operation, ballot = agreement.operation, agreement.ballot
        with self._roster.lock:
            joiners = tuple(self._ballots.joiners().items())
        vote = Vote(
            operation, ballot, term.weight, term.check, term.note, joiners, term.is_finite, decided=self._decided
        )

        def check() -> None:
            with self._roster.lock:
                self._update(agreement)
            if agreement.ballot != ballot or agreement.decision is not None:
                raise _SupersededError

        def can_begin() -> bool:
            is_unanimous = agreement.is_unanimous(self._ballots.votes())
            return is_unanimous and not self._roster.missing_peer_count(operation.round)

        try:
            self._publish(vote)
            all_votes = self._wait(check, can_begin) | {self._bus.worker: vote}
            votes = {worker: all_votes[worker] for worker in ballot.view}
            results[ballot] = self._transfer(agreement, term, votes, check)
            agreement.hold()
            self._publish(msgspec.structs.replace(vote, has_result=True))
            self._wait(check, lambda: False)
        except _SupersededError:
            pass
        except StuckError as error:
            self._log(f"round {operation.round}: {error}; all workers write their chunks again")
            agreement.retry()
        except InvalidChunkError as error:
            self._log(f"round {operation.round}: continuing without worker {error.peer}: {error}")
            self._ballots.count(error.cause.reason)
            agreement.exclude(error.peer)

    def _transfer(self, agreement: Agreement, term: Term, votes: dict[int, Vote], check: Callable[[], None]) -> Result:
        operation, ballot = agreement.operation, agreement.ballot
        residuals, values = dict(self.residuals), None
        if weights := _weights(votes):
            # A lost worker is noticed after one lease. A slow link gets more time with each attempt.
            timeout_s = self._lease_s * 2.0 ** min(1 + ballot.attempt, 30)
            members = dict(self._ballots.members)
            values = Transfer(self._wire, operation, ballot, term, members, weights, residuals, check, timeout_s).run()
        if values is not None and not is_finite(values):
            residuals, values = self.residuals, None
        return Result(operation, term, values, votes, residuals)

    def _update(self, agreement: Agreement) -> None:
        """Call it with the lock held. Raises _ClosedError, PeersError."""
        if self._is_closed:
            raise _ClosedError
        self._roster.check()
        # While too few are left nothing begins, so nobody is given up: the others may be back after a partition.
        is_paused = self._roster.missing_peer_count(agreement.operation.round)
        agreement.update(self._ballots.votes(), agreement.ballot.view if is_paused else self._ballots.live_members())
        if agreement.decision is None:
            self._ballots.check_rank(agreement.ballot.view, self.since)

    def _wait(self, check: Callable[[], None], is_done: Callable[[], bool]) -> dict[int, Vote]:
        """Wait for a condition, and return the peers' votes at that moment."""
        began_at = time.monotonic()
        repeat_after_s = self._lease_s
        while True:
            with self._roster.lock:
                check()
                if is_done():
                    return self._ballots.votes()
                self._ballots.changed.wait(POLL_S)
            if time.monotonic() - began_at >= repeat_after_s and self._vote is not None:
                # This worker's node may have restarted without its outbox.
                self._publish(self._vote)
                repeat_after_s *= 2

    def _publish(self, vote: Vote) -> None:
        self._vote = vote
        self._session.publish("vote", vote.operation.round, msgspec.to_builtins(vote))

    def _clear_boards(self) -> None:
        self._bus.clear(TERMS_BOARD)
        self._bus.clear(MEANS_BOARD)


def _weights(votes: dict[int, Vote]) -> dict[int, float]:
    return {worker: vote.weight for worker, vote in votes.items() if vote.weight}
