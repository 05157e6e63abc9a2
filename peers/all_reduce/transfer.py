"""Moves the chunks of one ballot: a reduce-scatter, and then an all-gather.

    post_terms:  this worker's chunks, except those at home here -> its board `terms`
    run:         for each chunk that it owns: the others' terms -> reduce -> its board `means`
                 all other chunks: their owners' boards `means` -> the result

A worker writes only to its own node. With n workers it reads 2 (n - 1) / n of the encoded vector, and its node holds
the vector once. Besides the result, it holds a few chunks of each peer at a time. The thread pool decodes and reduces
them while further chunks arrive.

Invariants: all workers decode the same bytes for each chunk, the owner included. What the codec drops of a mean stays
with its owner, and is added to the next mean of that chunk (error feedback).

Sources: Patarasuk and Yuan, "Bandwidth Optimal All-reduce Algorithms for Clusters of Workstations", JPDC 2009 (the
bound); Tang et al., "DoubleSqueeze", ICML 2019 (error feedback in both directions).
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from peers.all_reduce.agreement import Ballot, Operation
from peers.all_reduce.layout import MAX_PAYLOAD_BYTES, MEAN, MEANS_BOARD, TERM, TERMS_BOARD, Plan, ReduceLayout, Segment
from peers.bus.interface import Bus
from peers.codecs.base import zero_non_finite
from peers.codecs.checksum import checksum
from peers.codecs.compact import Compact
from peers.errors import MessageError
from peers.types import Buffer, ChunkQuery, Slice, StreamEntry
from peers.vectors.pool import POOL
from peers.wire.assembler import checked_header
from peers.wire.encode import encode_chunk
from peers.wire.header import is_intact

# How many entries are written with one request, or decoded with one call of the thread pool.
BATCH_ENTRIES = 8
RETRY_DELAY_S = 0.05
# How often a chunk that was corrupted in transit is read.
MAX_READS = 3

# Reduces the terms of a chunk, in worker order, with their positive weights.
WeightedReduce = Callable[[list[np.ndarray], list[float]], np.ndarray]
# By chunk: what the codec has dropped of the means that this worker owns. The arrays are never changed.
Residuals = dict[Slice, np.ndarray]


@dataclass
class Term:
    """A worker's contribution to one operation.

    Attributes:
        payloads: each chunk, encoded; empty if the weight is 0.
        check, note, is_finite: see `peers.all_reduce.agreement.Vote`.
    """

    plan: Plan
    payloads: Sequence[Buffer]
    weight: float = 1.0
    check: int = 0
    note: tuple[int, ...] = ()
    is_finite: bool = True

    def decode(self, chunk: int) -> np.ndarray:
        """A chunk's values as its owner gets them, in a new array."""
        segment = self.plan.chunks[chunk]
        values = np.empty(segment.span.size, np.float32)
        segment.codec.decode(self.payloads[chunk], values)
        return values


class StuckError(Exception):
    """No chunk has arrived for too long, although their writers are alive."""


class InvalidChunkError(Exception):
    """A peer has written an invalid chunk."""

    def __init__(self, peer: int, cause: MessageError):
        super().__init__(str(cause))
        self.peer, self.cause = peer, cause


class Wire(NamedTuple):
    """What all transfers of a worker have in common.

    Attributes:
        note_unused: called with the reason for each entry that is not used.
    """

    bus: Bus
    layout: ReduceLayout
    reduce: WeightedReduce
    note_unused: Callable[[str], None]


def post_terms(wire: Wire, operation: Operation, term: Term) -> None:
    """Write this worker's terms for their owners. Raises as `Bus.put_chunks`."""
    plan = term.plan
    numbers = [chunk for chunk in range(len(term.payloads)) if plan.home(chunk) != wire.bus.worker]
    for start in range(0, len(numbers), BATCH_ENTRIES):
        payloads = {chunk: term.payloads[chunk] for chunk in numbers[start : start + BATCH_ENTRIES]}
        _put(wire, plan, TERM, operation.round, operation.turn, payloads)


