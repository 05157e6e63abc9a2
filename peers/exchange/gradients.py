"""Delivers the sums of `peers.rules.gradients` by messages: a worker sends its parts to all peers, and sums theirs.

Contributions that the update filter rejects are excluded from the sum and from the divisor of a mean. Robust
aggregation needs `own: delayed`, because it must compare gradients of the same round and slice. Both discard
gradients, so that less is delivered than was produced.

With `own: delayed` the replicas stay equal only if all apply the same contributions, and a dying worker's last part may
reach only some. So a part carries a checksum of the incomplete rounds so far (its lineage). The workers in the minority
join again, which gives them the others' weights and optimiser state. A run that lacks nobody sends no checksum.
"""

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import numpy as np

from peers.errors import LeaseExpiredError
from peers.exchange.early_sums import EarlySums
from peers.exchange.layout import ExchangeLayout
from peers.exchange.rule import ExchangeRule, OutgoingPart, Owner, PublishedRounds, State
from peers.membership.roster import Roster
from peers.rules import remote
from peers.rules.gradients import GradientRule
from peers.rules.remote import Remote
from peers.types import Buffer, PeerMessage, Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.pool import POOL, SLICE_VALUES
from peers.vectors.reduce import Reduce, add_to, norm, ordered_sum
from peers.vectors.update_filter import UpdateFilter
from peers.wire.encode import decode_own_entries, encode_vector
from peers.wire.header import MAX_ROUND

BLOCK_VALUES = 64 * 1024
LINEAGE = "lineage"


