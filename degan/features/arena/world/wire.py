"""Passes simulated messages through the real encoder and decoder."""

from collections.abc import Iterable

from peers.types import Buffer, PeerMessage, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.wire.assembler import Decoder
from peers.wire.layout import Layout


def decode_entries(
    layout: Layout, entries: Iterable[tuple[bytes, Buffer]], sender: int, incarnation: str
) -> tuple[list[PeerMessage], int]:
    """Decode stream entries; returns the messages and the total payload bytes."""
    decoder = Decoder(layout, BufferPool())
    messages = []
    size_bytes = 0
    for sequence, (header, payload) in enumerate(entries, start=1):
        size_bytes += len(payload)
        message = decoder.feed(StreamEntry(sender, incarnation, sequence, True, header, payload))
        if message is not None:
            messages.append(message)
    return messages, size_bytes
