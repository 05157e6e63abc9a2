"""A round as a cohort member: read the leader's vectors, call `answer`, send the result to the leader."""

from collections.abc import Callable, Collection
from typing import NamedTuple

import numpy as np

from degan.algorithms import Vectors
from degan.core.runtime.driver import Driver
from degan.core.runtime.rounds.announcements import Announcements
from degan.core.runtime.rounds.joiners import Joiners
from degan.core.runtime.rounds.leader_state import LeaderState
from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.peer_fields import answer_extras
from degan.core.runtime.rounds.recovery import FETCH_ERRORS
from degan.core.runtime.rounds.selection import Cohort
from degan.core.runtime.rounds.shared_vectors import SharedVectors
from degan.core.runtime.rounds.swaps import Swaps
from degan.core.runtime.trained_averages import uses_trained_averages
from degan.data.base import Batch
from degan.outgoing.fields import UNTRAINED, WORK
from degan.settings.schema.modes.leader import MAX_PASS_S
from peers.chaos.attacks import Attack
from peers.errors import LeaseExpiredError, StalledError
from peers.membership.roster import no_progress
from peers.rounds.rounds import KEPT_VECTORS
from peers.types import PeerMessage

# With a large model, the field of a round's announcement with the members whose newest answer has not arrived.
UNREAD = "unread"
# One lease until a dead peer is dropped, and a margin for the last attempt to reach its node.
LEASES_TO_NOTICE_DEATH = 2


class RoundParts(NamedTuple):
    """What one worker's `Member` and `Leader` work with.

    Attributes:
        attack: the function with which a byzantine worker corrupts its answers; None for an honest worker.
        holds_rounds_open: whether a leader waits for members that restart.
        has_quorum: see `degan.core.runtime.rounds.protocol.RoundProtocol`.
    """

    link: Link
    state: LeaderState
    driver: Driver
    shared: SharedVectors
    swaps: Swaps
    announcements: Announcements
    cohort: Cohort
    joiners: Joiners
    attack: Attack | None
    holds_rounds_open: bool
    has_quorum: Callable[[Collection[int], SharedVectors], bool]


class Member:
    """A member's side of a round; main thread only."""

    def __init__(self, parts: RoundParts):
        link = parts.link
        self._link, self._driver, self._training = link, parts.driver, parts.driver.training
        self._shared, self._swaps, self._state = parts.shared, parts.swaps, parts.state
        self._rounds, self._me, self._log = link.rounds, link.me, link.log
        self._sends_losses = link.outgoing.sends("losses")
        self._sends_untrained = uses_trained_averages(link.settings, link.outgoing)
        self._attack, self._joiners = parts.attack, parts.joiners

    def follow(self, sender: int, received: PeerMessage, next_batch: Callable[[], Batch] | None) -> dict[str, float]:
        """Do this worker's part in a round that another worker has announced; returns the losses."""
        step = received.round
        asked = None
        self._driver.begin(step, next_batch)
        self._shared.receipts.settle(received.fields)
        try:
            cohort = self._state.note_start(received)
            self._driver.set_cohort(cohort)
            if self._me in cohort:
                asked = self._shared.read_asked(received)
            elif self._shared.is_standby(step) and not self._shared.is_separate:
                self._shared.read(received)
        except FETCH_ERRORS as error:
            if self._is_awaited_forever(received):
                raise LeaseExpiredError(f"round {step}: {error}") from None
            self._log(f"round {step}: {error}; not taking part in it")
            self._skip_round(sender, received)
        losses = {} if asked is None else self._take_part(sender, received, cohort, asked)
        del asked
        self._shared.forget_question()
        if self._shared.is_standby(step) and self._shared.is_separate:
            # Read these after answering, so that the round does not wait for vectors that only potential leaders need.
            try:
                self._shared.read(received)
            except FETCH_ERRORS as error:
                self._log(f"round {step}: {error}")
        self._swaps.wait(step)
        return losses

    def _is_awaited_forever(self, announcement: PeerMessage) -> bool:
        """Whether the leader waits for an answer for as long as this incarnation lives, which must then rejoin.

        A read also fails if the leader's host has died, and then there may be nobody to rejoin. That death shows only
        when the leader's lease expires, so this waits for it.
        """
        # Only a script's rounds have no limit at all. Other members skip the round, and take part in the next.
        if self._link.mode.deadline.floor_s < MAX_PASS_S:
            return False
        try:
            self._rounds.roster.until(
                lambda: self._rounds.is_superseded(announcement),
                lambda: f"the lease of worker {announcement.sender}, whose model cannot be read",
                LEASES_TO_NOTICE_DEATH * self._link.settings.bus.lease_s,
                no_progress,
            )
        except StalledError:
            return True
        return False

    def _skip_round(self, sender: int, received: PeerMessage) -> None:
        """Skip a round. Nothing is sent: a leader that still waits notices at the deadline, or by a reminder."""

    def _take_part(self, sender: int, received: PeerMessage, cohort: list[int], asked: Vectors) -> dict[str, float]:
        """Answer a leader, and then swap a network if the leader requests it; returns the losses."""
        step = received.round
        incarnations = self._rounds.roster.incarnations()
        self._joiners.take(received)
        answer, losses = self.answer(asked)
        sent, scalars = self._shared.encoding.encode_answer(answer, self._shared.question)
        extras = answer_extras(received, losses if self._sends_losses else {}) | scalars | self.work()
        self._link.predicted.add(sent_bytes=self._link.layout.payload_bytes("result"))
        if isinstance(unread := received.fields.get(UNREAD), list) and not self._swaps.network:
            self._rounds.keep_vectors(KEPT_VECTORS if self._me in unread else 1)
        self._rounds.session.send(sender, "result", step, sent, extras)
        self._rounds.recycle([answer])
        if self._swaps.network and received.fields.get("is_swap") is True and len(cohort) > 1:
            self._swaps.begin(step, cohort, self._link.patience_s, incarnations)
        return losses

    def work(self) -> dict[str, float]:
        """The extras by which the newest answer is weighted."""
        extras = {WORK: float(self._training.work)} if self._link.mode.weighting == "work" else {}
        if self._sends_untrained and (mask := self._training.learner.untrained_averages()):
            extras[UNTRAINED] = float(mask)
        return extras

    def answer(self, asked: Vectors) -> tuple[np.ndarray, dict[str, float]]:
        """Compute this worker's answer; returns it as one vector, with the mean losses of its local steps."""
        answer = attacked(self._attack, self._shared.answer(self._driver, asked, self._shared.steps), asked)
        return self._shared.joined("answer", answer, self._link.rehearsal.answer), self._training.losses


def attacked(attack: Attack | None, answer: Vectors, asked: Vectors) -> Vectors:
    """An answer as a byzantine worker sends it; unchanged without an attack."""
    if attack is None:
        return answer
    return {name: _apply_attack(attack, vector, asked.get(name)) for name, vector in answer.items()}


def _apply_attack(attack: Attack, vector: np.ndarray, before: np.ndarray | None) -> np.ndarray:
    """Apply a byzantine worker's attack to the update in a vector."""
    if before is None or before.size != vector.size:
        return attack(vector)
    return np.asarray(before + attack(vector - before))
