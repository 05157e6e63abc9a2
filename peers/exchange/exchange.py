"""The exchange of a vector, round by round. Callers need no locks: all threads are internal.

    values of round t -> offer(t): copy out one part -> wait until every member's clock >= t - slack -> collect

The exchange rule (`peers.exchange.gradients`, `peers.exchange.parameters`) decides which values are sent and how
received ones are applied. This module runs the rounds, and handles starting, joining, helping others to join, and
finishing. The main thread copies parts out, and applies their sums. Encoding, publishing, reading and decoding run on
background threads (`peers.session.session`), and so do large sums (`peers.exchange.early_sums`).

A checkpoint waits for no peer (`peers.exchange.sent`). Beyond `Options.replay_rounds`, a round is deleted from the
outbox once every peer has applied it. That needs no acknowledgement: a peer publishes round t only after it has applied
round t - 1 - slack.

With slack 0 every worker applies exactly the rounds up to t, summed in worker order, so the run is bitwise
reproducible.

Sources: Ako (SoCC 2016, section 3) for partial exchange, Ho et al. (NIPS 2013) for the bound. The published DEGAN code
reads and swaps its inbox without a lock, which loses and duplicates gradients; here a contribution has one owner at any
time.
"""

import time
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

import numpy as np

from peers import activity, timesheet
from peers.bus.interface import Bus
from peers.bus.states import Vectors
from peers.errors import StalledError
from peers.exchange import in_flight
from peers.exchange.auto import AutoParts, queued_s
from peers.exchange.bound import Bound
from peers.exchange.diloco import DilocoRule, label_of
from peers.exchange.gradients import GradientMessages
from peers.exchange.inbox import Inbox
from peers.exchange.joining import HelperProgress, merge_rule_vectors, split_rule_vectors
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.exchange.parameters import ParameterRule
from peers.exchange.rule import ExchangeRule, OutgoingPart, Owner
from peers.exchange.sent import SentRounds
from peers.membership.join import SECOND, Joiner, JoinState
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.rules.gradients import GradientRule
from peers.rules.remote import Remote
from peers.rules.weights import Sent, WeightRule
from peers.session.session import Session
from peers.types import Buffer, Cursor, PeerMessage
from peers.vectors import reduce as robust
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from peers.vectors.pool import VECTOR_LOCK
from peers.vectors.update_filter import UpdateFilter
from peers.wire.header import MAX_ROUND

Load = Callable[[Vectors, dict[str, Any]], None]

# The final flush of a larger vector of parameters is exchanged in batches of about this many values.
FLUSH_VALUES = 2**22