class GradientMessages(ExchangeRule):
    """See `peers.exchange.rule.ExchangeRule`. An unbounded `lag` needs `own: immediate`.

    Args:
        reduce: a robust aggregation instead of mean or sum; needs `own: delayed`.

    Attributes:
        contributors: with `own: delayed`, the workers in the latest round that was applied.
    """

    # None for no comparison of the lineages.
    roster: Roster | None = None

    def __init__(
        self,
        worker: int,
        layout: ExchangeLayout,
        rule: GradientRule,
        lag: int | None,
        buffers: BufferPool,
        reduce: Reduce | None = None,
        screen: UpdateFilter | None = None,
    ):
        self._rule, self.pending = rule, rule.pending
        screen = screen or UpdateFilter(worker, is_alike=rule.is_delayed)
        super().__init__(worker, layout, lag, buffers, screen)
        self._reduce = reduce
        # With `own: immediate` a sum begins with the gradient that is still being computed.
        early_slack = 0
        if lag and rule.is_delayed:
            early_slack = lag
        self._early = EarlySums(reduce or self._scaled_sum, early_slack)
        self._measures_own = self.screen.is_gating and not rule.is_delayed
        # This worker's own parts. With `own: immediate` only their norms are needed.
        self._outgoing = PublishedRounds()
        size = layout.schedule.whole.size
        rule.feedback.reserve(layout.codec.is_exact)
        self._scratch = np.empty(min(rule.feedback.residual.size, layout.codec.chunk_values), np.float32)
        self._has_applied = self._is_flushing = False
        self.contributors: tuple[int, ...] = ()
        # None after a join whose helper has kept none.
        self._lineage: int | None = 0
        # Accumulates sums for a `Remote`. Only the memory pages of the due parts are touched.
        self._sums = np.zeros(size, np.float32)

    def offer(self, round: int, part: Slice, values: np.ndarray | Remote) -> OutgoingPart:
        self._newest = round
        owner = Owner.POOL
        if self._rule.is_delayed and self._layout.codec.is_exact:
            owner = Owner.RULE
        # Without slack, the whole vector is published before any received part is added, so no copy is needed.
        taken = self._rule.take(part, values, may_borrow=self._lag == 0)
        extras = {}
        if self._lineage and not self._is_flushing:
            extras[LINEAGE] = float(self._lineage)
        if callable(taken):
            buffer = self._buffers.take(part.size)
            return OutgoingPart(round, part, buffer, extras, owner=owner, complete=lambda: np.copyto(buffer, taken()))
        if taken is values:
            owner = Owner.CALLER
        return OutgoingPart(round, part, taken, extras, owner=owner)

    def encode(self, leaving: OutgoingPart, extras: dict[str, float]) -> Iterable[tuple[bytes, Buffer]]:
        """Encode a part, including the residual from earlier rounds."""
        leaving.complete()
        codec, extras = self._layout.codec, leaving.extras | extras
        entries: Iterable[tuple[bytes, Buffer]] = encode_vector(
            self._layout, "part", leaving.round, leaving.part, leaving.values, write=self._encode_chunk, extras=extras
        )
        if self._rule.is_delayed:
            decoded = leaving.values
            if codec.is_exact and leaving.owner is not Owner.RULE:
                # The array goes back to its owner after it has been published.
                decoded = decoded.copy()
            elif not codec.is_exact:
                entries = encoded = list(entries)
                decoded = decode_own_entries(encoded, codec, leaving.part.size)
            self._keep(leaving, decoded, norm(decoded))
        if self._measures_own:
            return self._yield_then_record_norm(leaving, entries)
        return entries

    def _encode_chunk(self, chunk: Slice, values: np.ndarray) -> Buffer:
        codec = self._layout.codec.at(chunk)
        return self._rule.feedback.encode(codec, chunk, values, scratch=self._scratch[: chunk.size])

    def _yield_then_record_norm(
        self, outgoing: OutgoingPart, entries: Iterable[tuple[bytes, Buffer]]
    ) -> Iterator[tuple[bytes, Buffer]]:
        yield from entries
        self._keep(outgoing, outgoing.values[:0], norm(outgoing.values))

    def _keep(self, outgoing: OutgoingPart, decoded: np.ndarray, part_norm: float) -> None:
        own = PeerMessage("part", self._worker, "", outgoing.round, outgoing.part, decoded, norm=part_norm)
        own.extras = outgoing.extras
        self._early.add(own)
        self._outgoing.add(own)

    def prepare(self, received: PeerMessage) -> None:
        self._early.add(received)

    def through(self, round: int, is_synchronous: bool) -> int:
        # Without a bound, any received round is applied, even a later one from a faster peer.
        if self._lag is None:
            return MAX_ROUND
        if self._rule.is_delayed and not is_synchronous:
            return round - self._lag
        return round

    def is_ready(self, through: int) -> bool:
        if self._rule.is_delayed:
            return super().is_ready(through)
        if not self._measures_own or self._lag is None:
            return True
        return self._outgoing.newest >= self._newest - self._lag

    def collect[Vector: np.ndarray | Remote](
        self, through: int, values: Vector, items: list[PeerMessage], sharers: int
    ) -> Vector:
        if self._rule.is_delayed:
            self._collect_delayed(through, values, items)
        else:
            self._collect_immediate(values, items, sharers)
        return values

    def _collect_immediate(self, values: np.ndarray | Remote, items: list[PeerMessage], peer_count: int) -> None:
        self._record_own_norms()
        senders = {item.sender for item in items}
        items = self._filter_contributions(items)
        # Average over the accepted senders only.
        accepted = {item.sender for item in items}
        peer_count = max(0, peer_count - len(senders - accepted))
        whole = self._schedule.whole
        are_whole = len(accepted) == len(items) and all(item.slice == whole for item in items)
        divisor = self._rule.divisor(1 + peer_count)
        if not isinstance(values, np.ndarray):
            own_position = self._worker if are_whole else 0
            _sum_remote(values, items, own_position, divisor)
            return
        if are_whole:
            sum_in_order(self._worker, values, items, divisor)
            return

        def work(span: slice) -> None:
            _add_overlap(span, values, items)
            if divisor > 1:
                values[span] /= np.float32(divisor)

        POOL.map_slices(work, values.size)

    def _record_own_norms(self) -> None:
        # The norm is known once the part is encoded, but is recorded as late as the bound allows, so that the timing of
        # the sender thread cannot affect any decision.
        lag = self._lag or 0
        for own in self._outgoing.take(self._newest - lag).values():
            self.screen.note_own(own.slice, own.norm)

    def _collect_delayed(self, through: int, values: np.ndarray | Remote, items: list[PeerMessage]) -> None:
        """Apply the parts of all workers, including this worker, in round and worker order."""
        mine = self._outgoing.take(through)
        for own in mine.values():
            self._rule.note_applied(own.slice, own.values.view)
        remote.clear(values)
        if isinstance(values, np.ndarray):
            self._add_rounds(values, mine, items)
        else:
            self._add_rounds(self._sums, mine, items)
            # Parts of two schedules may overlap. Zeroing prevents adding the overlap twice.
            for part in dict.fromkeys(term.slice for term in (*mine.values(), *items)):
                values.add(part, self._sums[part.start : part.stop])
                self._sums[part.start : part.stop] = 0
        self._applied = max(self._applied, through)
        self._early.note_applied(self._applied, self.contributors)

    def _add_rounds(self, values: np.ndarray, mine: dict[int, PeerMessage], items: list[PeerMessage]) -> None:
        rounds = sorted(mine.keys() | {item.round for item in items})
        self._has_applied = bool(rounds)
        for round in rounds:
            terms = [item for item in items if item.round == round]
            if round in mine:
                terms.append(mine[round])
            terms.sort(key=lambda term: term.sender)
            self._compare_lineages(round, terms)
            terms = self._filter_contributions(terms)
            self.contributors = tuple(term.sender for term in terms)
            # A later round may be added to an earlier one, term by term, which rounds differently.
            if round == rounds[0] and len({term.slice for term in terms}) == 1:
                total = self._early.take(round, [term.values for term in terms])
                if total is not None:
                    remote.add(values, terms[0].slice, total)
                    continue
            if self._reduce is not None:
                for part in dict.fromkeys(term.slice for term in terms):
                    aggregate = self._reduce([term.values for term in terms if term.slice == part])
                    add_to(values[part.start : part.stop], aggregate)
                continue
            scale = np.float32(1 / self._rule.divisor(len(terms)))
            POOL.map_slices(partial(_add_overlap, values=values, items=terms, share=scale), values.size)

    def _scaled_sum(self, vectors: list[np.ndarray]) -> np.ndarray:
        """Bitwise what `_add_rounds` adds to zeros."""
        scale = np.float32(1 / self._rule.divisor(len(vectors)))
        total = np.zeros_like(vectors[0])
        for start in range(0, total.size, SLICE_VALUES):
            block = slice(start, start + SLICE_VALUES)
            for vector in vectors:
                total[block] += vector[block] * scale
        return total

    def _compare_lineages(self, round: int, terms: list[PeerMessage]) -> None:
        """Raises LeaseExpiredError: most senders have another replica. In a tie the first sender's stays."""
        if self.roster is None or self.roster.arbiter is None or self._lineage is None:
            return
        senders = [term.sender for term in terms]
        if senders != sorted([self._worker, *self.roster.peers]):
            self._lineage = zlib.crc32(repr((round, senders)).encode(), self._lineage)

        lineages = {term.sender: term.extras[LINEAGE] for term in terms if LINEAGE in term.extras}
        if lineages and not self._lineage:
            # A peer has lacked a contribution, and this worker has not. From now on it shows that.
            self._lineage = 1
        if self._worker in lineages and not self._is_flushing:
            ((commonest, _),) = Counter(lineages.values()).most_common(1)
            if lineages[self._worker] != commonest:
                raise LeaseExpiredError(f"before round {round}, a lost worker's gradients have reached only some peers")

    def _filter_contributions(self, items: list[PeerMessage]) -> list[PeerMessage]:
        """Return the items that the update filter accepts, in the same order."""
        accepted: dict[tuple[int, Slice], set[int]] = {}
        for key in dict.fromkeys((item.round, item.slice) for item in items):
            group = [item for item in items if (item.round, item.slice) == key]
            accepted[key] = self.screen.usable(key[1], group)
        return [item for item in items if item.sender in accepted[item.round, item.slice]]

    def begin_flush(self) -> int:
        self._is_flushing = True
        # Flush every part except the last one sent; right after a schedule change, flush all of them.
        parts = self._schedule.parts
        if self._newest - self._schedule.since >= parts:
            return parts - 1
        return parts

    def has_flush_result(self) -> bool:
        return self._has_applied

    # --- state --------------------------------------------------------------------------------

    def state(self) -> tuple[State, dict[str, Any]]:
        arrays = self._rule.state()
        arrays["kept"] = arrays.pop("residual").copy()
        filter_arrays, values = self.shared()
        if self._lineage == 0:
            values.pop(LINEAGE, None)
        return arrays | filter_arrays, values

    def load_state(self, arrays: State, values: dict[str, Any]) -> None:
        self._rule.load_state(arrays | {"residual": arrays["kept"]})
        self._lineage = values.get(LINEAGE, 0)
        self.screen.load_state(self._schedule, arrays, values.get("offences", []))

    def drop_in_flight(self) -> None:
        self._rule.drop_in_flight()

    def applied(self, round: int) -> int:
        return super().applied(round) if self._rule.is_delayed else round

    def shared(self) -> tuple[State, dict[str, Any]]:
        arrays, offences = self.screen.state(self._schedule, self._layout.parts)
        values: dict[str, Any] = {"offences": offences}
        if self._rule.is_delayed:
            values[LINEAGE] = self._lineage
        return arrays, values

    def load_shared(self, arrays: State, values: dict[str, Any], helper: int, round: int, applied: int) -> None:
        self.begin(round)
        self._applied = applied
        self._lineage = None if values.get(LINEAGE) is None else int(values[LINEAGE])
        self.screen.load_state(self._schedule, arrays, values.get("offences", []))


