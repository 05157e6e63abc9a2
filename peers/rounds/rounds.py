"""Rounds: publish, send, gather. The bus as modes with a leader need it; threads stay below this door.

    rounds.session.publish("round_start", t, {...})     one XADD, every worker reads it
    rounds.session.send(leader, "result", t, vector)    my stream for one peer
    rounds.gather(Awaited("result", t, cohort, 9), add) until all live ones have answered, or the deadline
    rounds.post("model", t, {...})                      a state on my board; the newest ones stay there
    rounds.look_up(announcement, "model", t, ...)       read by those alone who need it

One thread encodes and publishes, in the order of the calls. The reader threads read and decode messages, which are kept
until the mode asks for them (`peers.rounds.messages`). The main thread reads states. A worker that will need the next
state asks for it beforehand, and so gets it as soon as it is posted.

What always holds: a gather ends, at the latest at its deadline; an answer counts in the round that it belongs to, or
is counted as late; a peer that is gone holds nobody up.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from peers.bus.door import Bus
from peers.errors import BusError, MessageError, StalledError
from peers.options import Options
from peers.rounds.deadline import Deadline
from peers.rounds.layout import ANNOUNCEMENTS, RoundLayout
from peers.rounds.leadership import Leadership
from peers.rounds.messages import Messages
from peers.session.meet import Start
from peers.session.roster import Roster
from peers.session.session import Session, names
from peers.session.states import Vectors, read_state
from peers.types import Received, Sought
from peers.vectors.buffers import BufferPool
from peers.vectors.screen import Screen
from peers.wire.encode import encode_state

# Vectors that may wait in a stream for a slow reader, and small messages beside them.
KEPT_VECTORS = 3
KEPT_FIELDS = 64
# After this time a look for a state ends, to see whether its sender is still there.
LOOK_S = 0.2


class Awaited(NamedTuple):
    """The answers for which a leader waits.

    Attributes:
        senders: the workers that were asked, besides ourselves.
        timeout_s: from now.
        incarnations: the incarnation in which each sender was asked, where it is known; a worker that has begun
            another since will not answer.
        least, grace_s: so many answers are awaited for so much longer; the wait ends when they cannot come any more.
        tag: extras or fields that an answer must have.
        refusal: the kind of the message by which a sender says that it will not answer.
    """

    kind: str
    round: int
    senders: Collection[int]
    timeout_s: float
    incarnations: Mapping[int, str] = MappingProxyType({})
    least: int = 1
    grace_s: float = 0.0
    tag: Mapping[str, float] = MappingProxyType({})
    refusal: str = ""


class Rounds:
    """One worker's part in a mode with rounds.

    Args:
        bus: our door; `claim` and `meet` of the rendezvous come before `start`.
        layout: the agreement of all workers.
        leadership: chooses the leader.
        deadline: of the gathers.
        options: the limits of waits. With fewer than `min_peers` peers that are there, or have finished, this worker
            does not lead.
        log: called with one line for a person.

    Attributes:
        roster: the peers, and the place where the main thread waits.
        messages: those of the peers.
        session: publishes and sends.
        screen: the update filter, for the answers; it knows of the messages that did not fit.
        buffers: has the memory of vectors that nobody uses any more.
    """

    def __init__(
        self,
        bus: Bus,
        layout: RoundLayout,
        leadership: Leadership,
        deadline: Deadline,
        options: Options,
        log: Callable[[str], None],
    ):
        self._bus, self._layout, self._options, self._log = bus, layout, options, log
        # Its memory is this worker's own, and begins anew with another leader. A study has few rounds to learn from.
        self.screen = Screen(
            bus.worker, options.norm_gate, options.offences, log=log, gates_early=options.begin_with is not None
        )
        self.leadership, self.deadline, self.buffers = leadership, deadline, BufferPool()
        self.roster = Roster([peer for group in bus.servers for peer in group], options, log)
        self.messages = Messages(self.roster, deadline, self.screen.note_refused)
        self.session = Session(bus, layout, self.messages, options, log, self.buffers)
        # The newest announcement in force among the first so many messages, the last of which came at that time.
        self._newest: Received | None = None
        self._noted, self._noted_s = 0, 0.0
        self._is_caught_up = True
        round_entries = sum(map(layout.on_boards.entries, layout.states))
        bus.configure(kept_entries(layout), layout.largest_payload_bytes(), round_entries=round_entries)

    # --- beginning and end --------------------------------------------------------------------

    def start(self, start: Start, round: int) -> None:
        """Follow the peers and say hello. A worker that joins counts as caught up only after `note_caught_up`."""
        self._is_caught_up = start.kind != "join"
        for peer, incarnation in start.incarnations.items():
            self._bus.follow(peer, incarnation)
            self.roster.admit(peer, round, incarnation)
        self.session.hello(round, is_joining=not self._is_caught_up)
        self.session.read(start.incarnations)

    def close(self) -> None:
        """Stop the threads; the bus is the caller's to close."""
        self.session.close()

    def note_caught_up(self, round: int) -> None:
        """We have caught up: from now on we can lead."""
        self._is_caught_up = True
        self.session.hello(round, is_joining=False)

    def finish(self, round: int) -> None:
        """Say goodbye after a round, and wait until all peers have: our models stay readable until then."""
        self.session.finish(round, self.roster.live)

    # --- publishing ---------------------------------------------------------------------------

    def post(
        self,
        board: str,
        round: int,
        vectors: Mapping[str, np.ndarray],
        kept: int,
        extras: dict[str, float] | None = None,
    ) -> None:
        """Post a state.

        Args:
            board, round, kept: as of `peers.bus.door.Bus.post`.
            vectors: float32 by name, of the layout's states; read by the sender thread, as in `Session.publish`.
            extras: small numbers that go with them.
        """
        layout = self._layout.on_boards
        self.session.submit(
            lambda: self._bus.post(round, encode_state(layout, round, vectors, extras or {}), kept, board)
        )

    def clear(self, board: str) -> None:
        """Empty a board, so that a round can be posted there again."""
        self.session.submit(lambda: self._bus.clear(board))

    def reuse(self, vectors: Iterable[np.ndarray]) -> None:
        """Let `buffers` have the memory of these vectors, once everything that was submitted before is published."""
        given = list(vectors)

        def give() -> None:
            for vector in given:
                self.buffers.give(vector)

        if self.session.is_idle():
            give()
        else:
            self.session.submit(give)

    def expect(self, announced: Received, board: str, round: int) -> None:
        """Ask for a state before its announcement; `look_up` reads it then.

        It comes as soon as it is posted, if that is within a second, and else a way there and back later.

        Args:
            announced: the newest announcement of the worker that will post it.
            board, round: as of `look_up`.
        """
        # What fails now fails again in `look_up`.
        with contextlib.suppress(BusError):
            self._bus.expect({announced.sender: Sought(announced.incarnation, round, round, board)})

    def look_up(
        self, announced: Received, board: str, round: int, names: Collection[str]
    ) -> tuple[Vectors, dict[str, float]]:
        """The state that an announcement names: float32 vectors by name, and the small numbers that go with them.

        A state of the announced round may be posted after the announcement, but before the sender's next one. An older
        state is there already.

        Args:
            board, round: where the sender posts the state.
            names: of its vectors.

        Raises:
            StalledError, BusError, MessageError: the state is not there, cannot be read, or is damaged.
        """
        sender, sought = announced.sender, Sought(announced.incarnation, round, round, board)
        patience = self.roster.patience(lambda: f"the state of round {round} of worker {sender}")
        has_failed = False
        # On the thread that needs it: another one would have to wake twice, where time is short.
        with self.roster.waiting:
            while True:
                self.roster.check()
                is_last = round < announced.round or self.has_gone_on(announced)
                try:
                    # Between two looks a slow transfer gets its line in the log, and may have taken too long.
                    found = self._bus.look({sender: sought}, 0.0 if is_last else LOOK_S, reads_on=is_last)
                    posted = found.get(sender)
                    if posted is not None and posted.entries is not None:
                        return read_state(self._layout.on_boards, posted, names, self.buffers)
                except (BusError, MessageError) as error:
                    # Read once more: what has changed on its way, and over a new connection, because the old one may
                    # have ended long ago.
                    if has_failed or isinstance(error, MessageError) and not error.is_damage:
                        raise
                    has_failed = True
                    continue
                if posted is not None or is_last:
                    raise StalledError(f"worker {sender} has no state of round {round} any more")
                patience.go_on()

    def has_gone_on(self, announced: Received) -> bool:
        """Whether the sender of an announcement is gone, or has made another one since."""
        peer = self.roster.peers[announced.sender]
        if not peer.is_here or peer.incarnation != announced.incarnation:
            return True
        newest = [self.messages.get(kind, announced.sender) for kind in ANNOUNCEMENTS]
        return any(received.at_s > announced.at_s for received in newest if received is not None)

    # --- gathering ----------------------------------------------------------------------------

    def gather(self, awaited: Awaited, add: Callable[[Received], None]) -> dict[int, Received]:
        """Wait until all senders that still live have answered, the deadline has come, or another worker leads.

        The first answer of a sender counts. An answer of another term than ours does not. A round may have several
        gathers; `close_round` comes after the last.

        Args:
            add: called with each answer, while the others are still on their way.

        Returns:
            The answers by sender.
        """
        kept: dict[int, Received] = {}
        until_s = time.monotonic() + awaited.timeout_s
        try:
            while True:
                left_s = until_s + (awaited.grace_s if len(kept) < awaited.least else 0.0) - time.monotonic()
                self.roster.until(
                    lambda: self._fresh(awaited, kept) or self._is_over(awaited, kept),
                    lambda: f"the {awaited.kind} {awaited.round} of workers {names(self._missing(awaited, kept))}",
                    left_s,
                )
                if not (fresh := self._fresh(awaited, kept)):
                    break
                for received in fresh:
                    kept[received.sender] = received
                    add(received)
        except StalledError:
            who = names(self._missing(awaited, kept))
            self._log(f"round {awaited.round}: no {awaited.kind} from workers {who} within {awaited.timeout_s:.1f} s")
        return kept

    def close_round(self, kind: str, round: int, answers: Iterable[Received]) -> None:
        """Further answers are late; the deadline learns how long these have taken."""
        self.messages.close_round(kind, round)
        for received in answers:
            self.messages.note_answer(kind, round, received.at_s)

    def _message(self, kind: str, sender: int, round: int, tag: Mapping[str, float]) -> Received | None:
        received, term = self.messages.get(kind, sender, round), self.leadership.term
        if received is None:
            return None
        said = received.extras | received.fields
        # A leader that was started again finds answers to its former incarnation, perhaps of the same round.
        is_ours = said.get("term", term) == term and all(said.get(name) == value for name, value in tag.items())
        return received if is_ours else None

    def _fresh(self, awaited: Awaited, kept: Collection[int]) -> list[Received]:
        absent = [sender for sender in awaited.senders if sender not in kept]
        found = [self._message(awaited.kind, sender, awaited.round, awaited.tag) for sender in absent]
        return [received for received in found if received is not None]

    def _missing(self, awaited: Awaited, kept: Collection[int]) -> list[int]:
        """The senders whose answer may still come."""
        # A peer that said goodbye after this round has answered, but its answer may still be on another stream.
        live, now = self.roster.reached(awaited.round), self.roster.incarnations()
        return [
            sender
            for sender in awaited.senders
            if sender not in kept
            and sender in live
            and awaited.incarnations.get(sender, now.get(sender)) == now.get(sender)
            and not (awaited.refusal and self._message(awaited.refusal, sender, awaited.round, {}))
        ]

    def _is_over(self, awaited: Awaited, kept: Collection[int]) -> bool:
        missing = self._missing(awaited, kept)
        return not missing or len(kept) + len(missing) < awaited.least or self.leader() != self._bus.worker

    # --- leadership ---------------------------------------------------------------------------

    def leader(self) -> int | None:
        """The leader now, by the announcements that have come."""
        self._note_claims()
        may_lead = self._is_caught_up and len(self.roster.reached(0)) >= self._options.min_peers
        return self.leadership.leader({*self.roster.members(), *([self._bus.worker] if may_lead else [])})

    def newest(self) -> tuple[int, Received] | None:
        """The newest announcement in force, and its sender; None where there is none."""
        self._note_claims()
        newest = self._newest
        return (newest.sender, newest) if newest and self.is_in_force(newest.sender, newest) else None

    def _note_claims(self) -> None:
        """Note the claims of the announcements that have come since the last call: a wait asks several times."""
        if self.messages.arrivals == self._noted:
            return
        self._noted = self.messages.arrivals
        for received in self.messages.since(self._noted_s, ANNOUNCEMENTS):
            self._noted_s = max(self._noted_s, received.at_s)
            if not self.leadership.note(received.sender, term_of(received)):
                continue
            newest = self._newest
            if newest is None or not self.is_in_force(newest.sender, newest) or _place(newest) < _place(received):
                self._newest = received

    def is_in_force(self, sender: int, received: Received) -> bool:
        """Whether an announcement is one of the leader that we follow, or of one with a better claim."""
        return self.leadership.is_in_force(sender, term_of(received))

    def stats(self) -> dict[str, Any]:
        """Since the start: bytes, seconds, unused messages; now: the number of live peers."""
        return self.session.stats(self.screen) | {"staleness_mean": 0.0, "staleness_max": 0}


def _place(announcement: Received) -> tuple[int, bool]:
    """The place of an announcement among those of one leader: a round ends after it has begun."""
    return announcement.round, announcement.kind == "round_end"


def kept_entries(layout: RoundLayout) -> int:
    """How many entries a stream keeps."""
    return KEPT_VECTORS * max((layout.entries(kind) for kind in layout.kinds), default=1) + KEPT_FIELDS


def term_of(received: Received) -> int:
    """The term of an announcement; -1, which no leader has, where the message has none."""
    term = received.fields.get("term")
    return term if isinstance(term, int) and 0 <= term < 2**48 else -1
