"""Assembles the peers' entries into messages, stream by stream.

An invalid entry counts as a violation by its sender, with two exceptions: it was corrupted in transit, or the start of
its message was corrupted or lost (torn: the stream was trimmed, or followed late).

Invariant: each complete, valid message is returned once, in its sender's order.
"""

from __future__ import annotations

from dataclasses import dataclass

from peers.errors import MessageError
from peers.types import PeerMessage, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.vectors.reduce import norm
from peers.vectors.turns import VECTOR_LOCK
from peers.wire.assembler import Assembler
from peers.wire.layout import Layout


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
    """Assembles the entries of all peers. Threads may call it concurrently for different senders."""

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
            return self._feed(entry)

    def _feed(self, entry: StreamEntry) -> PeerMessage | None:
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
            is_our_loss = error.reason == "incomplete" and (stream.is_torn or stream.is_damaged)
            error.is_offence = not error.is_damage and not is_our_loss
            stream.is_damaged = stream.is_damaged or error.is_damage
            raise
        if received is not None:
            stream.is_torn = stream.is_damaged = False
            if received.kind in self._layout.message_kinds.measured:
                # Compute the norm for the update filter here, to keep it off the main thread.
                received.norm = norm(received.values)
        return received
