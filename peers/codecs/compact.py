"""The lossless codec of a 16-bit model: two bytes for the values that float16 or bfloat16 holds exactly.

A payload of four bytes per value is plain `Raw`. A shorter one has the index of its format in `FORMATS` (one byte), one
bit per block that says whether the block needs float32, the 16-bit values of the other blocks, and then the float32
values. So a reader need not know the sender's dtypes, and workers with different dtypes share a run.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from peers.codecs.base import as_bytes, round_trip
from peers.codecs.exact import Raw
from peers.codecs.half import Cast, Half, numpy_cast
from peers.errors import MessageError
from peers.types import Buffer, Slice

FORMATS = ("bfloat16", "float16")
# Small, so that the float32 norm layers of a 16-bit model widen few of their neighbours.
BLOCK = 64

# The number of values and the dtype's name of each tensor in a vector.
Dtypes = Sequence[tuple[int, str]]


class Compact(Raw):
    """`Raw`, with shorter payloads where that loses nothing. `encoded_bytes` is an upper bound.

    Args:
        dtypes: the sender's tensors. Without a 16-bit tensor, it sends the bytes of `Raw`.

    Attributes:
        is_narrow: whether the sender has a 16-bit tensor.
    """

    def __init__(self, dtypes: Dtypes = (), cast: Cast = numpy_cast):
        self._dtypes = tuple(dtypes)
        self._halves = [Half(name, cast) for name in FORMATS]
        self._own_formats = [index for index, name in enumerate(FORMATS) if any(one == name for _, one in dtypes)]
        self.is_narrow = bool(self._own_formats)

    def fits(self, size: int, count: int) -> bool:
        return 2 * count <= size <= 4 * count

    def encode(self, values: np.ndarray) -> Buffer:
        payloads = (self._narrow(values, index) for index in self._own_formats if values.size)
        return min((super().encode(values), *payloads), key=len)

    def _narrow(self, values: np.ndarray, index: int) -> Buffer:
        halves = np.frombuffer(self._halves[index].encode(values), "<u2")
        decoded = np.empty(values.size, np.float32)
        self._halves[index].decode(as_bytes(halves), decoded)
        is_changed = decoded.view(np.uint32) != values.view(np.uint32)
        is_wide_block = np.logical_or.reduceat(is_changed, np.arange(0, values.size, BLOCK))

        parts = [np.array([index], np.uint8), np.packbits(is_wide_block), halves]
        if is_wide_block.any():
            is_wide = np.repeat(is_wide_block, BLOCK)[: values.size]
            parts[2:] = halves[~is_wide], values[is_wide]
        return as_bytes(np.concatenate([part.view(np.uint8) for part in parts]))

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        if len(payload) == 4 * out.size:
            super().decode(payload, out)
            return

        octets = np.frombuffer(payload, np.uint8)
        blocks = -(-out.size // BLOCK)
        start = 1 + -(-blocks // 8)
        is_wide = np.repeat(np.unpackbits(octets[1:start], count=blocks).view(np.bool_), BLOCK)[: out.size]
        wide_count = np.count_nonzero(is_wide)
        stop = start + 2 * (out.size - wide_count)
        if octets.size != stop + 4 * wide_count or octets[0] >= len(FORMATS):
            raise MessageError("malformed", f"{octets.size} bytes are not {out.size} values of 16 or 32 bits")

        narrow = np.empty(out.size - wide_count, np.float32) if wide_count else out
        # The copy aligns the values.
        self._halves[octets[0]].decode(as_bytes(octets[start:stop].copy()), narrow)
        if wide_count:
            out[~is_wide] = narrow
            out[is_wide] = octets[stop:].view("<f4")

    def _narrow_chunks(self, model: np.ndarray, offset: int = 0) -> Iterator[tuple[Half, np.ndarray]]:
        """Views of the 16-bit tensors, a chunk at a time, in the sender's tensors from value `offset` on."""
        start = -offset
        for size, name in self._dtypes:
            if name in FORMATS and -size < start < model.size:
                for piece in self.pieces(Slice(max(0, start), min(start + size, model.size))):
                    yield self._halves[FORMATS.index(name)], model[piece.start : piece.stop]
            start += size

    def rounded(self, model: np.ndarray, offset: int = 0) -> np.ndarray:
        """A copy of the sender's tensors from value `offset` on, as these would hold it; it is sent in 16 bits."""
        result = model.copy()
        for half, chunk in self._narrow_chunks(result, offset):
            round_trip(half, chunk)
        return result

    def holds(self, model: np.ndarray) -> bool:
        """Whether the sender has 16-bit tensors, and they hold this vector exactly."""
        chunks = self._narrow_chunks(model)
        return self.is_narrow and all(np.array_equal(round_trip(half, one.copy()), one) for half, one in chunks)
