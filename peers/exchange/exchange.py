"""The exchange of a vector: a round is offered, awaited, collected. Threads stay below this door.

    values of round t -> offer(t): copy out one part -> wait until every member's clock >= t - slack -> collect

The exchange rule (`peers.exchange.gradients`, `peers.exchange.parameters`) decides which values leave and how they
enter. This file has the rounds, and how a worker begins, joins, helps others to join, and ends. The main
thread copies out, and sums up with the thread pool (`peers.vectors.pool`); encoding, publishing, reading and decoding
run beside it (`peers.session.session`).

With slack 0 every worker applies exactly the rounds up to t, summed in worker order, and the run is
bit-reproducible.

Sources: Ako (SoCC 2016, section 3) for partial exchange, Ho et al. (NIPS 2013) for the bound. The released
DEGAN reads and swaps its inbox without a lock, which loses and doubles gradients; here a contribution has
one owner at any time.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from peers.bus.door import Bus
from peers.errors import MessageError
from peers.exchange import in_flight
from peers.exchange.auto import AutoParts, queued_s
from peers.exchange.bound import Bound
from peers.exchange.gradients import GradientRule
from peers.exchange.inbox import Inbox
from peers.exchange.joining import Standing, with_rule, without_rule
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.exchange.parameters import ParameterRule
from peers.exchange.remote import Remote, Vector
from peers.exchange.rule import ExchangeRule, Leaving, Owner
from peers.session.meet import Start
from peers.session.roster import Roster
from peers.session.session import Session
from peers.session.states import Shelf, Vectors, await_state, layout_of
from peers.types import Cursor, Received
from peers.vectors import reduce as robust
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from peers.vectors.screen import Screen
from peers.vectors.turns import TURNS
from peers.wire.header import MAX_ROUND

Load = Callable[[Vectors, dict[str, Any]], None]


class Exchange:
    """One worker's part in the exchange of a vector.

    Args:
        bus: our door; `claim` and `meet` of the rendezvous come before `start`.
        layout: the agreement of all workers; with several numbers of parts the workers choose one by themselves.
        initial: the vector with which every worker begins, float32 (size,); only the rule of parameters uses it.
        options: rule, bound, reduction and patience.
        log: called with one line for a person.

    Attributes:
        roster: the peers, and the place where the main thread waits.
        bound: for how long it waits.
        exchange_s: seconds of the main thread's own work on the exchange: copy out, sum up, copy in.
    """

    def __init__(
        self, bus: Bus, layout: ExchangeLayout, initial: np.ndarray, options: Options, log: Callable[[str], None]
    ):
        self._bus, self._layout, self._options, self._log = bus, layout, options, log
        peers = [peer for group in bus.servers for peer in group]
        self.roster = Roster(peers, options, log)
        self.bound = Bound(self.roster, options.slack, furthest_lead(options, layout), options.min_peers)
        self._schedule = layout.schedule
        self._auto = AutoParts(options.slack) if layout.parts else None
        self._buffers = BufferPool(2 * len(peers) + 4)
        self._rule = make_rule(options, bus.worker, layout, initial, self._buffers, log)
        self._inbox = Inbox(bus.worker, self.roster, self.bound, self._auto, self._rule.screen.note_refused)
        self._session = Session(bus, layout, self._inbox, options, log, self._buffers)
        self._shelf = Shelf(bus, self._session.submit, options.lease_s)
        self._round = 0
        # How far each peer's messages have been applied.
        self._taken: dict[int, Cursor] = {}
        # The newest round of `complete`; and of a loaded checkpoint the peers' parts and our rule's share in flight.
        self._completed: int | None = None
        self._restored: list[Received] = []
        self._own_in_flight: tuple[Vectors, dict[str, Any]] | None = None
        # The round whose values are the caller's own, as long as they are being published; 0 for none.
        self._lent = 0
        # The number of our outbox's newest entry before each of the last rounds; a joiner may have to read on from it.
        self._sequences: dict[int, int] = {}
        # Without a bound the newest averaged buffers of each peer.
        self._newest_states: dict[int, np.ndarray] = {}
        self.exchange_s = self._computed_s = 0.0
        self._left_at = time.monotonic()
        self._staleness: list[int] = []
        outbox = layout.outbox(options)
        bus.configure(outbox.entries, layout.largest_payload_bytes(), outbox.least_entries)

    # --- beginning ----------------------------------------------------------------------------

    def start(self, start: Start, round: int, sizes: dict[str, int] | None = None, load: Load | None = None) -> int:
        """Follow the peers and say hello; returns the round after which this worker goes on.

        After `start` the worker stands at one round with a cursor into every peer's stream: at the beginning
        of the streams, where its own checkpoint left them, or where the state of a helper left them.

        Args:
            start: the result of the rendezvous.
            round: the round that the loaded checkpoint ended with; 0 for the beginning.
            sizes: for a join, number of values of the helper's vectors by name.
            load: for a join, called with the helper's vectors and values.

        Raises:
            StalledError, BusError, MessageError: for a join, the helper's state did not come; meet again.
        """
        self._round = round
        is_joining = start.kind == "join"
        self._rule.begin(round)
        if self._own_in_flight is not None:
            self._rule.load_in_flight(*self._own_in_flight)
            self._completed, self._own_in_flight = round, None
        self._session.hello(round, is_joining, start.kind == "replay")
        if is_joining:
            self._join(start, sizes or {}, load)
        elif start.kind == "together" or not self._taken:
            self._taken = {peer: Cursor(incarnation, round, 0) for peer, incarnation in start.incarnations.items()}
        for peer, cursor in self._taken.items():
            self._bus.follow(peer, cursor.incarnation, cursor.sequence)
            self.roster.admit(peer, cursor.round, cursor.incarnation)
        known = {peer: cursor.incarnation for peer, cursor in self._taken.items()}
        if start.kind == "replay":
            self._inbox.replay({peer: self._bus.newest(peer, incarnation) for peer, incarnation in known.items()})
        self._session.read(known)
        if is_joining:
            self._session.hello(self._round, is_joining=False)
        return self._round

    def _join(self, start: Start, sizes: dict[str, int], load: Load | None) -> None:
        """Ask the helper for its state, and take over its weights, its round and its cursors."""
        assert start.helper is not None and load is not None, "a join has a helper and somewhere to put its state"
        helper, incarnation = start.helper, start.incarnations[start.helper]
        self._log(f"the others are training; asking worker {helper} for its state")
        layout = layout_of(self._layout.fingerprint, with_rule(sizes, self._rule.shared_sizes()))
        self._session.send(helper, "want", 0, {})
        vectors, facts = await_state(
            self._bus, layout, helper, incarnation, self._options.lease_s, self.roster.check, self._options.step_s
        )
        try:
            found = Standing.from_plain(facts, helper, incarnation, self._bus.worker)
            self._round, self._taken = found.round, found.cursors
            if found.stop_at is not None:
                self.roster.stop(found.stop_at)
            self._load_parts(found.parts)
            own, shared = without_rule(vectors)
            self._rule.load_shared(shared, found.rule, helper, found.round, found.applied)
            load(own, found.values)
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise MessageError("malformed", f"the state of worker {helper}: {error}") from None
        self._log(f"took the state of worker {helper} at round {self._round}")

    def serve(self, make_state: Callable[[], tuple[Vectors, dict[str, Any]]]) -> None:
        """Between two steps: give our state to the peers that have asked for it, and await them from now on.

        Args:
            make_state: returns float32 vectors by name, which are ours to keep, and a small map of values.
        """
        self._shelf.tidy()
        for peer, incarnation in self._inbox.take_requests().items():
            own, values = make_state()
            shared, small = self._rule.shared()
            members = self.roster.members()
            cursors = {p: cursor for p, cursor in self._taken.items() if p in members and p != peer}
            applied, vectors = self._rule.applied(self._round), with_rule(own, shared)
            standing = Standing(self._round, applied, values, small, self.roster.stop_at, cursors, self._parts_plain())
            # From our next round on all workers await the peer: the others read `admit` before that round.
            self._session.publish("admit", self._round, {"worker": peer, "incarnation": incarnation})
            self.roster.admit(peer, self._round, incarnation, is_late=True)
            self._session.submit(partial(self._give, incarnation, vectors, standing))

    def _give(self, joiner: str, vectors: Vectors, standing: Standing) -> None:
        """On the sender thread, right after `admit`: the joiner reads our stream from the first unapplied round."""
        layout = layout_of(self._layout.fingerprint, {name: vector.size for name, vector in vectors.items()})
        sequence = self._sequences.get(standing.applied + 1, self._bus.sequence)
        self._shelf.put(layout, joiner, vectors, standing.to_plain() | {"sequence": sequence})

    # --- one round ----------------------------------------------------------------------------

    def exchange(self, values: Vector, is_sync_point: Callable[[], bool] = lambda: False) -> Vector:
        """One round: publish a part of the values, apply the received messages, change the values and return them.

        Args:
            values: float32 (size,): the gradient, or the parameters after this worker's own step. Changed in place.
                Of a `peers.exchange.remote.Remote` the sender thread awaits the part that leaves.
            is_sync_point: asked once the bound is passed; True waits for every member to be at this very round, and
                applies all parts at once. This changes the result; see `complete` for a checkpoint that does not.
        """
        began, waited_s = time.monotonic(), self.roster.wait_s
        self._computed_s += began - self._left_at
        self._round += 1
        round = self._round
        self._offer(round, values)
        values = self._collect(*self._await(round, is_sync_point), values)
        if self._auto is not None:
            self._decide_parts(self._auto, round)
        self._left_at = time.monotonic()
        self.exchange_s += self._left_at - began - (self.roster.wait_s - waited_s)
        return values

    def _offer(self, round: int, values: np.ndarray | Remote) -> None:
        leaving = self._rule.offer(round, self._schedule.slice(round), values)
        extras: dict[str, float] = {}
        if self._auto is not None:
            extras = {"p": float(self._schedule.parts), "w": float(self._auto.proposal)}
            self._auto.note(self._bus.worker, round, self._auto.proposal)
        self._lent = leaving.round if leaving.owner is Owner.CALLER else 0
        self._session.submit(lambda: self._publish(leaving, extras))

    def _publish(self, leaving: Leaving, extras: dict[str, float]) -> None:
        """On the sender thread: encode and publish a round, and return its array to the owner."""
        entries = self._rule.encode(leaving, extras)
        self.roster.touch()
        self._sequences[leaving.round] = self._bus.sequence
        self._sequences.pop(leaving.round - self._options.keep_rounds, None)
        self._bus.publish(entries)
        if leaving.owner is Owner.CALLER:
            self._lent = 0
        elif leaving.owner is Owner.POOL:
            self._buffers.give(leaving.values)
        self.roster.touch()

    def _await(self, round: int, is_sync_point: Callable[[], bool]) -> tuple[int, int]:
        """Wait under the bound; returns the round through which to collect, and how many peers share a mean."""
        sharers = self.bound.wait(round)
        is_synchronous = self._options.slack is not None and is_sync_point()
        if is_synchronous:
            sharers = self.bound.wait(round, slack=0)
        through = self._rule.through(round, is_synchronous)
        self.roster.until(
            lambda: not self._lent and self._rule.is_ready(through),
            lambda: f"our own round {self._round} to be published",
        )
        return through, len(sharers)

    def _collect(self, through: int, sharers: int, values: Vector) -> Vector:
        self.roster.check()
        items = self._inbox.take("part", through)
        for item in items:
            self._staleness.append(max(0, self._round - item.round))
            self._taken[item.sender] = Cursor(item.incarnation, item.round, item.last_sequence)
        if self._restored:
            items += [item for item in self._restored if item.round <= through]
            items.sort(key=lambda item: (item.sender, item.round))
            self._restored = [item for item in self._restored if item.round > through]
        with TURNS:
            values = self._rule.collect(through, values, items, sharers)
        for item in items:
            self._buffers.give(item.values)
        return values

    def _decide_parts(self, auto: AutoParts, step: int) -> None:
        """Measure the step that ends here, and change the number of parts where all workers do."""
        busy_s = self._bus.read_busy_s, self._bus.publish_busy_s
        auto.measure(self._schedule, self._computed_s, queued_s(), *busy_s, time.monotonic())
        if (schedule := auto.decide(self._schedule, step)) is not self._schedule:
            self._log(f"parts {self._schedule.parts} -> {schedule.parts} after step {step}")
            self._reschedule(schedule)

    def _reschedule(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._rule.reschedule(schedule)

    def _parts_plain(self) -> dict[str, Any]:
        return {} if self._auto is None else self._auto.to_plain(self._schedule)

    def _load_parts(self, plain: dict[str, Any]) -> None:
        if self._auto is not None:
            self._reschedule(self._auto.load_plain(plain, self._schedule))

    def complete(self) -> None:
        """Under a bound: wait for every member's parts up to this round, so that `state` has all that is in flight."""
        if self._options.slack is not None:
            self.bound.wait(self._round, slack=0)
            self._completed = self._round

    def average(self, values: np.ndarray) -> np.ndarray:
        """The mean over the members of small vectors that belong to this round (BatchNorm statistics).

        Args:
            values: float32 (layout.state_size,).
        """
        if not values.size:
            return values
        own, round, slack = values.copy(), self._round, self._options.slack
        self._session.publish("state", round, own)

        def missing() -> list[int]:
            # A peer that was admitted with this very round has no state of it to send.
            return [peer for peer in self.roster.members(round) if self._inbox.get("state", peer, round) is None]

        if slack is None:
            # No peer is awaited: the newest state of each.
            self._newest_states |= {item.sender: item.values for item in self._inbox.take("state", MAX_ROUND)}
            states = dict(self._newest_states)
        else:
            self.roster.until(lambda: not missing(), lambda: f"the buffers of workers {missing()} at round {round}")
            states = {item.sender: item.values for item in self._inbox.take("state", round) if item.round == round}
        states[self._bus.worker] = own
        total: Any = sum(states[worker] for worker in sorted(states))
        return np.asarray(total / np.float32(len(states)), np.float32)

    def ask_to_stop(self, step: int) -> None:
        """All workers stop together after the first step that every worker can still reach."""
        at = step + 1 + (self._options.slack or 0)
        self.roster.stop(at)
        self._session.publish("stop", at, {})

    # --- the end ------------------------------------------------------------------------------

    def finish(self, values: np.ndarray) -> np.ndarray | None:
        """Publish our rest, collect the rest of the peers; returns values that are still to be applied, or loaded.

        Waits for the members to finish as well, at most `finish_timeout_s`; messages that did not come by then are
        counted as `unfinished`.

        Args:
            values: zeros for gradients, or the present parameters; float32 (size,), changed in place.

        Returns:
            The values, or None where nothing was left.
        """
        self._flush(values)
        last = self._round
        missing = self._session.finish(last, lambda: self.bound.unfinished(last))
        if missing:
            self._inbox.count("unfinished", missing)
        has_any = bool(self._inbox.all_of("part") or self._restored)
        values = self._collect(self._rule.through(last, True), len(self.bound.sharers(last)), values)
        return values if self._rule.has_rest() or has_any else None

    def leave(self, is_resumable: bool = False) -> None:
        """Say goodbye in the middle of the run.

        Args:
            is_resumable: all stop together and go on from here, so the window stays as it is; otherwise the rest
                of the window is sent, because the peers go on without us.
        """
        if not is_resumable and self._options.exchange == "gradients":
            self._flush(np.zeros(self._schedule.size, np.float32))
        self._session.leave(self._round)

    def _flush(self, values: np.ndarray) -> None:
        """Publish every part that may still have values to send."""
        for _ in range(self._rule.begin_flush()):
            self._round += 1
            self._offer(self._round, values)

    def close(self) -> None:
        """Stop the threads; the bus is the caller's to close."""
        self._session.close()

    # --- state and statistics -----------------------------------------------------------------

    def state(self) -> tuple[Vectors, dict[str, Any]]:
        """For a checkpoint: our unsent values, the cursors, and after `complete` the parts that are not due yet."""
        self._session.drain()
        arrays, rule = self._rule.state()
        cursors = dict(self._taken)
        values: dict[str, Any] = {"rule": rule, "parts": self._parts_plain()}
        if self._completed == self._round:
            kept = [one for some in self._inbox.all_of("part").values() for one in some if one.round <= self._round]
            cursors |= {one.sender: Cursor(one.incarnation, one.round, one.last_sequence) for one in kept}
            of_peers, values["in_flight"] = in_flight.to_state("in_flight", [*self._restored, *kept])
            of_rule, values["own_in_flight"] = self._rule.in_flight()
            arrays |= of_peers | of_rule
        return arrays, values | {"followed": {str(peer): cursor.to_plain() for peer, cursor in cursors.items()}}

    def load_state(self, arrays: Vectors, values: dict[str, Any]) -> None:
        """The inverse of `state`; before `start`."""
        self._load_parts(values["parts"])
        self._rule.load_state(arrays, values["rule"])
        self._taken = {int(peer): Cursor.from_plain(plain) for peer, plain in values["followed"].items()}
        if "in_flight" in values:
            self._restored = in_flight.from_state("in_flight", arrays, values["in_flight"])
            self._own_in_flight = arrays, values["own_in_flight"]

    def stats(self) -> dict[str, Any]:
        """Staleness in steps since the last call; bytes, seconds and dropped messages since the start; the parts now,
        and how many steps each peer is behind."""
        staleness, self._staleness = self._staleness, []
        found, members = self._session.stats(self._rule.screen), self.roster.members()
        return found | {
            "staleness_mean": sum(staleness) / len(staleness) if staleness else 0.0,
            "staleness_max": max(staleness, default=0),
            "behind": {str(peer): max(0, self._round - self.roster.peers[peer].clock) for peer in members},
            "parts": self._schedule.parts,
            "exchange_s": self.exchange_s,
        }


def make_rule(
    options: Options,
    worker: int,
    layout: ExchangeLayout,
    initial: np.ndarray,
    buffers: BufferPool,
    log: Callable[[str], None] = lambda line: None,
) -> ExchangeRule:
    """The exchange rule of one worker; see `Exchange` for the arguments."""
    is_alike = options.slack is not None if options.exchange == "parameters" else options.own == "delayed"
    screen = Screen(worker, options.norm_gate, options.offences, is_alike, log)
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
            screen=screen,
        )
    return GradientRule(
        worker,
        layout,
        initial.size,
        lag=options.slack,
        is_mean=options.reduce == "mean",
        is_published=options.own == "delayed",
        buffers=buffers,
        reduce=robust.build(options.reduce, options.byzantine) if options.reduce in robust.RULES else None,
        screen=screen,
    )


def furthest_lead(options: Options, layout: ExchangeLayout) -> int | None:
    """How many rounds a peer that awaits us can be ahead: the bound, and its rounds after the last step."""
    most_parts = max(layout.parts, default=layout.schedule.parts)
    return None if options.slack is None else options.slack + 2 + most_parts
