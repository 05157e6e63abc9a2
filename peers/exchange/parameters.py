"""Parameters on the direct route: each worker reads all contributions, and applies their mean by `peers.rules.weights`.

The delay equals the bound, not the actual transfer time: every worker applies round t - slack in round t. Runs are
therefore bitwise reproducible for any slack, and all workers encode against the same shared weights (the reference).
If slack is at least the number of parts, a part is published again before its previous mean has arrived. It then lacks
the corrections made in the meantime. These are subtracted, because correcting the same difference repeatedly would make
the weights oscillate and diverge. After the flush, which sends every part raw, all live workers hold the mean.

Those corrections sum to zero only over the workers that made them. So when a worker joins or leaves, the rounds that
lack one are skipped, and their steps enter the part's next mean.

A joiner begins with the shared weights, because its helper's weights have steps that the helper will still deliver. It
applies the rounds that were in flight like a member that has taken no step.

`reduce` selects the mean or a robust aggregation. Every worker filters and reduces the same messages, and uses its own
message as the others decode it, so all move to the same weights. With robust aggregation, or if a contribution is
rejected, the workers' mean moves to the aggregate. The update filter checks the norm of the published difference. An
exact codec publishes the weights themselves, so the filter measures their distance from the part's last agreed weights,
which all workers share. (They also share the median of the round's contributions, but that requires a sort.)

Each part carries the checksum of its reference. If references differ (because workers received different final messages
from a dying peer), all workers notice and send that part raw next time, which realigns the references. A plain mean
skips the round, because a difference from an older reference repeats steps that the others have applied. An exact codec
needs no reference.

Without a bound (slack None) there is no common round in which to apply. Each contribution is applied on arrival,
against this worker's published weights of the same round: `weights += (theirs - own published) / n`. This also
preserves the mean. A lossy codec then encodes the difference from the initial weights (the origin).
"""

from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from peers.codecs.base import as_bytes
from peers.codecs.checksum import checksum
from peers.codecs.half import Half
from peers.codecs.registry import CODECS
from peers.exchange.early_sums import EarlySums
from peers.exchange.layout import ExchangeLayout
from peers.exchange.rule import ExchangeRule, OutgoingPart, Owner, PublishedRounds, State
from peers.rules import remote
from peers.rules.remote import Gathered, Remote
from peers.rules.weights import Sent, WeightRule
from peers.types import Buffer, PeerMessage, Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.divergence import DivergenceWatch, Measure
from peers.vectors.pool import POOL
from peers.vectors.reduce import Reduce, add_to, distance, is_finite, mean, norm, subtract
from peers.vectors.update_filter import UpdateFilter
from peers.wire.encode import decode_own_entries, encode_vector

# If the vectors' norms sum to less than this, adding the vectors cannot overflow float32.
MAX_SAFE_NORM = 1e37
# A larger part waits in encoded form, and is decoded again when it is applied.
MAX_DECODED_VALUES = 2**21


