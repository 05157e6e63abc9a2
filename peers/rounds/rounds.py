"""The communication of modes with a leader: publish, send and gather. All threads are internal.

    rounds.session.publish("round_start", t, {...})     one XADD, which every worker reads
    rounds.session.send(leader, "result", t, vector)    the direct stream for one peer
    rounds.gather(AwaitedAnswers(...), add)             until all live senders have answered, or a deadline
    rounds.post("model", t, {...})                      a state on a board, which retains the latest ones
    rounds.look_up(announcement, "model", t, ...)       read only by the workers that need it

One thread encodes and publishes, in call order. The reader threads decode messages, which are kept until the mode asks
for them (`peers.rounds.messages`). The main thread reads states. A worker that will need the next state prefetches it,
and so gets it as soon as it is posted.

A worker whose download of a state is slow says so by repeating its hello. While a joiner does, the leader posts no
later round, which would trim the state. The deadline of a gather is for stragglers, so it does not cut off a transfer
that most of the cohort is still busy with, or that a returning worker needs for its first answer.

Invariants: a gather ends by its deadline, or a lease after the last such transfer. Without a deadline it waits while
any peer works or transfers, and for the stall timeout after that. An answer counts only in its own round, or is counted
as late. A departed peer blocks nobody, and neither does one that hangs (`peers.membership.hangs`).
"""

import contextlib
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from peers import activity, timesheet
from peers.bus.interface import Bus
from peers.bus.states import Download, Vectors, read_state
from peers.errors import BusError, MessageError, StalledError
from peers.membership.roster import Roster, no_progress
from peers.membership.start import Start
from peers.options import Options
from peers.rounds.layout import ANNOUNCEMENTS, RoundLayout
from peers.rounds.leadership import Leadership
from peers.rounds.messages import READS, RoundMailbox
from peers.rounds.pace import ENDED, READING, ReadPace
from peers.session.session import Session
from peers.types import PeerMessage, RoundQuery
from peers.vectors.buffers import BufferPool
from peers.vectors.update_filter import UpdateFilter
from peers.wire.encode import encode_state
from peers.wording import names

# How many vectors, and how many small messages, a stream retains for a slow reader.
KEPT_VECTORS = 3
KEPT_MAPS = 64
MAPS_AFTER_VECTOR = 16
# How often a read of a state stops to check that its sender is still alive.
READ_TIMEOUT_S = 0.2
# A larger state is polled and decoded entry by entry, so that its reader does not hold it twice.
MAX_BUFFERED_BYTES = 32 * 2**20
DOWNLOAD_POLL_S = 0.01


