"""Packing of bytes into float32 vectors, three per value, and a codec for vectors with mixed encodings."""

import itertools
from collections.abc import Iterator, Sequence

import numpy as np

from peers.codecs.base import CHUNK_BYTES, Codec, as_bytes
from peers.types import Buffer, Slice

# The sign and exponent byte. Whatever the other three bytes are, the value lies between 2^-31 and 2^-29.
TOP_BYTE = 0x30


def to_floats(octets: np.ndarray) -> np.ndarray:
    """Pack uint8 (n,) into float32 (ceil(n / 3),), padded with zeros."""
    table = np.full((-(-octets.size // 3), 4), TOP_BYTE, np.uint8)
    table[:, :3] = np.pad(octets, (0, -octets.size % 3)).reshape(-1, 3)
    return table.view("<f4").reshape(-1)


def to_octets(values: np.ndarray) -> np.ndarray:
    """The inverse of `to_floats`, uint8 (3 * values,)."""
    return np.ascontiguousarray(values, "<f4").view(np.uint8).reshape(-1, 4)[:, :3].flatten()


class Octets(Codec):
    """A codec that is lossless for the results of `to_floats`, at three bytes per value."""

    name = "octets"
    is_exact = True
    chunk_values = CHUNK_BYTES // 3

    def encoded_bytes(self, count: int) -> int:
        return 3 * count

    def encode(self, values: np.ndarray) -> Buffer:
        return as_bytes(to_octets(values))

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        out[:] = to_floats(np.frombuffer(payload, np.uint8))


class Segments(Codec):
    """A codec for a vector of consecutive segments, each with a size and its own fixed-size codec."""

    def __init__(self, segments: Sequence[tuple[int, Codec]]):
        self.name = "+".join(sorted({codec.name for _, codec in segments}))
        self.is_exact = all(codec.is_exact for _, codec in segments)
        *starts, self.chunk_values = itertools.accumulate((size for size, _ in segments), initial=0)
        self._pieces = {
            piece: codec
            for start, (size, codec) in zip(starts, segments, strict=True)
            for piece in codec.pieces(Slice(start, start + size))
        }

    def pieces(self, whole: Slice) -> Iterator[Slice]:
        if whole != Slice(0, self.chunk_values):
            raise ValueError(f"{self.name} encodes only a whole vector of {self.chunk_values} values, not {whole}")
        yield from self._pieces

    def at(self, piece: Slice) -> Codec:
        return self._pieces[piece]

    def encoded_bytes(self, count: int) -> int:
        return sum(codec.encoded_bytes(piece.size) for piece, codec in self._pieces.items())

    def encode(self, values: np.ndarray) -> Buffer:
        return b"".join(codec.encode(values[piece.start : piece.stop]) for piece, codec in self._pieces.items())

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        rest = memoryview(payload)
        for piece, codec in self._pieces.items():
            size_bytes = codec.encoded_bytes(piece.size)
            codec.decode(rest[:size_bytes], out[piece.start : piece.stop])
            rest = rest[size_bytes:]