class Exchange:
    """One worker's side of the exchange of a vector.

    Args:
        bus: this worker's bus. Call the rendezvous's `claim` and `meet` before `start`.
        layout: the message layout that all workers share. If it allows several numbers of parts, the workers choose one
            automatically.
        initial: the initial vector of every worker, float32 (size,); used only by the parameter rule.
        options: the rule, staleness bound, reduction and timeouts.

    Attributes:
        roster: the peers; the main thread waits on it.
        bound: the staleness bound.
        pending: for `own: lookahead`; else None.
        work: in a stream (`Options.outer`), that of the pass before the next `exchange`.
    """

    def __init__(
        self, bus: Bus, layout: ExchangeLayout, initial: np.ndarray, options: Options, log: Callable[[str], None]
    ):
        self._bus = bus
        self._layout = layout
        self._options = options
        self._log = log
        # How many rounds may be in flight under the bound; 0 without one.
        self._delay = options.slack or 0
        peers = [peer for group in bus.servers for peer in group]
        self.roster = Roster(peers, options, log)
        self.bound = Bound(self.roster, options.slack)
        self._schedule = layout.schedule
        self._auto = AutoParts(options.slack) if layout.parts else None
        self._buffers = BufferPool(2 * len(peers) + 4)
        self._rule = make_rule(options, bus.worker, layout, initial, self._buffers, log)
        self.pending = self._rule.pending
        self._stream = self._rule if isinstance(self._rule, DilocoRule) else None
        self._inbox = Inbox(bus.worker, self.roster, self._auto, self._rule.screen.note_invalid, self._rule.prepare)
        self._session = Session(bus, layout, self._inbox, options, log, self._buffers)
        self.divergence = self._session.divergence
        if isinstance(self._rule, ParameterRule):
            self._rule.divergence = self.divergence
        elif isinstance(self._rule, GradientMessages):
            self._rule.roster = self.roster
        self.work = 1.0
        self._round = 0
        # The round of the last call of `serve`.
        self._served_after = -1
        # How far each peer's messages have been applied.
        self._cursors: dict[int, Cursor] = {}
        # The round of the last `complete` call, and the peers' and this worker's in-flight parts from a checkpoint.
        self._completed: int | None = None
        self._restored: list[PeerMessage] = []
        self._own_in_flight: tuple[Vectors, dict[str, Any]] | None = None
        # Whether the loaded checkpoint may lack parts that the peers publish again.
        self._awaits_repeats = False
        # The round that is being published directly from the caller's array; 0 for none.
        self._borrowed_round = 0
        self._sent = SentRounds(self._delay, options.keep_rounds, self._buffers)
        # Whether the rounds have gone beyond the last step.
        self._is_flushed = False
        # Without a staleness bound: each peer's latest model buffers, such as BatchNorm statistics.
        self._newest_states: dict[int, np.ndarray] = {}
        self._computed_s = 0.0
        self._returned_at = time.monotonic()
        self._staleness: list[int] = []
        outbox = layout.outbox(options)
        bus.configure(outbox.entries, layout.largest_payload_bytes(), outbox.least_entries)

    # --- start --------------------------------------------------------------------------------

    def start(
        self,
        start: Start,
        round: int,
        sizes: dict[str, int] | None = None,
        load: Load | None = None,
        unwanted: Collection[str] = (),
    ) -> int:
        """Follow the peers and publish hello. Returns the round after which this worker continues.

        Afterwards the worker has a round number and a cursor into every peer's stream: at the start of the streams,
        from its own checkpoint, or from a helper's state.

        Args:
            round: the last round of the loaded checkpoint; 0 for a fresh start.
            sizes: for a join, the sizes of the helper's vectors by name.
            load: for a join, called with the helper's vectors and values.
            unwanted: for a join, the vectors of `sizes` that the helper need not send.

        Raises:
            StalledError, BusError, MessageError: for a join, the helper's state did not arrive; repeat the rendezvous.
        """
        self._round = round
        is_joining = start.kind == "join"
        self._rule.begin(round)
        if self._own_in_flight is not None:
            self._rule.load_in_flight(*self._own_in_flight)
            self._completed = None if self._awaits_repeats else round
            self._own_in_flight = None
        self._inbox.resumed_after = round if start.kind == "together" else 0
        repeated = dict(self._sent.in_flight)
        self._sent.newest = round
        self._session.hello(round - len(repeated), is_joining, start.kind == "replay")
        for earlier, entries in repeated.items():
            self._session.submit(partial(self._append, earlier, entries))
        if is_joining:
            assert load is not None, "a join needs a load function"
            self._join(start, sizes or {}, load, unwanted)
            return self._round

        if start.kind == "together" or not self._cursors:
            self._cursors = {
                peer: Cursor(incarnation, self._received_before(peer, round), 0)
                for peer, incarnation in start.incarnations.items()
            }
        self._read_peers()
        return self._round

    def _read_peers(self) -> None:
        for peer, cursor in self._cursors.items():
            self._bus.follow(peer, cursor.incarnation, cursor.sequence)
            self.roster.admit(peer, cursor.round, cursor.incarnation)
        self._session.read({peer: cursor.incarnation for peer, cursor in self._cursors.items()})

    def _received_before(self, peer: int, round: int) -> int:
        """The peer's last round that this worker has from its checkpoint; the peer's hello says what it repeats."""
        if not self._awaits_repeats or peer not in self._cursors:
            return round
        return min(round, max(self._cursors[peer].round, round - self._delay))

    def _join(self, start: Start, sizes: dict[str, int], load: Load, unwanted: Collection[str]) -> None:
        progress: HelperProgress

        def welcome(state: JoinState) -> None:
            nonlocal progress
            incarnation = start.incarnations[state.helper]
            progress = HelperProgress.from_plain(state.facts, state.helper, incarnation, self._bus.worker)
            self._load_parts(progress.parts)
            self._round, self._cursors = progress.round, progress.cursors
            if progress.stop_at is not None:
                self.roster.stop(progress.stop_at)

        def adopt(state: JoinState) -> int:
            caller_vectors, rule_vectors = split_rule_vectors(state.vectors)
            self._rule.load_shared(rule_vectors, progress.rule, state.helper, self._round, progress.applied)
            load(caller_vectors, progress.values)
            self._sent.newest = self._round
            return self._round

        def enter() -> None:
            self._read_peers()
            self._session.hello(self._round, is_joining=False)

        sizes = merge_rule_vectors(sizes, self._rule.shared_sizes())
        follow = self._follow if self._stream else None
        # A lost worker may have been ahead of the helper; see `_due_requests`.
        delay = 2 * self._delay
        ask = partial(self._session.ask_for_state, unwanted=unwanted)
        joiner = Joiner(sizes, ask, adopt, welcome, enter, follow, delay, unwanted=unwanted)
        self._session.handshake.join(start, joiner)

    def _follow(self) -> None:
        """Pass the rounds that a member has published, without contributing. Their contributions stay in the inbox."""
        # With slack 0, two joiners would wait for each other's clock.
        slack = max(1, self._delay)
        while not self.bound.awaited(self._round + 1, slack) and self._is_published(self._round + 1):
            self._round += 1
            self._session.publish("clock", self._round, {"is_following": True})

    def _is_published(self, round: int) -> bool:
        """Whether a peer's contribution to this round has arrived, other than a final one."""
        for peer in self.roster.peers:
            part = self._inbox.get("part", peer, round)
            if part is None:
                continue
            label = label_of(part)
            if label and label.sent is not Sent.FINAL:
                return True
        return False

    def catch_up(self, values: np.ndarray | Remote) -> None:
        """After a join: set the weights to the shared ones; in a stream, with the rounds during the download."""
        self._rule.adopt_shared(values)
        if self._stream:
            self.bound.wait(self._round)
            self._collect(self._rule.through(self._round, False), 0, values)

    def begin_apart(self) -> None:
        """Before the `start` of a stream: the workers' initial weights may differ."""
        if self._stream:
            self._stream.align()

    @property
    def weight_rule(self) -> WeightRule:
        """That of a stream."""
        assert self._stream is not None, "only a stream has one"
        return self._stream.weights

    @property
    def contributors(self) -> tuple[int, ...]:
        """The workers in the latest mean of parameters, or of delayed gradients."""
        if isinstance(self._rule, ParameterRule | GradientMessages):
            return self._rule.contributors
        return ()

    def serve(self, make_state: Callable[[], tuple[Vectors, dict[str, Any]]]) -> None:
        """Send this worker's state to the peers that requested it, and admit them. Call it between two steps.

        Args:
            make_state: returns float32 vectors by name, whose ownership passes to this object, and a small dict of
                values.
        """
        for peer, incarnation in self._due_requests().items():
            caller_vectors, values = make_state()
            rule_vectors, rule_values = self._rule.shared()
            members, lost = set(self.roster.members()) - {peer}, self.roster.table.lost
            # A member's lost incarnation may have published a part that nobody has applied.
            cursors = {p: at for p, at in self._cursors.items() if p in members and (p, at.incarnation) not in lost}
            applied = self._rule.applied(self._round)
            if self._stream:
                for sender, parts in self._inbox.messages_by_sender("part").items():
                    if sender != peer and self.roster.peers[sender].last is not None:
                        # It has finished, but its last parts will still move the shared weights.
                        cursors[sender] = Cursor(parts[-1].incarnation, applied, 0)
            vectors = merge_rule_vectors(caller_vectors, rule_vectors)
            progress = HelperProgress(
                self._round, applied, values, rule_values, self.roster.stop_at, cursors, self._parts_state()
            )
            # All workers wait for the peer from the next round on, because they read `admit` before that round.
            self._session.publish("admit", self._round, {"worker": peer, "incarnation": incarnation})
            self.roster.admit(peer, self._round, incarnation, is_late=True)
            give = partial(self._session.handshake.give, peer, incarnation)
            welcome = partial(self._welcome, progress)
            if self._stream:
                give({}, welcome)
                give(vectors, dict, SECOND)
            else:
                give(vectors, welcome)

    def _due_requests(self) -> dict[int, str]:
        """The requests to serve now. They wait until this worker has applied the parts that a joiner cannot read.

        Without those parts the joiner's weights would differ from the members'.
        """
        is_paused = self._served_after == self._round
        self._served_after = self._round
        with self.roster.lock:
            orphans = []
            if self._rule.applied(self._round) < self._round:
                orphans = self._inbox.orphans(reads_finished=bool(self._stream))
            if orphans:
                if not is_paused:
                    return {}
                # This worker takes no round until a peer has joined.
                self._inbox.discard(orphans)
            return self._inbox.take_requests()

    def _welcome(self, progress: HelperProgress) -> dict[str, Any]:
        """Add this outbox's cursor behind the last applied part. Runs on the sender thread."""
        # From there the joiner also reads the `admit` of every member that has no cursor yet.
        return progress.to_plain() | {"sequence": self._sent.ends.get(progress.applied, 0)}

    def is_held_up(self) -> bool:
        """Whether the next round would wait for a peer."""
        return bool(self.bound.awaited(self._round + 1))

    # --- one round ----------------------------------------------------------------------------

    def exchange[Vector: np.ndarray | Remote](
        self, values: Vector, is_sync_point: Callable[[], bool] = lambda: False
    ) -> Vector:
        """Run one round: publish a part of the values, apply the received parts in place, and return the values.

        Args:
            values: float32 (size,): the gradient, or the parameters after this worker's own step. For a
                `peers.rules.remote.Remote`, the sender thread waits for the copy of the outgoing part.
            is_sync_point: called once the bound is satisfied. If it returns True, the round waits for every member to
                reach this round, and applies all parts at once. This changes the result; `complete` and `state`
                do not.
        """
        self._computed_s += time.monotonic() - self._returned_at
        self._round += 1
        round = self._round
        if self._options.is_solo:
            self.roster.check()
            return values
        if self._stream:
            self._stream.end_pass(round, self.work)
            self._collect_before(round, values)
        self._offer(round, values)
        values = self._collect(*self._wait_for_bound(round, is_sync_point), values)
        if self._auto is not None:
            self._decide_parts(self._auto, round)
        self._returned_at = time.monotonic()
        return values

    def _collect_before(self, round: int, values: np.ndarray | Remote) -> None:
        """In a stream a contribution is sent after the round that is due, and builds on its part's earlier ones."""
        if self._options.slack:
            self._collect(*self._wait_for_bound(round, lambda: False), values)
            earlier = round - self._schedule.parts
            with activity.doing(timesheet.UPLOAD):
                self.roster.until(
                    lambda: self._rule.is_ready(earlier), lambda: f"this worker's own round {earlier} to be published"
                )

    def _offer(self, round: int, values: np.ndarray | Remote) -> None:
        outgoing = self._rule.offer(round, self._schedule.slice(round), values)
        extras: dict[str, float] = {}
        if self._auto is not None:
            extras = {"p": float(self._schedule.parts), "w": float(self._auto.proposal)}
            self._auto.note(self._bus.worker, round, self._auto.proposal)
        self._borrowed_round = outgoing.round if outgoing.owner is Owner.CALLER else 0
        self._session.submit(lambda: self._publish(outgoing, extras))

    def _publish(self, outgoing: OutgoingPart, extras: dict[str, float]) -> None:
        """Encode and publish a round, and return its array to its owner. Runs on the sender thread."""
        entries = self._rule.encode(outgoing, extras)
        pooled = outgoing.values if outgoing.owner is Owner.POOL else None
        if self._options.slack and not self._is_flushed:
            entries = list(entries)
            if self._layout.codec.is_exact:
                # The entries are views of the array.
                self._sent.hold(outgoing.round, entries, pooled)
            else:
                self._sent.hold(outgoing.round, entries, None)
                if pooled is not None:
                    self._buffers.give(pooled)
            pooled = None
        self.roster.touch()

        self._trim_applied(outgoing.round)
        self._append(outgoing.round, entries)
        if outgoing.owner is Owner.CALLER:
            self._borrowed_round = 0
        elif pooled is not None:
            self._buffers.give(pooled)
        self.roster.touch()

    def _append(self, round: int, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        self._bus.publish(entries)
        self._sent.note(round, self._bus.sequence)

    def _trim_applied(self, round: int) -> None:
        """Before publishing a round, delete those that every worker has applied. Runs on the sender thread."""
        slack, replayable = self._options.slack, self._options.replay_rounds
        # The rounds of a flush are published without waiting, so they acknowledge nothing.
        if slack is not None and replayable is not None and not self._is_flushed:
            slowest = min(round, self._slowest_clock())
            self._trim(min(slowest - 1 - slack, round - replayable))

    def _slowest_clock(self) -> int:
        """The lowest clock of the peers that read this outbox; a lost peer may come back."""
        with self.roster.lock:
            peers = self.roster.peers.values()
            return min((peer.clock for peer in peers if peer.takes_part or peer.is_lost), default=MAX_ROUND)

    def _trim(self, through: int) -> None:
        """Delete the outbox's entries up to the end of a round. Runs on the sender thread."""
        end = self._sent.ends.get(through)
        if end is not None:
            self._bus.trim(end)

    def _wait_for_bound(self, round: int, is_sync_point: Callable[[], bool]) -> tuple[int, int]:
        """Wait for the bound. Returns the last round to apply, and the number of peers in the mean."""
        contributors = self.bound.wait(round)
        is_synchronous = self._options.slack is not None and is_sync_point()
        if is_synchronous:
            contributors = self.bound.wait(round, slack=0)
        through = self._rule.through(round, is_synchronous)
        with activity.doing(timesheet.UPLOAD):
            self.roster.until(
                lambda: not self._borrowed_round and self._rule.is_ready(through),
                lambda: f"this worker's own round {self._round} to be published",
            )
        return through, len(contributors)

    def _collect[Vector: np.ndarray | Remote](self, through: int, peer_count: int, values: Vector) -> Vector:
        self.roster.check()
        items = self._inbox.take("part", through)
        for item in items:
            self._staleness.append(max(0, self._round - item.round))
            self._cursors[item.sender] = Cursor(item.incarnation, item.round, item.last_sequence)
        if self._restored:
            items += [item for item in self._restored if item.round <= through]
            items.sort(key=lambda item: (item.sender, item.round))
            self._restored = [item for item in self._restored if item.round > through]
        with VECTOR_LOCK:
            values = self._rule.collect(through, values, items, peer_count)
        for item in items:
            if item.values.dtype == np.float32:
                self._buffers.give(item.values)
        return values

    def _decide_parts(self, auto: AutoParts, step: int) -> None:
        """Measure the finished step, and change the number of parts together with the other workers."""
        busy_s = self._bus.read_busy_s, self._bus.publish_busy_s
        auto.measure(self._schedule, self._computed_s, queued_s(), *busy_s, time.monotonic())
        schedule = auto.decide(self._schedule, step)
        if schedule is not self._schedule:
            self._log(f"parts {self._schedule.parts} -> {schedule.parts} after step {step}")
            self._reschedule(schedule)

    def _reschedule(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._rule.reschedule(schedule)

    def _parts_state(self) -> dict[str, Any]:
        return {} if self._auto is None else self._auto.to_plain(self._schedule)

    def _load_parts(self, plain: dict[str, Any]) -> None:
        if self._auto is not None:
            self._reschedule(self._auto.load_plain(plain, self._schedule))

    def complete(self) -> None:
        """With a bound, wait for all parts up to this round: a barrier, after which `state` includes them."""
        if self._options.slack is not None:
            self.bound.wait(self._round, slack=0)
            self._completed = self._round

    def average(self, values: np.ndarray) -> np.ndarray:
        """Average a small vector of this round, such as BatchNorm statistics, over the members.

        Args:
            values: float32 (layout.state_size,).
        """
        if not values.size:
            return values
        own = values.copy()
        round = self._round
        slack = self._options.slack
        self._session.publish("state", round, own)

        def missing() -> list[int]:
            # A peer that was admitted in this round sends no state for it.
            return [peer for peer in self.roster.members(round) if self._inbox.get("state", peer, round) is None]

        if slack is None:
            # Do not wait: use each peer's latest state.
            self._newest_states |= {item.sender: item.values for item in self._inbox.take("state", MAX_ROUND)}
            states = dict(self._newest_states)
        else:
            with self.roster.awaiting(missing):
                self.roster.until(lambda: not missing(), lambda: f"the buffers of workers {missing()} at round {round}")
            states = {item.sender: item.values for item in self._inbox.take("state", round) if item.round == round}
        states[self._bus.worker] = own
        total: Any = sum(states[worker] for worker in sorted(states))
        return np.asarray(total / np.float32(len(states)), np.float32)

    def ask_to_stop(self, step: int) -> None:
        """Propose a common last step: the earliest step that no worker can have passed yet."""
        at = step + 1 + self._delay
        self.roster.stop(at)
        self._session.publish("stop", at, {})

    # --- end ----------------------------------------------------------------------------------

    def finish[Vector: np.ndarray | Remote](self, values: Vector, may_batch: bool = True) -> Vector | None:
        """Publish the unsent values, collect the peers' remaining ones, and return what is left to apply or load.

        Waits for the members to finish; see `Session.finish`. Those that have not are counted as `unfinished`.

        Args:
            values: zeros for gradients, or the current parameters; float32 (size,), changed in place.
            may_batch: whether a large vector may save memory, for which this worker awaits the others' goodbyes.

        Returns:
            The values, or None if nothing was left.
        """
        is_batched = self._flush(values, may_wait=may_batch)
        last = self._round
        # After batches, a goodbye also says that its sender has read everything.
        unfinished = self.roster.members if is_batched else partial(self.bound.unfinished, last)
        missing = self._session.finish(last, unfinished, self._options.slack is not None, is_result=True)
        if is_batched and self._slowest_clock() == MAX_ROUND:
            self._session.submit(partial(self._trim, last))
            self._session.drain()
        if missing:
            self._inbox.count("unfinished", missing)
        has_any = bool(self._inbox.messages_by_sender("part") or self._restored)
        values = self._collect(self._rule.through(last, True), len(self.bound.contributors(last)), values)
        if self._rule.has_flush_result() or has_any:
            return values
        return None

    def finish_anytime(self, values: np.ndarray) -> None:
        """End a stream whose last round nobody knows. Workers that finish ignore those that continue."""
        if self._stream and self._options.slack:
            # The parts in flight take their outer step, and keep any steps since the last round.
            self._stream.end_pass(self._round + 1, 0.0)
            self._collect(*self._wait_for_bound(self._round, lambda: True), values)
        self.finish(values, may_batch=not self._options.slack)
        values[:] = self.weight_rule.shared

    def leave(self, is_resumable: bool = False) -> None:
        """Leave in the middle of the run.

        Args:
            is_resumable: whether all workers stop together and can resume, so the gradient window is kept. Otherwise it
                is flushed, because the peers continue without this worker.
        """
        if not is_resumable and self._options.exchange == "gradients":
            self._flush(np.zeros(self._schedule.size, np.float32))
        self._session.leave(self._round)

    def _flush(self, values: np.ndarray | Remote, may_wait: bool = False) -> bool:
        """Publish every part that may still have values to send. Returns whether all were exchanged in batches."""
        self._is_flushed = True
        if self._options.is_solo:
            return False
        is_batched = may_wait and self._can_flush_in_batches()
        batch = -(-FLUSH_VALUES // max(1, self._schedule.largest.size))
        applied = self._round
        last = self._round + self._rule.begin_flush()
        while self._round < last:
            self._round += 1
            self._offer(self._round, values)
            ends_batch = self._round in (applied + batch, last)
            if is_batched and ends_batch:
                is_batched = self._apply_batch(values, applied)
                applied = self._round
        return is_batched

    def _can_flush_in_batches(self) -> bool:
        if self._options.exchange != "parameters" or self._options.slack is None:
            return False
        if self._schedule.size <= FLUSH_VALUES:
            return False
        # A pending round would change the weights between two batches.
        return self._rule.applied(self._round) == self._round

    def _apply_batch(self, values: np.ndarray | Remote, applied: int) -> bool:
        """Wait for the flush's rounds after `applied`, and apply them. Returns False if they are overdue."""
        round = self._round
        try:
            self.roster.until(
                lambda: not self.bound.unfinished(round) and self._rule.is_ready(round),
                lambda: f"the final weights of workers {self.bound.unfinished(round)}",
                self._options.finish_timeout_s,
                self.roster.any_progress,
            )
        except StalledError:
            self.roster.check()
            return False
        self._collect(round, len(self.bound.contributors(round)), values)
        if self._slowest_clock() >= round:
            self._session.submit(partial(self._trim, applied))
        return True

    def close(self) -> None:
        """Stop the threads. The caller closes the bus."""
        self._session.close()

    # --- state and statistics -----------------------------------------------------------------

    def state(self) -> tuple[Vectors, dict[str, Any]]:
        """Return the checkpoint state: unsent values, cursors and in-flight parts. It waits for no peer.

        The arrays may be the exchange's own, and are valid until the next round.
        """
        if self._options.is_solo:
            return self.interim_state()
        is_complete = self._completed == self._round
        is_open = self._options.slack is not None and not is_complete and not self._is_flushed
        if is_open and self._delay > 0 and self._options.exchange == "parameters":
            # The upload continues behind the checkpoint and the next step.
            with activity.doing(timesheet.UPLOAD):
                self.roster.until(
                    lambda: self._sent.newest >= self._round, lambda: "this worker's own part to be encoded"
                )
        else:
            self._session.drain()

        arrays, rule = self._rule.state()
        cursors = dict(self._cursors)
        values: dict[str, Any] = {"rule": rule, "parts": self._parts_state()}
        if is_complete or is_open:
            unapplied = []
            if is_complete:
                received = self._inbox.messages_by_sender("part").values()
                unapplied = [one for some in received for one in some if one.round <= self._round]
            cursors |= {one.sender: Cursor(one.incarnation, one.round, one.last_sequence) for one in unapplied}
            peer_arrays, values["in_flight"] = in_flight.to_state("in_flight", [*self._restored, *unapplied])
            rule_arrays, values["own_in_flight"] = self._rule.in_flight()
            arrays |= peer_arrays | rule_arrays
        if is_open:
            payloads, values["sent"] = self._sent.state()
            arrays |= payloads
        return arrays, values | {"followed": {str(peer): cursor.to_plain() for peer, cursor in cursors.items()}}

    def interim_state(self) -> tuple[Vectors, dict[str, Any]]:
        """Like `state`, without the parts in flight. It needs no Redis, and is valid at any `activity.safe_point`."""
        arrays, rule = self._rule.state()
        if self._options.is_solo:
            # No round has moved the shared weights. If the run resumes with peers, they are this worker's weights.
            arrays.pop("reference", None)
            rule |= {"is_solo": True}
        return arrays, {"rule": rule, "parts": self._parts_state(), "drops_in_flight": True}

    def load_state(self, arrays: Vectors, values: dict[str, Any]) -> None:
        """The inverse of `state`. Call it before `start`. Add `drops_in_flight` if the peers' numbers have changed."""
        self._load_parts(values["parts"])
        self._rule.load_state(arrays, values["rule"])
        if values.get("drops_in_flight") or self._options.is_solo:
            self._rule.drop_in_flight()
            return
        self._cursors = {int(peer): Cursor.from_plain(plain) for peer, plain in values["followed"].items()}
        if "in_flight" in values:
            self._restored = in_flight.from_state("in_flight", arrays, values["in_flight"])
            self._own_in_flight = arrays, values["own_in_flight"]
        self._awaits_repeats = "sent" in values
        self._sent.load_state(arrays, values.get("sent", []), self._layout.fingerprint)

    def note_loaded(self, weights: np.ndarray | Remote) -> None:
        """After `load_state`, with the checkpoint's weights; see `WeightRule.complete`."""
        if isinstance(self._rule, ParameterRule):
            self._rule.weights.complete(weights)

    def stats(self) -> dict[str, Any]:
        """Return the exchange's statistics.

        Staleness covers the time since the last call. Bytes, seconds and dropped messages are cumulative. The number of
        parts and each peer's lag are current values.
        """
        staleness, self._staleness = self._staleness, []
        session_stats = self._session.stats(self._rule.screen)
        if self._stream:
            session_stats["void_rounds"] = self._stream.void_rounds
        members = self.roster.members()
        return session_stats | {
            "staleness_mean": sum(staleness) / max(1, len(staleness)),
            "staleness_max": max(staleness, default=0),
            "behind": {str(peer): max(0, self._round - self.roster.peers[peer].clock) for peer in members},
            "parts": self._schedule.parts,
        }


def make_rule(
    options: Options,
    worker: int,
    layout: ExchangeLayout,
    initial: np.ndarray,
    buffers: BufferPool,
    log: Callable[[str], None] = lambda line: None,
) -> ExchangeRule:
    """Build one worker's exchange rule. See `Exchange` for the arguments."""
    filters_identically = options.is_delayed
    if options.exchange == "parameters":
        filters_identically = options.slack is not None
    update_filter = UpdateFilter(worker, options.norm_gate, options.offences, filters_identically, log)
    if options.outer is not None:
        assert options.slack is not None and not layout.parts, "a stream has a bound and fixed parts"
        mean = robust.build(options.reduce, options.byzantine)
        return DilocoRule(worker, layout, initial, options.slack, options.outer, buffers, mean, update_filter)
    if options.exchange == "parameters":
        return ParameterRule(
            worker,
            layout,
            initial,
            options.slack,
            options.keep_rounds,
            buffers,
            reduce=robust.build(options.reduce, options.byzantine),
            measures_norms=options.reduce == "clipped_mean",
            screen=update_filter,
        )
    rule = GradientRule(initial.size, options.own, options.reduce == "mean", buffers)
    reduce = robust.build(options.reduce, options.byzantine) if options.reduce in robust.RULES else None
    return GradientMessages(worker, layout, rule, options.slack, buffers, reduce=reduce, screen=update_filter)
