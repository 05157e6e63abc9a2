"""Moves the chunks of one ballot: a reduce-scatter, and then an all-gather.

    this worker's contributions of the chunks that others own -> its board `terms`
    for each chunk that it owns: the others' contributions -> reduce -> its board `means`
    all other chunks: their owners' boards `means` -> the result

Contributions and means are requested together, and a contribution's header carries its weight, so neither half waits
for a vote. A worker writes only to its own node. With n workers it reads 2 (n - 1) / n of the encoded vector, and its
node holds the vector once. Besides the result, it holds a few chunks of each peer at a time. The thread pool decodes
and reduces them while further chunks arrive.

Invariants: all workers decode the same bytes for each chunk, the owner included. What the codec drops of a mean stays
with its owner, and is added to the next mean of that chunk (error feedback).

Sources: Patarasuk and Yuan, "Bandwidth Optimal All-reduce Algorithms for Clusters of Workstations", JPDC 2009 (the
bound); Tang et al., "DoubleSqueeze", ICML 2019 (error feedback in both directions).
"""

import contextlib
import functools
import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from peers.all_reduce.agreement import Ballot
from peers.all_reduce.boards import Chunk, ChunkBoards
from peers.all_reduce.layout import MEAN, TERM, Plan, ReduceLayout, Segment, board_of
from peers.bus.interface import Bus
from peers.codecs.base import keep_error
from peers.codecs.checksum import checksum
from peers.codecs.compact import Compact
from peers.errors import MessageError
from peers.types import MAX_WEIGHT, Buffer, ChunkQuery, Slice, StreamEntry
from peers.vectors.divergence import Measure
from peers.vectors.pool import POOL
from peers.wire.assembler import checked_header
from peers.wire.header import is_intact

# How many entries are decoded with one call of the thread pool.
BATCH_ENTRIES = 8
# How long a request waits at a node for its chunk. Asking again after that may cost a new connection.
WAIT_S = 10.0
RETRY_DELAY_S = 0.05
# How often a chunk that was corrupted in transit is read.
MAX_READS = 3

# Reduces the contributions of a chunk, in worker order, with their positive weights.
WeightedReduce = Callable[[list[np.ndarray], list[float]], np.ndarray]
# By chunk: what the codec has dropped of the means that this worker owns. The arrays are never changed.
Residuals = dict[Slice, np.ndarray]


@dataclass
class Term:
    """A worker's contribution to one operation.

    Attributes:
        payloads: each chunk, encoded; empty if the weight is 0.
        check, note, is_finite, measure: see `peers.all_reduce.agreement.Vote`.
    """

    plan: Plan
    payloads: Sequence[Buffer]
    weight: float = 1.0
    check: int = 0
    note: tuple[int, ...] = ()
    is_finite: bool = True
    measure: Measure = field(default_factory=Measure)

    def decode(self, chunk: int) -> np.ndarray:
        """A chunk's values as its owner gets them, in a new array."""
        segment = self.plan.chunks[chunk]
        values = np.empty(segment.span.size, np.float32)
        segment.codec.decode(self.payloads[chunk], values)
        return values


class InvalidChunkError(Exception):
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


class _Arrived(NamedTuple):
    """A chunk as read. A contribution with the weight 0 has no payload."""

    query: ChunkQuery
    payload: Buffer
    weight: float