class ParameterRule(ExchangeRule):
    """See `peers.exchange.rule.ExchangeRule`.

    Args:
        initial: the initial weights of every worker, float32 (size,); copied.
        backlog: without a bound, how many of this worker's published rounds are remembered.
        reduce: aggregates several vectors; used only with a bound.
        measures_norms: whether `reduce` needs differences from the last agreed weights, instead of the weights.
        weights: replaces the rule that these arguments call for; also an attribute.
    """

    # Measures and judges the contributions; None for no check of divergence.
    divergence: DivergenceWatch | None = None
    # With a bound, the workers in the latest mean.
    contributors: tuple[int, ...] = ()

    def __init__(
        self,
        worker: int,
        layout: ExchangeLayout,
        initial: np.ndarray,
        lag: int | None,
        backlog: int = 64,
        buffers: BufferPool | None = None,
        reduce: Reduce = mean,
        measures_norms: bool = False,
        screen: UpdateFilter | None = None,
        weights: WeightRule | None = None,
    ):
        buffers = buffers or BufferPool()
        screen = screen or UpdateFilter(worker)
        super().__init__(worker, layout, lag, buffers, screen)
        self._reduce = reduce
        self._measures_norms = measures_norms
        is_exact = layout.codec.is_exact
        is_bounded = lag is not None
        delay = lag or 0
        part_counts = layout.parts or (layout.schedule.parts,)

        # An exact codec sends the array itself, and without a bound the rule modifies it while it is being sent.
        self._owner = Owner.POOL
        if is_exact and is_bounded:
            self._owner = Owner.RULE

        needs_agreed = differs_after_round = False
        if is_bounded:
            # The last agreed weights. An exact codec does not encode against them, but norms are measured from them.
            needs_agreed = not is_exact or self.screen.is_gating or measures_norms
            # A joiner needs them too, unless each round leaves all workers with the same weights.
            differs_after_round = delay > 0 or max(part_counts) > 1
        if weights is not None:
            self.weights = weights
        elif needs_agreed or differs_after_round:
            self.weights = WeightRule(initial)
        else:
            self.weights = WeightRule(None)
        self._agreed = self.weights.shared if needs_agreed else None
        self._reference = None if is_exact else self._agreed
        self._origin = None
        if not is_bounded and not is_exact:
            self._origin = initial.astype(np.float32, copy=True)

        # A stream weights its mean, and clipping of raw weights needs the shared ones of the moment.
        clips_raw_weights = measures_norms and is_exact
        reduces_as_sent = weights is None and not clips_raw_weights
        self._early = EarlySums(reduce, delay if reduces_as_sent else 0, worker)
        # The pool's job that adds the latest mean to the shared weights.
        self._moving: Future[None] | None = None
        self._outgoing = PublishedRounds(None if is_bounded else backlog)
        # For each in-flight round: the corrections made to its slice since publishing, to the weights and the
        # reference.
        self._shifts: dict[int, tuple[np.ndarray, np.ndarray]] = {}
        # The senders of the latest round, and the rounds in flight that lack a correction made by other senders.
        self._senders: list[int] = []
        self._skipped: set[int] = set()
        # A joiner gets the reference's shifts, in one row for each round in flight.
        has_shifts = self._reference is not None and delay >= min(part_counts)
        self._shift_rows = 0
        if has_shifts and weights is None:
            self._shift_rows = delay
        # The slice of each in-flight round.
        self._in_flight_slices: dict[int, Slice] = {}
        # The slices whose references differ between workers, and the round in which each was last realigned.
        self._diverged: set[Slice] = set()
        self._realigned_in_round: dict[Slice, int] = {}
        self._is_flushing = False
        # This worker has sent nothing up to this round.
        self._joined_after = 0

    def offer(self, round: int, part: Slice, values: np.ndarray | Remote) -> OutgoingPart:
        self._await_shared()
        self._newest = round
        # Then the part's reference does not change before this round is applied, so the sender thread may read it.
        is_reference_fixed = not self._is_in_flight(part)
        if self._lag is not None:
            self._in_flight_slices[round] = part
        is_whole = self._is_flushing
        reference = None
        if self._reference is not None:
            is_whole |= any(_overlap(part, diverged) for diverged in self._diverged)
            self._diverged = {diverged for diverged in self._diverged if not _overlap(part, diverged)}
            if not is_whole:
                reference = self._reference[part.start : part.stop]
        owner = self._owner
        if is_whole and self._lag is not None:
            owner = Owner.RULE

        buffer = self._buffers.take(part.size)
        extras = dict[str, float]()
        if isinstance(values, np.ndarray):
            _fill_outgoing(buffer, extras, values[part.start : part.stop], reference)
            return OutgoingPart(round, part, buffer, extras, is_whole, owner)
        if isinstance(values, Gathered):
            fill = partial(_fill_outgoing, buffer, extras, values.gather(part, buffer), reference)
            if reference is not None and is_reference_fixed:
                # The sender thread subtracts the reference.
                return OutgoingPart(round, part, buffer, extras, is_whole, owner, fill)
            fill()
            return OutgoingPart(round, part, buffer, extras, is_whole, owner)

        fetch = values.read(part)
        if reference is not None and not is_reference_fixed:
            buffer[:], reference = reference, buffer
        return OutgoingPart(
            round,
            part,
            buffer,
            extras,
            is_whole,
            owner,
            lambda: _fill_outgoing(buffer, extras, fetch(), reference),
        )

    def _is_in_flight(self, part: Slice) -> bool:
        return any(_overlap(part, other) for other in self._in_flight_slices.values())

    def _await_shared(self) -> None:
        """Call it before any use of the shared weights."""
        job, self._moving = self._moving, None
        if job is not None:
            job.result()

    def encode(self, leaving: OutgoingPart, extras: dict[str, float]) -> Iterable[tuple[bytes, Buffer]]:
        """Encode a part, and keep a copy of it as the others decode it."""
        leaving.complete()
        self._measure(leaving)
        if self._origin is not None and not leaving.is_whole:
            add_to(leaving.values, self._origin[leaving.part.start : leaving.part.stop], -1.0)
        codec = self._layout.codec
        if leaving.is_whole and not codec.is_exact:
            codec = CODECS["raw"]
        entries: Iterable[tuple[bytes, Buffer]] = encode_vector(
            self._layout,
            "part",
            leaving.round,
            leaving.part,
            leaving.values,
            codec=codec,
            extras=leaving.extras | extras,
        )
        decoded = leaving.values
        decode_later = None
        is_early = self._early.accepts(leaving.part.size)
        if codec.is_exact and leaving.owner is not Owner.RULE:
            # The array goes back to its owner after it has been published.
            decoded = decoded.copy()
        elif not codec.is_exact:
            entries = encoded = list(entries)
            if self._lag is not None and leaving.part.size > MAX_DECODED_VALUES and not is_early:
                decode_later = partial(self._decode, encoded, leaving.part)
                self._decode(encoded, leaving.part, out=decoded)
            else:
                decoded = decode_own_entries(encoded, codec, leaving.part.size)
        own_message = PeerMessage("part", self._worker, "", leaving.round, leaving.part, decoded, extras=leaving.extras)
        own_message.is_whole = leaving.is_whole
        self._add_origin(own_message)
        own_message.norm = norm(decoded)
        if decode_later is not None:
            own_message.values = np.empty(0, np.float32)
        if is_early:
            self._early.add(own_message)
        self._outgoing.add(own_message, decode_later)
        return entries

    def _measure(self, leaving: OutgoingPart) -> None:
        if self.divergence is None or not self.divergence.growth.limit:
            return
        growth = self.divergence.growth
        if self._reference is None:
            leaving.extras.update(growth.measure_weights(leaving.part, norm(leaving.values)).extras())
        elif not leaving.is_whole:
            leaving.extras.update(growth.measure(leaving.part, norm(leaving.values)).extras())

    def _without_diverged(self, round: int, mine: PeerMessage | None, items: list[PeerMessage]) -> list[PeerMessage]:
        """The peers' contributions that may count. Raises as `DivergenceWatch.leave_out`."""
        # A worker that was ahead and has joined again sends some rounds twice. Its later contribution counts.
        items = list({one.sender: one for one in items}.values())
        if self.divergence is None:
            return items
        measures = {one.sender: Measure.of(one.extras) for one in (mine, *items) if one is not None}
        left_out = self.divergence.leave_out(self._worker, round, measures)
        return [one for one in items if one.sender not in left_out]

    def _add_origin(self, message: PeerMessage) -> None:
        """Without a bound, turn a decoded difference into weights."""
        if self._origin is not None and not message.is_whole:
            add_to(message.values, self._origin[message.slice.start : message.slice.stop])

    def _decode(self, entries: list[tuple[bytes, Buffer]], part: Slice, out: np.ndarray | None = None) -> np.ndarray:
        if out is None:
            out = self._buffers.take(part.size)
        codec = self._layout.codec
        for chunk, (_, payload) in zip(codec.pieces(Slice(0, part.size)), entries, strict=True):
            codec.at(chunk).decode(payload, out[chunk.start : chunk.stop])
        return out

    def prepare(self, received: PeerMessage) -> None:
        if self._early.accepts(received.slice.size):
            self._early.add(received)
        else:
            self._shrink(received)

    def _shrink(self, received: PeerMessage) -> None:
        """Store a large part in 16 bits again, as bytes, if it came in them; only these codecs repeat exactly."""
        codec, values = self._layout.codec, received.values
        if not self._lag or values.size <= MAX_DECODED_VALUES:
            return
        if isinstance(codec, Half) and not received.is_whole:
            packed = np.empty(2 * values.size, np.uint8)
            for start, stop in codec.pieces(Slice(0, values.size)):
                packed[2 * start : 2 * stop] = np.frombuffer(codec.encode(values[start:stop]), np.uint8)
            received.values = packed
            self._buffers.give(values)

    def _expanded(self, received: PeerMessage) -> PeerMessage:
        """The inverse of `_shrink`."""
        if received.values.dtype != np.uint8:
            return received
        values = self._buffers.take(received.slice.size)
        self._layout.codec.decode(received.values.data, values)
        return replace(received, values=values)

    def through(self, round: int, is_synchronous: bool) -> int:
        if self._lag is None:
            # The sender thread may lag; a round that is not encoded yet is applied later.
            return self._outgoing.newest
        return round if is_synchronous else round - self._lag

    def collect[Vector: np.ndarray | Remote](
        self, through: int, values: Vector, items: list[PeerMessage], sharers: int
    ) -> Vector:
        for item in items:
            self._add_origin(item)
        if self._lag is None and not self._is_flushing:
            self._apply_on_arrival(values, items, sharers)
            return values
        for round in sorted({*self._outgoing.due(through), *(item.round for item in items)}):
            received = [self._expanded(item) for item in items if item.round == round]
            self._apply(round, values, self._outgoing.take(round).get(round), received)
            del received
        self._applied = max(self._applied, through)
        self._early.note_applied(self._applied, self.contributors)
        return values

    def _apply(
        self, round: int, values: np.ndarray | Remote, mine: PeerMessage | None, items: list[PeerMessage]
    ) -> None:
        self._await_shared()
        due = self._in_flight_slices.pop(round, None)
        by_worker = {item.sender: item for item in self._without_diverged(round, mine, items)}
        is_idle = mine is None
        if mine is not None:
            by_worker[self._worker] = mine
        elif self._applied < round <= self._joined_after:
            # Any member's message has the round's slice, and the checksum of its reference.
            mine = next((item for item in items if item.slice == due), None)
        if mine is None:
            self.counts["late"] += len(items)
            return
        is_skipped = self._note_senders(round, sorted(by_worker))
        part = mine.slice
        usable, max_norm = self._filter_contributions(part, self._aligned(round, mine, by_worker))
        # Robust aggregation must not let one worker stop it, and its rounding can differ between processors.
        if self._reduce is mean and _have_different_references(usable):
            is_skipped = True
        self.contributors = tuple([message.sender for message in usable])
        terms = [(message.values, message.is_whole) for message in usable]
        # If this worker's weights are no longer finite, adopt the average of the others.
        is_rejected = not is_idle and not any(message is mine for message in usable)
        is_non_finite = is_rejected and not is_finite(mine.values)

        reference = None if self._reference is None else self._reference[part.start : part.stop]
        are_weights = reference is None or all(is_whole for _, is_whole in terms)
        if are_weights:
            average = self._average(round, [term for term, _ in terms], part)
        else:
            assert reference is not None, "differences need a reference"
            changes = [subtract(term, reference) if is_whole else term for term, is_whole in terms]
            average = self._reduced(round, changes) if changes else None
        if average is None or _has_overflowed(average, max_norm * len(terms)):
            # All workers reach this decision together, and keep their own weights.
            self._shifts.pop(round, None)
            return

        is_final = self._is_flushing and mine.is_whole
        is_latest = round == self._newest or is_final
        is_fresh = are_weights and is_latest
        if is_skipped and not is_fresh:
            self._shifts.pop(round, None)
            return
        if are_weights and reference is not None:
            self._realigned_in_round[part] = self._newest
        sent = Sent.WEIGHTS if are_weights else Sent.DIFFERENCES
        change = self._early.take_change(average)
        replaces_non_finite = are_weights and is_non_finite
        if is_fresh or replaces_non_finite:
            self._shifts.pop(round, None)
            self.weights.apply(values, part, Sent.WEIGHTS, average, None)
        elif is_idle:
            self._follow(round, part, values, sent, average)
        elif change is not None and not is_non_finite and self._is_independent(round, part):
            self._apply_change(part, values, sent, average, change)
        elif are_weights:
            # The sender thread may still read this worker's own array.
            self._correct(round, part, values, Sent.WEIGHTS, average, mine.values.copy())
        elif is_non_finite:
            remote.write(values, part, self.weights.shared_in(part))
            self._correct(round, part, values, Sent.DIFFERENCES, average, np.zeros_like(average))
        else:
            own = self.weights.difference(part, mine.values) if mine.is_whole else mine.values
            self._correct(round, part, values, Sent.DIFFERENCES, average, own)

    def _aligned(self, round: int, mine: PeerMessage, by_worker: dict[int, PeerMessage]) -> dict[int, PeerMessage]:
        """Return the contributions with the slice of `mine`, in worker order, and note those with another reference."""
        part = mine.slice
        is_difference = self._reference is not None and not mine.is_whole
        compares_references = is_difference and round > self._realigned_in_round.get(part, 0)
        aligned = {}
        for worker, message in sorted(by_worker.items()):
            if message.slice != part:
                self.counts["misaligned"] += 1
                continue
            has_other_reference = not message.is_whole and message.extras.get("b") != mine.extras.get("b")
            if compares_references and has_other_reference:
                self.counts["diverged"] += 1
                self._diverged.add(part)
            aligned[worker] = message
        return aligned

    def _is_independent(self, round: int, part: Slice) -> bool:
        """Whether a round lacks no earlier correction, and no later round in flight will lack its own."""
        return round not in self._shifts and not self._is_in_flight(part)

    def _apply_change(
        self, part: Slice, values: np.ndarray | Remote, sent: Sent, average: np.ndarray, change: np.ndarray
    ) -> None:
        """Bitwise like `_correct`, for a round that the pool has prepared, and that no other round depends on."""
        remote.add(values, part, change)
        move = partial(self.weights.move_shared, part, sent, average)
        self._moving = POOL.start(move)
        if self._moving is None:
            move()

    def _note_senders(self, round: int, senders: list[int]) -> bool:
        """Returns whether the round is skipped."""
        if self._senders and senders != self._senders:
            self._skipped.update(self._shifts)
        self._senders = senders
        is_skipped = round in self._skipped
        self._skipped.discard(round)
        return is_skipped

    def _follow(self, round: int, part: Slice, values: np.ndarray | Remote, sent: Sent, average: np.ndarray) -> None:
        """Apply a round from before this worker's join: its weights move as the shared ones do."""
        shift = self._shifts.pop(round, None)
        if shift is not None and sent is Sent.DIFFERENCES:
            average -= shift[1]
        self._correct(round, part, values, sent, average, self.weights.idle_term(part, sent))

    def _filter_contributions(self, part: Slice, by_worker: dict[int, PeerMessage]) -> tuple[list[PeerMessage], float]:
        """Return a round's contributions that the update filter accepts, in worker order, and their largest norm."""
        terms = list(by_worker.values())
        if self._agreed is not None:
            for message in terms:
                if self._reference is None or message.is_whole:
                    message.norm = distance(message.values, self._agreed[part.start : part.stop])
        accepted = self.screen.usable(part, terms, is_gated=self._agreed is not None)
        usable = [message for message in terms if message.sender in accepted]
        return usable, max((message.norm for message in usable), default=0.0)

    def _reduced(self, round: int, terms: list[np.ndarray]) -> np.ndarray:
        early = self._early.take(round, terms)
        return self._reduce(terms) if early is None else early

    def _average(self, round: int, terms: list[np.ndarray], part: Slice) -> np.ndarray | None:
        """Aggregate the workers' weights of a part; None if there are no contributions."""
        if not terms:
            return None
        if not self._measures_norms or self._agreed is None:
            return self._reduced(round, terms)
        last = self._agreed[part.start : part.stop]
        return last + self._reduce([subtract(term, last) for term in terms])

    def _correct(
        self, round: int, part: Slice, values: np.ndarray | Remote, sent: Sent, average: np.ndarray, own: np.ndarray
    ) -> None:
        """Apply a round, and record its changes for the later rounds in flight, which lack them."""
        self.weights.apply(values, part, sent, average, own, self._shifts.pop(round, None))
        for later in range(round + 1, self._newest + 1):
            other = self._in_flight_slices.get(later)
            if other is None or not _overlap(other, part):
                continue
            if later not in self._shifts:
                zeros = np.zeros(other.size, np.float32)
                self._shifts[later] = (zeros, zeros.copy())
            start, stop = max(part.start, other.start), min(part.stop, other.stop)
            in_part = slice(start - part.start, stop - part.start)
            in_other = slice(start - other.start, stop - other.start)
            self._shifts[later][0][in_other] += own[in_part]
            if sent is Sent.DIFFERENCES:
                self._shifts[later][1][in_other] += average[in_part]

    def _apply_on_arrival(self, values: np.ndarray | Remote, items: list[PeerMessage], peer_count: int) -> None:
        for item in items:
            mine = self._outgoing.get(item.round)
            if mine is None:
                self.counts["late"] += 1
                continue
            if mine.slice != item.slice:
                self.counts["misaligned"] += 1
                continue
            item.norm = distance(item.values, mine.values)
            if not self.screen.usable(item.slice, [item]):
                continue
            change = subtract(item.values, mine.values) / np.float32(1 + max(1, peer_count))
            remote.add(values, item.slice, change)
            for later in range(item.round + 1, self._newest + 1):
                # The parts published later lack this correction, as with a bound.
                other = self._outgoing.get(later)
                if other is not None and other.slice == item.slice:
                    add_to(other.values, change)

    def begin_flush(self) -> int:
        """Publish every part once more, raw, so that all workers end with the same weights."""
        self._is_flushing = True
        return self._schedule.parts

    # --- state --------------------------------------------------------------------------------

    def state(self) -> tuple[State, dict[str, Any]]:
        """Return the reference and the state of the update filter."""
        self._await_shared()
        arrays, offences = self.screen.state(self._schedule, self._layout.parts)
        arrays |= self.weights.vectors()
        if self._origin is not None:
            arrays["origin"] = self._origin
        return arrays, {"broken": [list(part) for part in self._diverged], "offences": offences}

    def load_state(self, arrays: State, values: dict[str, Any]) -> None:
        is_relative = self._reference is not None and not values.get("is_solo")
        self.weights.load(arrays, is_relative)
        if self._origin is not None:
            # Without an origin in the state, its messages hold the weights themselves.
            self._origin[:] = arrays.get("origin", 0.0)
        self.screen.load_state(self._schedule, arrays, values.get("offences", []))
        self._diverged = {Slice(*part) for part in values.get("broken", ())}

    def in_flight(self) -> tuple[State, dict[str, Any]]:
        arrays, values = super().in_flight()
        arrays |= {f"shift.{round}": np.stack(shift) for round, shift in self._shifts.items()}
        return arrays, values | self._rounds_in_flight() | {"joined_after": self._joined_after}

    def _rounds_in_flight(self) -> dict[str, Any]:
        """What all workers know of them."""
        return {
            "away": [[round, *part] for round, part in self._in_flight_slices.items()],
            "shifted": list(self._shifts),
            "made_whole": [[round, *part] for part, round in self._realigned_in_round.items()],
            "senders": self._senders,
            "skipped": sorted(self._skipped),
        }

    def _load_rounds_in_flight(self, values: dict[str, Any]) -> None:
        self._in_flight_slices = {int(round): Slice(*part) for round, *part in values["away"]}
        self._realigned_in_round = {Slice(*part): int(round) for round, *part in values.get("made_whole", ())}
        self._senders = list(values.get("senders", ()))
        self._skipped = set(map(int, values.get("skipped", ())))

    def load_in_flight(self, arrays: State, values: dict[str, Any]) -> None:
        super().load_in_flight(arrays, values)
        self._joined_after = values.get("joined_after", 0)
        self._load_rounds_in_flight(values)
        for round in values["shifted"]:
            weight_shift, reference_shift = arrays[f"shift.{round}"].copy()
            self._shifts[round] = weight_shift, reference_shift

    def shared_sizes(self) -> dict[str, int]:
        sizes = super().shared_sizes()
        if self._shift_rows:
            sizes["shifts"] = self._shift_rows * self._layout.largest.size
        kept = self.weights.vectors() | {"origin": self._origin}
        return sizes | {name: vector.size for name, vector in kept.items() if vector is not None}

    def shared(self) -> tuple[State, dict[str, Any]]:
        arrays, values = self.state()
        arrays = {name: arrays[name].copy() for name in self.shared_sizes() if name in arrays}
        if self._shift_rows:
            rows = np.zeros((self._shift_rows, self._layout.largest.size), np.float32)
            for round, (_, shift) in self._shifts.items():
                rows[round % self._shift_rows, : shift.size] = shift
            arrays["shifts"] = rows.reshape(-1)
        return arrays, values | self._rounds_in_flight()

    def load_shared(self, arrays: State, values: dict[str, Any], helper: int, round: int, applied: int) -> None:
        self.load_state(arrays, values)
        self.begin(round)
        self._applied = applied
        self._joined_after = round
        self._load_rounds_in_flight(values)
        for one in values["shifted"]:
            part = self._in_flight_slices[one]
            shift = np.zeros_like(self.weights.shared_in(part))
            if self._shift_rows:
                shift[:] = arrays["shifts"].reshape(self._shift_rows, -1)[one % self._shift_rows, : part.size]
            self._shifts[one] = shift.copy(), shift

    def adopt_shared(self, values: np.ndarray | Remote) -> None:
        self.weights.reset(values)


def _fill_outgoing(
    buffer: np.ndarray, extras: dict[str, float], weights: np.ndarray, reference: np.ndarray | None
) -> None:
    """Fill `buffer` with the weights, or with their difference from the reference plus its checksum in `extras`."""
    if reference is None:
        buffer[:] = weights
        return
    extras["b"] = float(checksum(as_bytes(reference)))
    np.subtract(weights, reference, out=buffer)


def _have_different_references(messages: list[PeerMessage]) -> bool:
    return len({message.extras.get("b") for message in messages if not message.is_whole}) > 1


def _has_overflowed(average: np.ndarray, norm_sum: float) -> bool:
    """`norm_sum` bounds the sum of the contributions' norms; if it is small, the values need no check."""
    return norm_sum > MAX_SAFE_NORM and not is_finite(average)


def _overlap(one: Slice, other: Slice) -> bool:
    return one.start < other.stop and other.start < one.stop