def _add_overlap(span: slice, values: np.ndarray, items: list[PeerMessage], share: np.float32 | None = None) -> None:
    """Add the items' overlap with the slice `span` to `values`, in order, each multiplied by `share`."""
    for item in items:
        start, stop = max(span.start, item.slice.start), min(span.stop, item.slice.stop)
        if start < stop:
            term = item.values[start - item.slice.start : stop - item.slice.start]
            if share is not None:
                term = term * share
            values[start:stop] += term


def _sum_remote(own: Remote, items: list[PeerMessage], worker: int, divisor: int) -> None:
    """Set own = (own + others) / divisor. The vectors of lower-numbered workers are summed first."""
    before = [item for item in items if item.sender < worker]
    if before:
        own.add(before[0].slice, ordered_sum([item.values for item in before]))
    for item in items:
        if item.sender >= worker:
            own.add(item.slice, item.values)
    if divisor > 1:
        own.divide(divisor)


def sum_in_order(worker: int, own: np.ndarray, items: list[PeerMessage], divisor: int) -> None:
    """Set own = (own + others) / divisor, summing in worker order.

    Works in cache-sized blocks, so that memory is read and written only once.
    """
    by_worker = [(item.sender, item.values) for item in items] + [(worker, own)]
    vectors = [vector for _, vector in sorted(by_worker, key=lambda pair: pair[0])]
    # Multiplication is faster, and is exact if the divisor is a power of two.
    is_power_of_two = divisor & (divisor - 1) == 0
    scale = np.float32(1 / divisor) if is_power_of_two else None

    def work(span: slice) -> None:
        scratch = np.empty(min(BLOCK_VALUES, span.stop - span.start), np.float32)
        for start in range(span.start, span.stop, BLOCK_VALUES):
            block = slice(start, min(start + BLOCK_VALUES, span.stop))
            mine = own[block]
            total = None
            for vector in vectors:
                term = mine if vector is own else vector[block]
                if total is None:
                    total = term
                elif term is mine or total is mine:
                    total = np.add(total, term, out=mine)
                else:
                    total = np.add(total, term, out=scratch[: mine.size])
            if scale is None:
                mine /= np.float32(divisor)
            elif divisor > 1:
                mine *= scale

    POOL.map_slices(work, own.size)