class AwaitedAnswers(NamedTuple):
    """The answers for which a leader waits.

    Attributes:
        senders: the workers that were asked, excluding this one.
        timeout_s: the time until the deadline; infinite for none.
        incarnations: the incarnation in which each sender was asked, if known. A sender that has restarted since will
            not answer.
        least, grace_s: the deadline is extended by `grace_s` while there are fewer than `least` answers. The wait ends
            once that number is out of reach.
        tag: extras or fields that an answer must have.
        refusal: the kind of message with which a sender declines to answer.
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


class LeaderRounds:
    """One worker's side of a mode with rounds.

    Args:
        bus: this worker's bus. Call the rendezvous's `claim` and `meet` before `start`.
        leadership: chooses the leader.
        options: the timeouts. This worker does not lead while fewer than `min_peers` peers are alive or have finished.

    Attributes:
        roster: the peers; the main thread waits on it.
        session: publishes and sends.
        screen: the update filter for the answers; invalid messages are reported to it too.
    """

    def __init__(
        self,
        bus: Bus,
        layout: RoundLayout,
        leadership: Leadership,
        options: Options,
        log: Callable[[str], None],
    ):
        self._bus = bus
        self._layout = layout
        self._options = options
        self._log = log
        # The filter's history is local, so a new leader starts afresh. A study has few rounds, so it filters
        # before there is a running median.
        self.screen = UpdateFilter(
            bus.worker, options.norm_gate, options.offences, log=log, gates_early=options.begin_with is not None
        )
        self.leadership = leadership
        self.buffers = BufferPool()
        self.roster = Roster([peer for group in bus.servers for peer in group], options, log)
        self.messages = RoundMailbox(self.roster, self.screen.note_invalid)
        self.messages.hears = lambda sender: self.leader() in (bus.worker, sender)
        self.session = Session(bus, layout, self.messages, options, log, self.buffers)
        self.divergence = self.session.divergence
        # The latest valid announcement so far, the number of messages processed, and the latest arrival time.
        self._newest: PeerMessage | None = None
        self._processed_count, self._processed_at = 0, 0.0
        self._is_caught_up = True
        self._pace = ReadPace(self._report_read, options.lease_s / 4)
        self.keep_vectors(KEPT_VECTORS)

    def keep_vectors(self, count: int) -> None:
        """Set how many vectors each stream retains from its next entry on; 1 if its reader has all earlier ones."""
        layout = self._layout
        round_entries = sum(map(layout.board_layout.entries, layout.states))
        self._bus.configure(kept_entries(layout, count), layout.largest_payload_bytes(), round_entries=round_entries)

    # --- start and end ------------------------------------------------------------------------

    def start(self, start: Start, round: int) -> None:
        """Follow the peers and publish hello. A joining worker counts as caught up only after `note_caught_up`."""
        self._is_caught_up = start.kind != "join"
        for peer, incarnation in start.incarnations.items():
            self._bus.follow(peer, incarnation)
            self.roster.admit(peer, round, incarnation)
        self.session.hello(round, is_joining=not self._is_caught_up)
        self.session.read(start.incarnations)

    def close(self) -> None:
        """Stop the threads. The caller closes the bus."""
        self.session.close()

    def note_caught_up(self, round: int) -> None:
        """Announce that this worker has caught up, and so may lead."""
        self._is_caught_up = True
        self.session.hello(round, is_joining=False)

    def finish(self, round: int) -> None:
        """Say goodbye after a round, and wait for all peers' goodbyes so that the posted models stay readable."""
        self.session.finish(round, self.roster.live)

    # --- publishing ---------------------------------------------------------------------------

    def post(
        self,
        board: str,
        round: int,
        vectors: Mapping[str, np.ndarray],
        kept: int,
        extras: dict[str, float] | None = None,
        readers: int = 1,
    ) -> None:
        """Post a state, once no joining worker is reading an earlier round.

        Args:
            board, round, kept: as in `peers.bus.interface.Bus.post`.
            vectors: float32 vectors by name, as in the layout's `states`. The sender thread reads them later, as in
                `Session.publish`.
            extras: scalars to send with them.
            readers: how many peers will read it.
        """

        def write() -> None:
            with self._bus.count_readers(readers):
                self._bus.post(
                    round, encode_state(self._layout.board_layout, round, vectors, extras or {}), kept, board
                )

        self._await_joiners(before=round)
        self.session.submit(write)

    def _await_joiners(self, before: float) -> None:
        """Wait while a joining worker is reading a state of an earlier round than this."""

        def reading() -> list[int]:
            peers, now_s = self.roster.peers, time.monotonic()
            slow = [number for number, (round, _) in self.messages.slow_reads.copy().items() if round < before]
            joiners = [number for number in slow if peers[number].is_here and peers[number].is_joining]
            return [number for number in joiners if self._transfer_ends_s(number) > now_s]

        if reading():
            with contextlib.suppress(StalledError), self.roster.awaiting(reading):
                self.roster.until(lambda: not reading(), lambda: f"worker {names(reading())} to read the model")

    def _transfer_ends_s(self, peer: int) -> float:
        """The time at which a peer's transfer counts as ended, unless it shows further progress."""
        _, report = self.messages.slow_reads.get(peer, (0, ENDED))
        # One reply of a slow download may take longer than a lease, but its reader reports the end.
        limit_s = self._options.stall_timeout_s if report == READING else self._options.lease_s
        return self.roster.transferred_at(peer) + limit_s

    def clear(self, board: str) -> None:
        """Empty a board, so that a round can be posted there again, once no joining worker is reading a state."""
        self._await_joiners(before=math.inf)
        self.session.submit(lambda: self._bus.delete_board(board))

    def recycle(self, vectors: Iterable[np.ndarray]) -> None:
        """Return these vectors to the buffer pool once everything submitted so far has been published."""
        to_recycle = list(vectors)

        def give() -> None:
            for vector in to_recycle:
                self.buffers.give(vector)

        if self.session.is_idle():
            give()
        else:
            self.session.submit(give)

    def expect(self, announcement: PeerMessage, board: str, round: int) -> None:
        """Prefetch a state before its announcement, for a later `look_up`.

        A state that is posted within a second arrives immediately; a later one costs an extra round trip.

        Args:
            announcement: the newest announcement of the worker that will post it.
            board, round: as in `look_up`.
        """
        if self._is_large(self._layout.states):
            return
        # Any failure recurs in `look_up`, which reports it.
        with contextlib.suppress(BusError):
            self._bus.prefetch_rounds({announcement.sender: RoundQuery(announcement.incarnation, round, round, board)})

    def look_up(
        self, announcement: PeerMessage, board: str, round: int, names: Collection[str]
    ) -> tuple[Vectors, dict[str, float]]:
        """Read the state that an announcement refers to: float32 vectors by name, and their scalars.

        A state of the announced round may be posted after the announcement, but before the sender's next one. An older
        state has already been posted.

        Args:
            board, round: the board and round at which the sender posts the state.
            names: the names of the state's vectors.

        Raises:
            StalledError, BusError, MessageError: the state is missing, unreadable or corrupted.
        """
        is_joining = not self._is_caught_up
        self._pace.begin(round, is_joining and sum(map(self._layout.board_layout.entries, names)) > len(names))
        state = None
        try:
            state = self._read_state(announcement, board, round, names)
        finally:
            self._pace.end(is_lost=is_joining and state is None)
        return state

    def _read_state(
        self, announcement: PeerMessage, board: str, round: int, names: Collection[str]
    ) -> tuple[Vectors, dict[str, float]]:
        sender = announcement.sender
        query = RoundQuery(announcement.incarnation, round, round, board)
        timer = self.roster.start_timer(lambda: f"the state of round {round} of worker {sender}")
        layout = self._layout.board_layout
        download = (
            Download(self._bus, layout, sender, query, True, names, self.buffers) if self._is_large(names) else None
        )
        seen_bytes = self._bus.received_bytes
        has_failed = False

        def note_progress() -> int:
            """Return the bytes read since the last call."""
            nonlocal seen_bytes
            before_bytes, seen_bytes = seen_bytes, self._bus.received_bytes
            self._pace.note(seen_bytes - before_bytes)
            return seen_bytes - before_bytes

        def on_entry() -> None:
            nonlocal has_failed
            has_failed = False
            note_progress()
            timer.tick()
            activity.safe_point()

        # Read on the calling thread: handing over to another one would add two wake-ups to the critical path.
        with self.roster.waiting, activity.doing(timesheet.LINK):
            while True:
                self.roster.check()
                is_last = round < announcement.round or self.is_superseded(announcement)
                posted = None
                try:
                    if download is None:
                        # Short reads let this worker log and report a slow transfer, or time it out.
                        rounds = self._bus.poll_rounds(
                            {sender: query}, 0.0 if is_last else READ_TIMEOUT_S, reads_on=False
                        )
                        posted = rounds.get(sender)
                    elif (state := download.resume(on_entry)) is not None:
                        return state
                    else:
                        time.sleep(DOWNLOAD_POLL_S)
                    read_bytes = note_progress()
                    if posted is not None and posted.entries is not None:
                        return read_state(layout, posted, names, self.buffers)
                except (BusError, MessageError) as error:
                    # Retry once: the data may have been corrupted in transit, or the connection may be stale.
                    if has_failed or (isinstance(error, MessageError) and not error.is_damage):
                        raise
                    has_failed = True
                    continue
                if posted is not None or (is_last and not read_bytes):
                    raise StalledError(f"worker {sender} no longer has the state of round {round}")
                timer.tick()
                activity.safe_point()

    def _report_read(self, round: int, report: str) -> None:
        self.session.publish(
            "hello", round, {"is_joining": not self._is_caught_up, "is_replaying": False, READS: report}
        )

    def _is_large(self, names: Collection[str]) -> bool:
        """Whether a state with these vectors is decoded as it arrives, instead of being buffered first."""
        return sum(map(self._layout.board_layout.payload_bytes, names)) > MAX_BUFFERED_BYTES

    def is_superseded(self, announcement: PeerMessage) -> bool:
        """Whether the sender of an announcement is gone, or has made a later announcement."""
        if not self.roster.is_alive(announcement.sender, announcement.incarnation):
            return True
        newest = [self.messages.get(kind, announcement.sender) for kind in ANNOUNCEMENTS]
        return any(received.at_s > announcement.at_s for received in newest if received is not None)

    # --- gathering ----------------------------------------------------------------------------

    def gather(self, awaited: AwaitedAnswers, add: Callable[[PeerMessage], None]) -> dict[int, PeerMessage]:
        """Wait until all live senders have answered, the deadline passes, or another worker leads.

        Only a sender's first answer counts, and only if it is of the current term. A round may have several gathers;
        call `messages.close_round` after the last.

        Args:
            add: called with each answer as it arrives.

        Returns:
            The answers by sender.
        """
        answers: dict[int, PeerMessage] = {}
        began_s = time.monotonic()
        until_s = began_s + awaited.timeout_s

        def is_ready() -> object:
            return self._new_answers(awaited, answers) or self._is_gather_done(awaited, answers)

        def describe() -> str:
            return f"the {awaited.kind} {awaited.round} of workers {names(self._missing(awaited, answers))}"

        def collect(ends_s: Callable[[], float]) -> bool:
            """Take answers until the gather is done, or until the time `ends_s()`; returns whether it is done."""
            while True:
                end_s = ends_s()
                try:
                    if math.isinf(end_s):
                        self.roster.until(is_ready, describe)
                    else:
                        self.roster.until(is_ready, describe, end_s - time.monotonic(), no_progress)
                except StalledError:
                    if ends_s() > end_s:
                        continue
                    return False
                if not (fresh := self._new_answers(awaited, answers)):
                    return True
                for received in fresh:
                    answers[received.sender] = received
                    self._note_contribution(received)
                    add(received)

        def unanswered() -> list[int]:
            return self._missing(awaited, [*answers, *(one.sender for one in self._new_answers(awaited, answers))])

        with self.roster.awaiting(unanswered):
            if collect(lambda: until_s + (awaited.grace_s if len(answers) < awaited.least else 0.0)):
                return answers

        opened_s = self.messages.opened_at.get(awaited.kind, began_s)
        are_most_missing = 2 * len(answers) < len(awaited.senders)

        def transfers_end_s() -> float:
            missing = self._missing(awaited, answers)
            excused = [sender for sender in missing if are_most_missing or self.roster.is_returning(sender)]
            busy = [sender for sender in excused if self.roster.transferred_at(sender) >= opened_s]
            return max(map(self._transfer_ends_s, busy), default=began_s)

        with self.roster.awaiting(unanswered):
            is_late = transfers_end_s() <= time.monotonic() or not collect(transfers_end_s)
        if is_late:
            who = names(self._missing(awaited, answers))
            waited_s = time.monotonic() - began_s if math.isinf(awaited.timeout_s) else awaited.timeout_s
            self._log(f"round {awaited.round}: no {awaited.kind} from workers {who} within {waited_s:.1f} s")
            # A worker that hangs would cost each round its deadline.
            activity.current().note_waiting(math.inf)
        return answers

    def _note_contribution(self, received: PeerMessage) -> None:
        if received.incarnation == self.roster.peers[received.sender].incarnation:
            self.roster.note_contribution(received.sender, received.round)

    def _find_answer(self, kind: str, sender: int, round: int, tag: Mapping[str, float]) -> PeerMessage | None:
        received = self.messages.get(kind, sender, round)
        term = self.leadership.term
        if received is None:
            return None
        values = received.extras | received.fields
        # A restarted leader may find answers to its previous incarnation, even for the same round.
        is_ours = values.get("term", term) == term and all(values.get(name) == value for name, value in tag.items())
        return received if is_ours else None

    def _new_answers(self, awaited: AwaitedAnswers, answers: Collection[int]) -> list[PeerMessage]:
        absent = [sender for sender in awaited.senders if sender not in answers]
        messages = [self._find_answer(awaited.kind, sender, awaited.round, awaited.tag) for sender in absent]
        return [received for received in messages if received is not None]

    def _missing(self, awaited: AwaitedAnswers, answers: Collection[int]) -> list[int]:
        """Return the senders whose answer may still arrive."""
        # A peer that said goodbye after this round has answered, but the answer may still be unread on its direct
        # stream.
        live = self.roster.live_or_finished(awaited.round)
        current = self.roster.incarnations()
        return [
            sender
            for sender in awaited.senders
            if sender not in answers
            and sender in live
            and awaited.incarnations.get(sender, current.get(sender)) == current.get(sender)
            and not (awaited.refusal and self._find_answer(awaited.refusal, sender, awaited.round, {}))
        ]

    def _is_gather_done(self, awaited: AwaitedAnswers, answers: Collection[int]) -> bool:
        missing = self._missing(awaited, answers)
        if math.isinf(awaited.timeout_s) and self.is_outbid():
            return True
        return not missing or len(answers) + len(missing) < awaited.least or self.leader() != self._bus.worker

    # --- leadership ---------------------------------------------------------------------------

    def leader(self) -> int | None:
        """Return the current leader, according to the announcements received."""
        self._process_claims()
        may_lead = self._is_caught_up and len(self.roster.live_or_finished(0)) >= self._options.min_peers
        return self.leadership.leader({*self.roster.members(), *([self._bus.worker] if may_lead else [])})

    def is_outbid(self) -> bool:
        """Whether a member follows a later term, of a leader that this worker has lost. It answers no earlier one."""
        with self.roster.lock:
            return self.roster.arbiter is not None and self.roster.arbiter.highest_term() > self.leadership.term

    def outbid(self) -> None:
        """Before this worker leads: make its next term later than any that a member follows."""
        with self.roster.lock:
            if self.roster.arbiter and (term := self.roster.arbiter.highest_term()) > self.leadership.term:
                self.leadership.vacate(term)

    def newest(self) -> tuple[int, PeerMessage] | None:
        """Return the sender of the latest valid announcement and the announcement itself, or None."""
        self._process_claims()
        newest = self._newest
        return (newest.sender, newest) if newest and self.has_best_claim(newest.sender, newest) else None

    def _process_claims(self) -> None:
        """Process the leadership claims that are new since the last call; a wait calls this repeatedly."""
        if self.messages.arrivals == self._processed_count:
            return
        self._processed_count = self.messages.arrivals
        last = self._newest
        if (
            last
            and self.roster.arbiter
            and self.has_best_claim(last.sender, last)
            and not self.messages.is_from_member(last)
        ):
            # A rival of the same term, which could not hear it, may lead on.
            self.leadership.vacate(term_of(last))
        for received in self.messages.since(self._processed_at, ANNOUNCEMENTS):
            self._processed_at = max(self._processed_at, received.at_s)
            if not self.leadership.note(received.sender, term_of(received)):
                continue
            self._note_contribution(received)
            newest = self._newest
            if (
                newest is None
                or not self.has_best_claim(newest.sender, newest)
                or _announcement_order(newest) < _announcement_order(received)
            ):
                self._newest = received

    def has_best_claim(self, sender: int, received: PeerMessage) -> bool:
        """Whether an announcement is from the current leader, or from one with a better claim."""
        return self.leadership.has_best_claim(sender, term_of(received))

    def stats(self) -> dict[str, Any]:
        """Return the cumulative bytes, seconds and unused messages, and the current number of live peers."""
        return self.session.stats(self.screen) | {"staleness_mean": 0.0, "staleness_max": 0}


def _announcement_order(announcement: PeerMessage) -> tuple[int, bool]:
    """The sort key for one leader's announcements: by round, with the end after the start."""
    return announcement.round, announcement.kind == "round_end"


def kept_entries(layout: RoundLayout, vectors: int = KEPT_VECTORS) -> int:
    entries = max((layout.entries(kind) for kind in layout.kinds), default=1)
    return vectors * entries + KEPT_MAPS if vectors > 1 else max(entries + MAPS_AFTER_VECTOR, KEPT_MAPS)


def term_of(received: PeerMessage) -> int:
    """Return an announcement's term, or -1, which no leader has, if it is missing or invalid."""
    term = received.fields.get("term")
    return term if isinstance(term, int) and 0 <= term < 2**48 else -1
