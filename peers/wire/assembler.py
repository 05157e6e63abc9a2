"""Assembles entries into messages. A sender's entries arrive in order, so at most one message is incomplete.

Memory is allocated only for a header whose values the layout allows.
"""

import math
from dataclasses import dataclass

import msgspec

from peers.codecs.base import Codec
from peers.errors import MessageError
from peers.types import PeerMessage, Slice, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.vectors.pool import VECTOR_LOCK
from peers.vectors.reduce import norm
from peers.wire.fields import decode_fields
from peers.wire.header import MAX_HEADER_BYTES, MAX_ROUND, VERSION, Header, decode_header, has_valid_checksum, is_intact
from peers.wire.layout import Layout


class Assembler:
    """Assembles the entries of one sender's stream, which must be fed in order. No I/O."""

    def __init__(self, layout: Layout, buffers: BufferPool | None = None):
        self._layout = layout
        self._kinds = layout.message_kinds
        self._buffers = buffers or BufferPool()
        self._partial: PeerMessage | None = None
        self._chunks: list[Slice] = []
        self._codec: Codec | None = None
        self._next = 0

    def feed(self, entry: StreamEntry) -> PeerMessage | None:
        """Add an entry, and return the message if this entry completes it.

        Raises:
            MessageError: the entry is invalid. The incomplete message is dropped, unless the entry was corrupted in
                transit (`is_damage`) and may be fed again.
        """
        try:
            return self._feed(entry)
        except MessageError as error:
            error.is_damage = not is_intact(entry)
            if not error.is_damage:
                self._partial = None
            raise

    def _feed(self, entry: StreamEntry) -> PeerMessage | None:
        header = checked_header(self._layout, entry)
        if header.k in self._kinds.maps:
            self._partial = None
            fields = decode_fields(entry.payload)
            return PeerMessage(
                header.k, entry.sender, entry.incarnation, header.r, fields=fields, last_sequence=entry.sequence
            )
        if header.i == 0:
            self._begin(entry, header)
        partial, codec = self._partial, self._codec
        is_next = partial is not None and (partial.kind, partial.round, self._next) == (header.k, header.r, header.i)
        if partial is None or codec is None or not is_next:
            raise MessageError(
                "incomplete", f"chunk {header.i} of {header.k} {header.r} arrived without the preceding chunks"
            )
        piece = self._chunks[header.i]
        span = partial.slice
        codec = codec.at(piece)
        if not codec.fits(len(entry.payload), piece.size):
            expected = codec.encoded_bytes(piece.size)
            raise MessageError(
                "malformed", f"{codec.name} needs {expected} bytes, but the chunk has {len(entry.payload)}"
            )
        chunk = partial.values[piece.start - span.start : piece.stop - span.start]
        codec.decode(entry.payload, chunk)
        self._next += 1
        if self._next < len(self._chunks):
            return None
        partial.last_sequence = entry.sequence
        self._partial = None
        return partial

    def _begin(self, entry: StreamEntry, header: Header) -> None:
        span = Slice(header.a, header.b)
        allowed_codecs = self._kinds.vectors[header.k]
        codec = next((codec for codec in allowed_codecs if codec.name == header.c), None)
        # The layout validates the slice before anything of that size is computed or allocated.
        chunks = []
        if codec and self._layout.allows(header.k, header.r, span):
            chunks = list(codec.pieces(span))
        if codec is None or not chunks or header.n != len(chunks):
            description = f"{header.c[:32]} [{header.a}, {header.b}) in {header.n} chunks"
            raise MessageError(
                "layout", f"{header.k} {header.r} is {description}, which this run's layout does not allow"
            )
        if not all(math.isfinite(value) for value in header.x.values()):
            raise MessageError("malformed", "the header has a non-finite number")
        self._chunks = chunks
        self._codec = codec
        self._next = 0
        self._partial = PeerMessage(
            header.k,
            entry.sender,
            entry.incarnation,
            header.r,
            span,
            self._buffers.take(span.size),
            extras=header.x,
            # A codec other than the default means that the values are weights, not differences.
            is_whole=codec.name != allowed_codecs[0].name,
        )


def checked_header(layout: Layout, entry: StreamEntry) -> Header:
    """Decode an entry's header, and check its version, run, kind and checksum. Raises MessageError."""
    if len(entry.header) > MAX_HEADER_BYTES:
        raise MessageError("oversized", f"the header has {len(entry.header)} bytes; the limit is {MAX_HEADER_BYTES}")
    try:
        header = decode_header(entry.header)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        # ValueError covers the UnicodeDecodeError of invalid UTF-8.
        raise MessageError("malformed", f"header: {error}") from None
    if header.v != VERSION:
        raise MessageError("version", f"expected protocol version {VERSION}, got {header.v}")
    if header.f != layout.fingerprint:
        raise MessageError("fingerprint", f"worker {entry.sender} runs a different experiment")
    if header.k not in layout.message_kinds.vectors and header.k not in layout.message_kinds.maps:
        raise MessageError("kind", f"unknown kind {header.k[:32]!r}")
    if not 0 <= header.r < MAX_ROUND:
        raise MessageError("malformed", f"round {header.r} is out of range")
    if not has_valid_checksum(header, entry.header, entry.payload):
        raise MessageError("checksum", f"chunk {header.i} of {header.k} {header.r} is corrupted")
    return header


@dataclass
class _AssemblyState:
    """The assembly state of one stream of a sender's incarnation.

    Attributes:
        is_torn: whether the beginning of its next message may be missing.
        is_damaged: whether an entry of its next message was corrupted in transit.
    """

    incarnation: str
    assembler: Assembler
    is_torn: bool = True
    is_damaged: bool = False


class Decoder:
    """Assembles the entries of all peers. Threads may call it concurrently for different senders.

    An invalid entry counts as a violation by its sender, with two exceptions: it was corrupted in transit, or the start
    of its message was corrupted or lost (torn: the stream was trimmed, or followed late).

    Invariant: each complete, valid message is returned once, in its sender's order.
    """

    def __init__(self, layout: Layout, buffers: BufferPool):
        self._layout = layout
        self._buffers = buffers
        self._streams: dict[tuple[int, bool], _AssemblyState] = {}

    def feed(self, entry: StreamEntry) -> PeerMessage | None:
        """Add an entry, and return the message if this entry completes it.

        Raises:
            MessageError: the entry is invalid. If `is_damage` is set, the same entry may be fed again.
        """
        with VECTOR_LOCK:
            stream = self._streams.get((entry.sender, entry.is_direct))
            if stream is None or stream.incarnation != entry.incarnation:
                stream = _AssemblyState(entry.incarnation, Assembler(self._layout, self._buffers))
                self._streams[entry.sender, entry.is_direct] = stream
            if not entry.is_contiguous:
                stream.assembler = Assembler(self._layout, self._buffers)
                stream.is_torn = True
            try:
                received = stream.assembler.feed(entry)
            except MessageError as error:
                has_gap = stream.is_torn or stream.is_damaged
                is_our_loss = has_gap and error.reason == "incomplete"
                error.is_offence = not error.is_damage and not is_our_loss
                if error.is_damage:
                    stream.is_damaged = True
                raise
            if received is not None:
                stream.is_torn = stream.is_damaged = False
                if received.kind in self._layout.message_kinds.measured:
                    # Compute the norm for the update filter here, to keep it off the main thread.
                    received.norm = norm(received.values)
            return received
