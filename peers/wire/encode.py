"""Encodes messages as entries: a vector as chunks of at most 1 MiB, each with a header, and a small map as one entry.

A vector's entries are generated lazily, so that one is sent while the next is encoded.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from peers.codecs.base import Codec
from peers.types import Buffer, Slice
from peers.wire.fields import pack_fields
from peers.wire.header import CHECKSUM_BYTES, VERSION, Header, encode_header
from peers.wire.layout import Layout, WholeVectors

ChunkEncoder = Callable[[Slice, np.ndarray], Buffer]


def encode_vector(
    layout: Layout,
    kind: str,
    round: int,
    whole: Slice,
    values: np.ndarray,
    codec: Codec | None = None,
    write: ChunkEncoder | None = None,
    extras: dict[str, float] | None = None,
) -> Iterator[tuple[bytes, Buffer]]:
    """Yield the (header, payload) entries of a vector message.

    Args:
        whole: the slice that the message covers.
        values: float32 (whole.size,); payloads may be views of them.
        codec: one of the layout's codecs for this kind; None for the default.
        write: encodes one chunk, given its slice and values; for error feedback.
        extras: scalars for the first header.
    """
    codec = codec or layout.message_kinds.vectors[kind][0]
    extras = extras or {}
    chunks = list(codec.pieces(whole))
    for index, chunk in enumerate(chunks):
        part = values[chunk.start - whole.start : chunk.stop - whole.start]
        payload = write(chunk, part) if write else codec.at(chunk).encode(part)
        header = Header(
            v=VERSION,
            k=kind,
            r=round,
            i=index,
            n=len(chunks),
            a=whole.start,
            b=whole.stop,
            f=layout.fingerprint,
            c=codec.name,
            x=extras if index == 0 else {},
            z=bytes(CHECKSUM_BYTES),
        )
        yield encode_header(header, payload), payload


def encode_chunk(
    layout: Layout, kind: str, round: int, chunk: Slice, codec: Codec, payload: Buffer, extras: dict[str, float]
) -> bytes:
    """Return the header of an encoded chunk that is a message of its own."""
    header = Header(
        v=VERSION,
        k=kind,
        r=round,
        i=0,
        n=1,
        a=chunk.start,
        b=chunk.stop,
        f=layout.fingerprint,
        c=codec.name,
        x=extras,
        z=bytes(CHECKSUM_BYTES),
    )
    return encode_header(header, payload)


def encode_fields(layout: Layout, kind: str, round: int, fields: dict[str, Any]) -> list[tuple[bytes, Buffer]]:
    """Encode a small map as one entry.

    Raises:
        ValueError: the map is larger than 64 KiB.
    """
    payload = pack_fields(kind, fields)
    header = Header(
        v=VERSION, k=kind, r=round, i=0, n=1, a=0, b=0, f=layout.fingerprint, c="map", z=bytes(CHECKSUM_BYTES)
    )
    return [(encode_header(header, payload), payload)]


def decode_own_entries(entries: list[tuple[bytes, Buffer]], codec: Codec, size: int) -> np.ndarray:
    """Decode this worker's own entries into float32 (size,), for rules in which all workers apply the same values."""
    decoded = np.empty(size, dtype=np.float32)
    for chunk, (_, payload) in zip(codec.pieces(Slice(0, size)), entries, strict=True):
        codec.at(chunk).decode(payload, decoded[chunk.start : chunk.stop])
    return decoded


def encode_state(
    layout: WholeVectors, round: int, vectors: Mapping[str, np.ndarray], extras: Mapping[str, float]
) -> Iterator[tuple[bytes, Buffer]]:
    """Yield the entries of a state.

    Args:
        vectors: float32 vectors by name, with the layout's kinds and sizes.
        extras: scalars to send with them.
    """
    unsent_extras: dict[str, float] | None = dict(extras)
    for name, vector in vectors.items():
        yield from encode_vector(layout, name, round, Slice(0, vector.size), vector, extras=unsent_extras)
        unsent_extras = None