@dataclass
class Transfer:
    """The transfer of one ballot.

    Attributes:
        owners: the worker that reduces each chunk.
        incarnations: of the peers in the view.
        earlier_residuals: waits for this worker's residuals after the previous operation, and returns them.
        check: called with whether a chunk has arrived; raises to end the transfer.
    """

    wire: Wire
    boards: ChunkBoards
    ballot: Ballot
    term: Term
    owners: Sequence[int]
    incarnations: Mapping[int, str]
    earlier_residuals: Callable[[], Residuals]
    check: Callable[[bool], None]
    _failed_reads: Counter[ChunkQuery] = field(default_factory=Counter)
    _residuals: Residuals | None = None

    def __post_init__(self) -> None:
        self._me, self._plan, self._operation = self.wire.bus.worker, self.term.plan, self.boards.operation
        # Each worker begins at another peer, so that all nodes send at the same rate.
        self._peers = sorted(set(self.ballot.view) - {self._me}, key=lambda peer: (peer < self._me, peer))
        # A board is reused, so a chunk says which turn and ballot it belongs to.
        ballot_key = repr((self._operation.turn, self.ballot.attempt, *self.ballot.view)).encode()
        self._tags = {TERM: float(self._operation.turn), MEAN: float(checksum(ballot_key))}
        self._values = np.empty(self._plan.span.size, np.float32)

    def run(self) -> np.ndarray:
        """Return the result, float32 (plan.span.size,); it is meaningless if nobody has a contribution.

        Raises:
            InvalidChunkError, and whatever `check` or `earlier_residuals` raises.
        """
        by_owner: defaultdict[int, list[int]] = defaultdict(list)
        for chunk, owner in enumerate(self.owners):
            by_owner[owner].append(chunk)
        own = by_owner.pop(self._me, [])
        self._post_terms()

        terms = [self._query(peer, TERM, chunk) for chunk in own for peer in self._peers]
        # Each owner's means are spread evenly over the transfer, whatever its share.
        means = [
            (position / len(by_owner[peer]), self._query(peer, MEAN, chunk))
            for peer in self._peers
            for position, chunk in enumerate(by_owner[peer])
        ]
        means.sort(key=lambda item: item[0])
        with contextlib.closing(self._read(terms + [query for _, query in means])) as arriving:
            self._reduce_own(own, arriving)
            self._collect(arriving)
        return self._values

    def residuals(self) -> Residuals:
        """Those of the chunks that this worker owns; after `run`, with this result. Waits as `earlier_residuals`."""
        if self._residuals is None:
            lost = {one.span for one, owner in zip(self._plan.chunks, self.owners, strict=True) if owner != self._me}
            self._residuals = {span: one for span, one in self.earlier_residuals().items() if span not in lost}
        return self._residuals

    def _query(self, peer: int, kind: str, chunk: int) -> ChunkQuery:
        return ChunkQuery(peer, self.incarnations[peer], board_of(kind, self._operation), chunk)

    def _post_terms(self) -> None:
        term = self.term
        extras = {"t": self._tags[TERM], "w": term.weight}
        chunks = [
            Chunk(number, segment, term.payloads[number] if term.weight else b"", extras)
            for number, segment in enumerate(self._plan.chunks)
            if self.owners[number] != self._me
        ]
        if chunks:
            self.boards.post(TERM, chunks, readers=1)

    # --- as an owner --------------------------------------------------------------------------

    def _reduce_own(self, chunks: list[int], arriving: Iterator[_Arrived]) -> None:
        batch_size = max(1, BATCH_ENTRIES // max(1, len(self._peers)))
        for start in range(0, len(chunks), batch_size):
            batch: dict[int, dict[int, tuple[Buffer, float]]] = {one: {} for one in chunks[start : start + batch_size]}
            for query, payload, weight in itertools.islice(arriving, len(batch) * len(self._peers)):
                if weight:
                    batch[query.chunk][query.peer] = payload, weight

            reduce = functools.partial(self._reduce_chunk, self.residuals())
            means = POOL.map(reduce, list(batch.items()))
            self.check(True)
            if self._peers:
                self.boards.post(MEAN, means, readers=len(self._peers))

    def _reduce_chunk(self, residuals: Residuals, item: tuple[int, dict[int, tuple[Buffer, float]]]) -> Chunk:
        """Reduce the payloads and weights of one chunk into the result, and return it encoded."""
        number, terms = item
        chunk = self._plan.chunks[number]
        if self.term.weight:
            terms[self._me] = self.term.payloads[number], self.term.weight
        out = self._values[self._plan.local(chunk)]
        if not terms:
            payload = chunk.codec.encode(np.zeros_like(out))
        elif len(terms) == 1:
            # Encoding it again could only lose more.
            ((worker, (payload, _)),) = terms.items()
            self._decode(worker, chunk, payload, out)
        else:
            workers = sorted(terms)
            decoded = [self._decode(one, chunk, terms[one][0], np.empty_like(out)) for one in workers]
            mean = self.wire.reduce(decoded, [terms[one][1] for one in workers])
            has_narrow_terms = all(len(one) < 4 * out.size for one, _ in terms.values())
            payload = _encode_mean(chunk, mean, has_narrow_terms, residuals)
            chunk.codec.decode(payload, out)
        return Chunk(number, chunk, payload, {"t": self._tags[MEAN]})

    # --- as a reader --------------------------------------------------------------------------

    def _collect(self, arriving: Iterator[_Arrived]) -> None:
        def store(mean: _Arrived) -> None:
            chunk = self._plan.chunks[mean.query.chunk]
            self._decode(mean.query.peer, chunk, mean.payload, self._values[self._plan.local(chunk)])

        while batch := list(itertools.islice(arriving, BATCH_ENTRIES)):
            POOL.map(store, batch)

    def _decode(self, sender: int, chunk: Segment, payload: Buffer, out: np.ndarray) -> np.ndarray:
        try:
            chunk.codec.decode(payload, out)
        except MessageError as error:
            raise InvalidChunkError(sender, error) from None
        return out

    def _read(self, wanted: list[ChunkQuery]) -> Generator[_Arrived]:
        """Yield each chunk once: the contributions in order, and then the means as they become available."""
        round, terms_board = self._operation.round, board_of(TERM, self._operation)
        while wanted:
            missing: list[ChunkQuery] = []
            entries = self.wire.bus.get_chunks(round, wanted, self._plan.chunk_bytes, WAIT_S, lambda: self.check(False))
            with contextlib.closing(entries):
                for position, (query, entry) in enumerate(entries):
                    kind = TERM if query.board == terms_board else MEAN
                    arrived = entry and self._checked(query, entry, kind)
                    self.check(arrived is not None)
                    if arrived is not None:
                        yield arrived
                    elif kind == TERM:
                        missing = wanted[position:]
                        break
                    else:
                        missing.append(query)
            if len(missing) == len(wanted):
                time.sleep(RETRY_DELAY_S)
            wanted = missing

    def _checked(self, query: ChunkQuery, entry: StreamEntry, kind: str) -> _Arrived | None:
        """The chunk in an entry; None if it must be read again. Raises InvalidChunkError."""
        chunk = self._plan.chunks[query.chunk]
        try:
            header = checked_header(self.wire.layout, entry)
            if header.x.get("t") != self._tags[kind]:
                return None
            weight = header.x.get("w", -1.0) if kind == TERM else 1.0
            found = header.k, header.r, Slice(header.a, header.b), header.c
            is_expected = found == (kind, self._operation.round, chunk.span, chunk.codec.name)
            fits = not weight or chunk.codec.fits(len(entry.payload), chunk.span.size)
            if not (is_expected and fits and 0 <= weight <= MAX_WEIGHT):
                raise MessageError("layout", f"chunk {query.chunk} of its {kind}s does not fit this run's layout")
        except MessageError as error:
            self._failed_reads[query] += 1
            if is_intact(entry) or self._failed_reads[query] >= MAX_READS:
                raise InvalidChunkError(query.peer, error) from None
            self.wire.note_unused("damaged")
            return None
        return _Arrived(query, entry.payload, weight)


def _encode_mean(chunk: Segment, mean: np.ndarray, has_narrow_terms: bool, residuals: Residuals) -> Buffer:
    """Encode a mean with error feedback, and replace its residual."""
    codec = chunk.codec
    is_narrow = isinstance(codec, Compact) and codec.is_narrow and has_narrow_terms
    if codec.is_exact and not is_narrow:
        return codec.encode(mean)

    before = residuals.get(chunk.span)
    residual = residuals[chunk.span] = np.zeros_like(mean) if before is None else before.copy()
    if not isinstance(codec, Compact):
        return codec.encode_with_feedback(mean, residual)
    # The mean of 16-bit models needs more bits than they have, and would double the second half of the traffic.
    with np.errstate(over="ignore", invalid="ignore"):
        residual += mean
        rounded = codec.rounded(residual, chunk.span.start)
    keep_error(residual, rounded, residual)
    return codec.encode(rounded)