def _put(wire: Wire, plan: Plan, kind: str, round: int, tag: int, payloads: Mapping[int, Buffer]) -> None:
    entries = []
    for number, payload in payloads.items():
        chunk = plan.chunks[number]
        header = encode_chunk(wire.layout, kind, round, chunk.span, chunk.codec, payload, {"t": float(tag)})
        entries.append((number, header, payload))
    wire.bus.put_chunks(round, entries, TERMS_BOARD if kind == TERM else MEANS_BOARD)


@dataclass
class Transfer:
    """The transfer of one ballot, for which all of its view have voted.

    Attributes:
        incarnations: of the peers in the view.
        weights: of the workers that have a term, in worker order.
        residuals: this worker's residuals; `run` updates the dict.
        check: raises if the ballot is superseded.
        timeout_s: the longest time without a chunk.
    """

    wire: Wire
    operation: Operation
    ballot: Ballot
    term: Term
    incarnations: Mapping[int, str]
    weights: Mapping[int, float]
    residuals: Residuals
    check: Callable[[], None]
    timeout_s: float
    _failed_reads: Counter[ChunkQuery] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self._me, self._plan = self.wire.bus.worker, self.term.plan
        # A board is reused, so a chunk says which turn and ballot it belongs to.
        ballot_key = repr((self.operation.turn, self.ballot.attempt, *self.ballot.view)).encode()
        self._tags = {TERM: self.operation.turn, MEAN: checksum(ballot_key)}
        self._values = np.empty(self._plan.span.size, np.float32)

    def run(self) -> np.ndarray:
        """Return the result, float32 (plan.span.size,).

        Raises:
            StuckError, InvalidChunkError, and whatever `check` or `Bus.put_chunks` raises.
        """
        owners = self._plan.owners(self.ballot.view)
        for chunk, owner in zip(self._plan.chunks, owners, strict=True):
            if owner != self._me:
                self.residuals.pop(chunk.span, None)
        self._reduce_own([chunk for chunk, owner in enumerate(owners) if owner == self._me])

        # Each worker begins at another owner, so that all nodes send at the same rate.
        seats = self._plan.seats
        others = [chunk for chunk, owner in enumerate(owners) if owner != self._me]
        others.sort(key=lambda chunk: (chunk // seats, (chunk - self._me) % seats))
        self._collect([self._query(owners[chunk], MEANS_BOARD, chunk) for chunk in others])
        return self._values

    def _query(self, peer: int, board: str, chunk: int) -> ChunkQuery:
        return ChunkQuery(peer, self.incarnations[peer], board, chunk)

    # --- as an owner --------------------------------------------------------------------------

    def _reduce_own(self, chunks: list[int]) -> None:
        peers = sorted(self.weights.keys() - {self._me}, key=lambda peer: (peer - self._me) % self._plan.seats)
        wanted = [self._query(peer, TERMS_BOARD, chunk) for chunk in chunks for peer in peers]
        batch_size = max(1, BATCH_ENTRIES // max(1, len(peers)))
        with contextlib.closing(self._read(wanted, TERM)) as arriving:
            for start in range(0, len(chunks), batch_size):
                batch: dict[int, dict[int, Buffer]] = {chunk: {} for chunk in chunks[start : start + batch_size]}
                for _ in range(len(batch) * len(peers)):
                    query, payload = next(arriving)
                    batch[query.chunk][query.peer] = payload

                means = POOL.map(lambda item: self._reduce_chunk(*item), list(batch.items()))
                self.check()
                if len(self.ballot.view) > 1:
                    payloads = dict(zip(batch, means, strict=True))
                    with self.wire.bus.read_by(len(self.ballot.view) - 1):
                        _put(self.wire, self._plan, MEAN, self.operation.round, self._tags[MEAN], payloads)

    def _reduce_chunk(self, number: int, payloads: dict[int, Buffer]) -> Buffer:
        """Reduce one chunk into the result, and return it encoded."""
        chunk = self._plan.chunks[number]
        if self._me in self.weights:
            payloads[self._me] = self.term.payloads[number]
        out = self._values[self._plan.local(chunk)]
        if len(payloads) == 1:
            # Encoding it again could only lose more.
            ((worker, payload),) = payloads.items()
            self._decode(worker, chunk, payload, out)
            return payload

        terms = [self._decode(one, chunk, payloads[one], np.empty(out.size, np.float32)) for one in self.weights]
        mean = self.wire.reduce(terms, list(self.weights.values()))
        payload = self._encode_mean(chunk, mean, all(len(one) < 4 * out.size for one in payloads.values()))
        chunk.codec.decode(payload, out)
        return payload

    def _encode_mean(self, chunk: Segment, mean: np.ndarray, has_narrow_terms: bool) -> Buffer:
        codec = chunk.codec
        is_narrow = isinstance(codec, Compact) and codec.is_narrow and has_narrow_terms
        if codec.is_exact and not is_narrow:
            return codec.encode(mean)

        before = self.residuals.get(chunk.span)
        residual = np.zeros_like(mean) if before is None else before.copy()
        self.residuals[chunk.span] = residual
        if not isinstance(codec, Compact):
            return codec.encode_with_feedback(mean, residual)
        # The mean of 16-bit models needs more bits than they have, and would double the second half of the traffic.
        with np.errstate(over="ignore", invalid="ignore"):
            residual += mean
            rounded = codec.rounded(residual, chunk.span.start)
            residual -= rounded
        zero_non_finite(residual)
        return codec.encode(rounded)

    # --- as a reader --------------------------------------------------------------------------

    def _collect(self, wanted: list[ChunkQuery]) -> None:
        def store(item: tuple[ChunkQuery, Buffer]) -> None:
            query, payload = item
            chunk = self._plan.chunks[query.chunk]
            self._decode(query.peer, chunk, payload, self._values[self._plan.local(chunk)])

        with contextlib.closing(self._read(wanted, MEAN)) as arriving:
            while batch := list(itertools.islice(arriving, BATCH_ENTRIES)):
                POOL.map(store, batch)
                self.check()

    def _decode(self, sender: int, chunk: Segment, payload: Buffer, out: np.ndarray) -> np.ndarray:
        try:
            chunk.codec.decode(payload, out)
        except MessageError as error:
            raise InvalidChunkError(sender, error) from None
        return out

    def _read(self, wanted: list[ChunkQuery], kind: str) -> Generator[tuple[ChunkQuery, Buffer], None, None]:
        """Yield each chunk once: terms in order, and means as they become available."""
        progressed_at = time.monotonic()
        while wanted:
            missing: list[ChunkQuery] = []
            with contextlib.closing(self.wire.bus.gather(self.operation.round, wanted, MAX_PAYLOAD_BYTES)) as entries:
                for position, (query, entry) in enumerate(entries):
                    if entry is not None and self._is_usable(query, entry, kind):
                        yield query, entry.payload
                        progressed_at = time.monotonic()
                        continue
                    self.check()
                    if time.monotonic() - progressed_at > self.timeout_s:
                        raise StuckError(f"the {kind}s of worker {query.peer} have not arrived")
                    if kind == TERM:
                        missing = wanted[position:]
                        break
                    missing.append(query)
            if len(missing) == len(wanted):
                time.sleep(RETRY_DELAY_S)
            wanted = missing

    def _is_usable(self, query: ChunkQuery, entry: StreamEntry, kind: str) -> bool:
        """Whether an entry is the chunk; if not, it is read again. Raises InvalidChunkError."""
        chunk = self._plan.chunks[query.chunk]
        try:
            header = checked_header(self.wire.layout, entry)
            if header.x.get("t") != self._tags[kind]:
                return False
            found = header.k, header.r, Slice(header.a, header.b), header.c
            is_expected = found == (kind, self.operation.round, chunk.span, chunk.codec.name)
            if not is_expected or not chunk.codec.fits(len(entry.payload), chunk.span.size):
                raise MessageError("layout", f"chunk {query.chunk} of its {kind}s does not fit this run's layout")
        except MessageError as error:
            self._failed_reads[query] += 1
            if is_intact(entry) or self._failed_reads[query] >= MAX_READS:
                raise InvalidChunkError(query.peer, error) from None
            self.wire.note_unused("damaged")
            return False
        return True
