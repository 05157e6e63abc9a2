"""Recovers the run's newest state: a new leader uses `ModelRecovery`, and a restarted worker uses `join`.

The workers that trained in the newest round have its model. A new leader asks them in turn, and takes the first model
that matches that round's announcement.

Invariants: a recalled model is used only if it has the digest that its leader announced, so a worker that
answers with anything else only costs time.
"""

import contextlib
import hashlib
import time
from collections.abc import Callable, Iterable

import numpy as np

from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.peer_fields import is_count
from peers.codecs.base import as_bytes
from peers.errors import BusError, LeaseExpiredError, MessageError, StalledError
from peers.membership.start import Start
from peers.rounds.rounds import LeaderRounds
from peers.types import PeerMessage

# The term of the leader that made a model, and the round.
Version = tuple[int, int]
# The message kinds of the request (a small map) and of the reply (a model).
WANT, GIVEN = "want", "given"
# The errors raised if an announced model cannot be used; this worker then misses one round.
FETCH_ERRORS = (StalledError, BusError, MessageError)


class ModelRecovery:
    """Asks for the newest model, or provides it; main thread only."""

    def __init__(self, rounds: LeaderRounds, log: Callable[[str], None]):
        self._rounds, self._messages, self._log = rounds, rounds.messages, log
        self._roster = rounds.roster

    def requesters(self) -> list[int]:
        """The workers that may lead and are waiting for this worker's model."""
        return [
            sender for sender in self._messages.messages_by_sender(WANT) if self._rounds.leadership.may_lead(sender)
        ]

    def give(self, model: np.ndarray) -> int:
        """Send this worker's global model, float32 (model,), to the workers that asked; returns their number."""
        requesters = self.requesters()
        for sender in requesters:
            self._messages.take_newest(WANT, sender)
            self._rounds.session.send(sender, GIVEN, 0, model)
        return len(requesters)

    def ask(self, workers: Iterable[int], digest: str, patience_s: float) -> np.ndarray | None:
        """Fetch the model with this digest, float32 (model,), from one of these workers; None if nobody has it.

        Args:
            patience_s: the total timeout for all workers; they may still be training.
        """
        until_s = time.monotonic() + patience_s
        for worker in workers:
            # This worker itself may have been in the cohort, and is not in the roster.
            peer = self._roster.peers.get(worker)
            remaining_s = max(0.0, until_s - time.monotonic())
            received = self._ask(worker, remaining_s) if peer is not None and peer.is_here else None
            if received is not None and digest_of(received.values) == digest:
                self._log(f"worker {worker} has given the model of the newest round")
                return received.values
        return None

    def _ask(self, worker: int, timeout_s: float) -> PeerMessage | None:
        incarnation = self._roster.peers[worker].incarnation
        self._messages.take_newest(GIVEN, worker)
        self._rounds.session.send(worker, WANT, 0, {})
        with contextlib.suppress(StalledError):
            self._roster.until(
                # A new incarnation never reads this request.
                lambda: self._messages.get(GIVEN, worker) or not self._roster.is_alive(worker, incarnation),
                lambda: f"the model of worker {worker}",
                timeout_s,
            )
        return self._messages.take_newest(GIVEN, worker)


def digest_of(model: np.ndarray) -> str:
    """The digest of a model, float32 (model,), by which an announcement identifies it."""
    return hashlib.sha256(as_bytes(model)).hexdigest()


def version_of(message: PeerMessage) -> Version:
    """The version of the model in an announcement. Raises MessageError."""
    version = message.fields.get("model")
    if not isinstance(version, list) or len(version) != 2 or not all(map(is_count, version)):
        raise MessageError("malformed", f"round {message.round} names no model")
    return version[0], version[1]


def join(
    link: Link, start: Start, own: int, catch_up: Callable[[int, PeerMessage], None]
) -> tuple[int, PeerMessage | None]:
    """Find the round of the other workers.

    Args:
        own: the round of this worker's newest checkpoint.
        catch_up: fetches the state that an announcement names; raises one of `FETCH_ERRORS`.

    Returns:
        the newest round that is over for this worker, and a leader's announcement of it; None if no worker leads.

    Raises:
        LeaseExpiredError: all peers that this worker was to join have restarted or left; it must meet again.
    """
    rounds = link.rounds
    leadership, roster = rounds.leadership, rounds.roster
    leadership.raise_term(start.term)
    tried: PeerMessage | None = None
    announcement: tuple[int, PeerMessage] | None = None
    # Until then, wait for an announcement that is as recent as the round shown in the peers' leases.
    until_s = time.monotonic() + link.settings.bus.lease_s

    def is_left_alone() -> bool:
        live = roster.live()
        current = roster.incarnations()
        return any(peer in live for peer in start.incarnations) and all(
            peer not in live or current[peer] != incarnation for peer, incarnation in start.incarnations.items()
        )

    def announced() -> tuple[int, PeerMessage] | None:
        newest = rounds.newest()
        if newest is None or newest[1] is tried:
            return None
        # The oldest kept announcement is read first. A worker in a round has read the previous round's.
        return newest if newest[1].round >= start.furthest - 1 or time.monotonic() >= until_s else None

    def poll() -> bool:
        nonlocal announcement
        announcement = announced()
        return announcement is not None or (rounds.leader() is None if link.may_lead else is_left_alone())

    while True:
        roster.until(poll, lambda: "a leader's next round")
        if announcement:
            sender, received = announcement
            tried = received
            try:
                catch_up(sender, received)
                return received.round, received
            except FETCH_ERRORS as error:
                link.log(f"{error}; waiting for the next round")
        elif link.may_lead:
            furthest, term = link.rendezvous.furthest(start)
            leadership.raise_term(term)
            if not roster.members():
                # They have finished or left, and this worker's own model is older than theirs.
                raise LeaseExpiredError("all workers that this one was joining are gone")
            # The other workers wait in that round: for its beginning, or for its end.
            round = max(own, min(furthest, link.settings.run.steps) - 1)
            link.log(f"no leader is left; resuming from this worker's state, at round {round}")
            return round, None
        else:
            raise LeaseExpiredError("all workers that this one was joining were restarted")
