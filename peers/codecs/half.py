"""Half precision: float16, and bfloat16, which has the range of float32."""

from collections.abc import Callable

import numpy as np

from peers.codecs.base import Codec, as_bytes, zero_non_finite
from peers.codecs.exact import RAW_CHUNK_BYTES
from peers.types import Buffer

# numpy has no bfloat16, so it is stored as uint16.
BFLOAT16 = np.dtype("<u2")

# Converts `source` into `target`, between float32 and float16 or bfloat16. Rounds to nearest even. A value may overflow
# to infinity, and a NaN may change its bit pattern.
Cast = Callable[[np.ndarray, np.ndarray], None]


def numpy_cast(source: np.ndarray, target: np.ndarray) -> None:
    """A `Cast` in pure numpy. Slow for float16, which numpy converts one value at a time."""
    if target.dtype == BFLOAT16:
        bits = source.view(np.uint32)
        rounded = bits >> 16
        rounded &= 1
        rounded += 0x7FFF
        rounded += bits
        rounded >>= 16
        np.copyto(target, rounded, casting="unsafe")
        # For some NaNs the sum overflows, which would turn them into zero.
        if np.isnan(source.max(initial=0)):
            target[np.isnan(source)] = 0x7FC0
    elif source.dtype == BFLOAT16:
        # Without `dtype`, NumPy shifts in 16 bits.
        np.left_shift(source, 16, out=target.view(np.uint32), dtype=np.uint32)
    else:
        with np.errstate(over="ignore", invalid="ignore"):
            np.copyto(target, source, casting="same_kind")


class Half(Codec):
    """Two bytes per value, rounded to nearest even. Finite values that overflow saturate at the largest finite value.

    Args:
        name: float16 or bfloat16 (the upper half of a float32: its range with 8 bits of precision).
        cast: does the conversion; every cast gives the same result.
    """

    # The same as for the raw codec.
    chunk_values = RAW_CHUNK_BYTES // 4

    def __init__(self, name: str, cast: Cast = numpy_cast):
        self.name = name
        self._cast = cast
        self._dtype, self._infinity, self._nan = {
            "float16": (np.dtype("<f2"), 0x7C00, 0x7E00),
            "bfloat16": (BFLOAT16, 0x7F80, 0x7FC0),
        }[name]

    def encoded_bytes(self, count: int) -> int:
        return 2 * count

    def encode(self, values: np.ndarray) -> Buffer:
        return as_bytes(self._write(values)[0])

    def encode_with_feedback(self, values: np.ndarray, kept: np.ndarray, scratch: np.ndarray | None = None) -> Buffer:
        scratch = np.empty_like(kept) if scratch is None else scratch
        with np.errstate(over="ignore", invalid="ignore"):
            np.add(values, kept, out=kept)
            halves, is_finite = self._write(kept)
            self._cast(halves, scratch)
            np.subtract(kept, scratch, out=kept)
        if not is_finite:
            zero_non_finite(kept)
        return as_bytes(halves)

    def _write(self, values: np.ndarray) -> tuple[np.ndarray, bool]:
        """Return the values in half precision, and whether all are finite."""
        halves = np.empty(values.size, dtype=self._dtype)
        self._cast(values, halves)
        bits = halves.view("<u2")
        # Checking for non-finite values (the largest codes of either sign) is cheaper than clipping every value.
        is_finite = bits.max(initial=0) < 0x8000 | self._infinity and bits.view("<i2").max(initial=0) < self._infinity
        if not is_finite:
            bits[(bits & 0x7FFF == self._infinity) & np.isfinite(values)] -= 1
            bits[np.isnan(values)] = self._nan
        return halves, bool(is_finite)

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        self._cast(np.frombuffer(payload, dtype=self._dtype), out)
