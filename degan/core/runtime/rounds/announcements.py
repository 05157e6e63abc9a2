"""The announcements of rounds: a follower waits for them, and a leader makes them from its `LeaderState`."""

import math
import time
from collections.abc import Callable, Collection
from typing import Any

from degan.core.runtime.mode import DesertedError
from degan.core.runtime.rounds.leader_state import LeaderState
from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.reminders import Reminders
from degan.core.runtime.rounds.shared_vectors import SharedVectors
from degan.storage.runs import leader_record
from degan.storage.runs.attendance import has_dynamic_membership
from degan.storage.runs.provenance import seat_of
from peers import activity, timesheet
from peers.errors import LeaseExpiredError
from peers.rounds.rounds import term_of
from peers.types import PeerMessage

# An announcement and its sender.
Announced = tuple[int, PeerMessage]

# The number of a dead leader's rounds that a follower may have seen and the leader's successor has not.
MAX_ROUNDS_AHEAD = 3


class Announcements:
    """Awaits and makes announcements for one worker; main thread only."""

    def __init__(self, link: Link, state: LeaderState, shared: SharedVectors):
        self._link, self._state, self._shared = link, state, shared
        self._rounds, self._me, self._log = link.rounds, link.me, link.log

    # --- waiting ------------------------------------------------------------------------------

    def await_start(self, step: int, are_too_few: Callable[[], bool] | None = None) -> Announced | None:
        """Wait for an announcement of this round or a later one; None if this worker leads.

        Raises:
            DesertedError: `are_too_few` says that no leader can begin the round.
        """
        announced = self._await(lambda newest: _unless_before(step, newest), f"the start of round {step}", are_too_few)
        if announced is None and are_too_few is not None and self._rounds.leader() != self._me:
            raise DesertedError(f"too few sites are here for round {step}")
        if announced is not None:
            self.note_leader(*announced)
        return announced

    def await_end(self, step: int, tried: PeerMessage | None) -> Announced | None:
        """Wait for the result of `_find_end`, other than the unusable one in `tried`; None if this worker leads."""
        return self._await(lambda newest: self._find_end(step, tried, newest), f"the end of round {step}")

    def _find_end(self, step: int, tried: PeerMessage | None, newest: Announced | None) -> Announced | None:
        """The announced end of this round, else its start in a new term, else an announcement of a later round."""
        ends = [
            (sender, received)
            for sender, messages in self._rounds.messages.messages_by_sender("round_end").items()
            for received in messages
            if received.round == step and received is not tried and self._rounds.has_best_claim(sender, received)
        ]
        if ends:
            return max(ends, key=lambda end: end[1].fields.get("term", 0))
        # A restarted leader has not received the messages to its former incarnation.
        newest = _unless_before(step, newest)
        return newest if newest and (newest[1].round > step or term_of(newest[1]) > self._state.own_term) else None

    def note_leader(self, sender: int, received: PeerMessage) -> None:
        self._state.follow(sender, received)
        self.note(received)

    def _await(
        self,
        select: Callable[[Announced | None], Announced | None],
        what: str,
        should_abort: Callable[[], bool] | None = None,
    ) -> Announced | None:
        """Wait for an announcement; None if this worker leads. An announcement stays valid after its sender leaves.

        Args:
            select: called with the newest announcement in force; returns the awaited announcement, if it has arrived.
            should_abort: returns True to end the wait without an announcement.
        """
        matches: list[Announced] = []
        unanswered: list[PeerMessage] = []
        first_s = self._link.settings.bus.lease_s if self._link.has_reminders else math.inf
        reminders = Reminders(self._me, self._state.newest, first_s, self._rounds.session.send)

        def poll() -> bool:
            newest = self._rounds.newest()
            if self._state.term:
                # The leader must learn of a later term, even if this worker skips that term's rounds.
                self._link.rendezvous.lease.follow_term(self._state.term)
            announced = select(newest)
            matches[:] = [announced] if announced else []
            unanswered[:] = [newest[1]] if newest and not matches and reminders.is_due(newest[1]) else []
            if not matches:
                self._check_not_ahead(newest)
            if should_abort is not None and should_abort():
                return True
            return bool(matches or unanswered) or self._rounds.leader() == self._me or self._shared.is_requested()

        def describe() -> str:
            leader = self._rounds.leader()
            leaders = ", ".join(map(str, self._rounds.leadership.leaders))
            if leader is not None:
                return f"{what} from worker {leader}"
            min_peers = self._link.settings.bus.min_peers
            return f"a leader: none of {leaders} is alive" + (f", or has {min_peers} peers" if min_peers else "")

        def progress() -> object:
            # A worker that follows only the leaders cannot see a slow member work. The leader limits that wait.
            if not self._link.may_lead and self._is_round_open():
                return time.monotonic()
            return self._rounds.roster.any_progress()

        def wait() -> None:
            with activity.doing(timesheet.LEADER):
                self._rounds.roster.until(poll, describe, progress=progress)

        wait()
        while self._shared.give() or unanswered:
            for announcement in unanswered:
                reminders.send(announcement)
            wait()
        return matches[0] if matches else None

    def _is_round_open(self) -> bool:
        """Whether a live leader may still be gathering the answers of a round without a deadline."""
        with self._rounds.roster.lock:
            newest = self._rounds.newest()
            if newest is None or self._link.has_deadline:
                return False
            return newest[1].kind == "round_start" and not self._rounds.is_superseded(newest[1])

    def _check_not_ahead(self, newest: Announced | None) -> None:
        """Raises LeaseExpiredError if this worker has led alone while isolated, and is now far ahead of the leader."""
        if newest and newest[0] != self._me and newest[1].round + MAX_ROUNDS_AHEAD < self._state.step:
            # Until the others caught up, the leader would ask this worker in every round, and wait for it.
            raise LeaseExpiredError(
                f"worker {newest[0]} leads at round {newest[1].round}, and this one has advanced to round "
                f"{self._state.step} by itself"
            )

    # --- what is announced --------------------------------------------------------------------

    def note(self, received: PeerMessage) -> None:
        """Adopt a leader's state of the whole run, so that this worker could continue as the leader."""
        fields = received.fields
        self._state.adopt(fields)
        if isinstance(fields.get("left_out"), list) and self._me in fields["left_out"]:
            self._shared.note_left_out(self._rounds.screen.is_gating)
            self._log(
                f"worker {received.sender} has left this worker's answer out: its answers are not finite, or "
                "far larger than the others'; check this worker's data and losses"
            )
        self._link.rendezvous.lease.follow_term(self._state.term)

    def note_attendance(self, step: int, workers: Collection[int]) -> None:
        """As the leader: record who took part in a round, if workers may join and leave."""
        settings = self._link.settings
        if has_dynamic_membership(settings):
            seats = [seat_of(settings, worker) for worker in range(settings.max_workers) if worker in workers]
            self._state.note_attendance(step, seats)

    def own(self, step: int) -> dict[str, Any]:
        """Claim the lead, and return the fields that every announcement carries."""
        self._link.check_unfinished()
        state = self._state
        self._rounds.outbid()
        is_new = state.claim()
        term = state.term
        if is_new:
            self._link.rendezvous.lease.follow_term(term)
            newest, recorded = state.newest, leader_record.unpack(state.attendance).covered.bit_length() - 1
            if newest is not None and recorded < newest.round <= step:
                # Its leader has not lived to record it.
                self.note_attendance(newest.round, {newest.sender, *newest.fields["cohort"]})
            lost = self._shared.take_over(state.newest, state.step, term, self._link.patience_s)
            suffix = f"; nobody has the newest model, and {lost} rounds of training are lost" if lost else ""
            self._log(f"this worker leads from round {step} on (term {term}){suffix}")
        fields = state.announce(step, term, is_asked_to_stop=bool(self._rounds.messages.messages_by_sender("stop")))
        return fields | self._shared.receipts.fields() | state.pop_left_out_field()

    def publish_end(self, step: int, leads_from: int) -> None:
        """As the leader: post and announce the shared vectors after a round; `leads_from` is passed to `own`."""
        self._rounds.session.publish("round_end", step, self.own(leads_from) | self._shared.end(step))


def _unless_before(step: int, newest: Announced | None) -> Announced | None:
    """Return the announcement if it is for this round or a later one, else None."""
    return newest if newest and newest[1].round >= step else None
