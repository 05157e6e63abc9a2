"""State transfer between workers: named vectors and a small dict, on a board with few readers.

    post_state(bus, layout, "a1b2", 7, vectors, facts)             on the sender thread
    fetch_state(bus, layout, 3, RoundQuery("c3d4", 7, 7, "a1b2"))  on any thread, once it is posted

`peers.membership.join` builds the transfer to a joining worker on this.

Invariants: a state is either read completely, with the expected vectors, or rejected. Neither side holds more than a
few of its entries at a time.
"""

import copy
from collections.abc import Callable, Collection, Mapping
from itertools import chain
from typing import Any

import numpy as np

from peers.bus.interface import Bus
from peers.bus.redis.board import MAX_ENTRIES
from peers.codecs.base import Codec
from peers.codecs.registry import CODECS
from peers.errors import BusError, MessageError
from peers.types import PostedRound, RoundQuery, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.wire.assembler import Assembler
from peers.wire.encode import encode_fields, encode_state
from peers.wire.layout import WholeVectors

Vectors = dict[str, np.ndarray]

# The message kind of a state's small dict.
METADATA_KIND = "facts"
POLL_S = 0.05
# How often an entry that was corrupted in transit is read again.
MAX_REREADS = 3
# The largest chunk of a state, in values. A board then holds 274 billion.
MAX_CHUNK_VALUES = 1 << 23


def state_layout(fingerprint: bytes, sizes: Mapping[str, int], codec: Codec = CODECS["raw"]) -> WholeVectors:
    """Return the layout of a state with vectors of these sizes. A state too large for a board gets larger chunks."""
    while (
        codec.is_exact
        and codec.chunk_values < MAX_CHUNK_VALUES
        and sum(-(-size // codec.chunk_values) or 1 for size in sizes.values()) >= MAX_ENTRIES
    ):
        codec = copy.copy(codec)
        codec.chunk_values *= 2
    return WholeVectors(fingerprint, {name: (size, codec) for name, size in sizes.items()}, frozenset({METADATA_KIND}))


def post_state(
    bus: Bus,
    layout: WholeVectors,
    board: str,
    round: int,
    vectors: Mapping[str, np.ndarray],
    facts: dict[str, Any],
    kept: int = 1,
) -> None:
    """Write a state of named float32 vectors. See `Bus.post` for the other arguments and the errors."""
    entries = chain(encode_fields(layout, METADATA_KIND, round, facts), encode_state(layout, round, vectors, {}))
    bus.post(round, entries, kept, board)


def fetch_state(bus: Bus, layout: WholeVectors, peer: int, query: RoundQuery) -> tuple[Vectors, dict[str, Any]] | None:
    """Return a state's vectors and dict, or None if it is not on the board.

    Raises:
        BusError: the server of the peer does not answer.
        MessageError: the state is corrupted, or has a different layout.
    """
    download = Download(bus, layout, peer, query)
    while True:
        entries = download.entries
        try:
            return download.resume()
        except BusError:
            if download.entries == entries:
                raise


class Download:
    """Decodes a state from a peer's board entry by entry, and continues where it was interrupted.

    Args:
        query: the latest complete round in this range is read.
        is_awaited: whether to read round `query.low` while it is being written.
        names: the vectors of the state; None for all of the layout.
        optional: those of them that may be missing.

    Attributes:
        entries: the number of entries decoded so far.
    """

    def __init__(
        self,
        bus: Bus,
        layout: WholeVectors,
        peer: int,
        query: RoundQuery,
        is_awaited: bool = False,
        names: Collection[str] | None = None,
        buffers: BufferPool | None = None,
        optional: Collection[str] = (),
    ):
        self._bus = bus
        self._peer = peer
        self._query = query
        self._is_awaited = is_awaited
        names = layout.kinds if names is None else names
        self._state = _StateDecoder(layout, names, buffers or BufferPool(), optional)
        self._max_entries = 1 + sum(map(layout.entries, names))
        # How many times in a row the next entry was corrupted in transit.
        self._damaged_count = 0
        self.entries = 0

    @property
    def share(self) -> float:
        """The share of the entries that has arrived, from 0 to 1."""
        return self.entries / self._max_entries

    def resume(self, on_entry: Callable[[], None] = lambda: None) -> tuple[Vectors, dict[str, Any]] | None:
        """Read what is available. Return the state's vectors and dict, or None if the rest is not on the board.

        Raises:
            BusError: the server of the peer does not answer; call it again to continue.
            MessageError: the state is corrupted, or has a different layout.
        """
        while True:
            try:
                return self._read(on_entry)
            except MessageError as error:
                self._damaged_count += 1
                if not error.is_damage or self._damaged_count > MAX_REREADS:
                    raise

    def _read(self, on_entry: Callable[[], None]) -> tuple[Vectors, dict[str, Any]] | None:
        after = self.entries if self.entries or self._is_awaited else None
        for round, entry in self._bus.stream_round(self._peer, self._query, after):
            if entry is None:
                return self._state.result()
            self._state.feed(round, entry)
            if self.entries == self._max_entries:
                raise MessageError("oversized", f"expected a state of at most {self._max_entries} entries, got more")
            self._query = self._query._replace(low=round, high=round)
            self._damaged_count = 0
            self.entries += 1
            on_entry()
        return None


class _StateDecoder:
    """Decodes the entries of one state, in order."""

    def __init__(
        self, layout: WholeVectors, names: Collection[str], buffers: BufferPool, optional: Collection[str] = ()
    ):
        self._assembler = Assembler(layout, buffers)
        self._names = names
        self._optional = optional
        self._vectors = Vectors()
        self._values = dict[str, Any]()

    def feed(self, round: int, entry: StreamEntry) -> None:
        received = self._assembler.feed(entry)
        if received is not None and received.round == round:
            self._values |= received.extras | received.fields
            if received.kind != METADATA_KIND:
                self._vectors[received.kind] = received.values

    def result(self) -> tuple[Vectors, dict[str, Any]]:
        if not set(self._names).difference(self._optional) <= set(self._vectors) <= set(self._names):
            expected, found = ", ".join(sorted(self._names)), ", ".join(sorted(self._vectors)) or "nothing"
            raise MessageError("layout", f"expected a state with the vectors {expected}, got {found}")
        return self._vectors, self._values


def read_state(
    layout: WholeVectors, posted: PostedRound, names: Collection[str], buffers: BufferPool
) -> tuple[Vectors, dict[str, Any]]:
    """Decode a posted state into named float32 vectors and their metadata.

    Raises:
        MessageError: the state is corrupted, or its vectors are not `names`.
    """
    state = _StateDecoder(layout, names, buffers)
    for entry in posted.entries or ():
        state.feed(posted.round, entry)
    return state.result()
