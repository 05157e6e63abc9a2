"""Block quantisation: 1,024 values share a scale, with an int8 code or only a sign bit per value.

A payload holds the blocks' scales (float32, little-endian), followed by the codes of all values. A block with a
non-finite value gets a scale of NaN, so the receiver decodes NaN instead of plausible values.

Source: Seide et al., Interspeech 2014, and Karimireddy et al., ICML 2019 (sign with a scale, under
error feedback); Alistarh et al., "QSGD", NeurIPS 2017 (stochastic rounding).
"""

import numpy as np

from peers.codecs.base import CHUNK_BYTES, Codec, as_bytes
from peers.codecs.checksum import checksum
from peers.types import Buffer

# The values of a block share a scale.
BLOCK = 1024
ROUNDINGS = ("nearest", "stochastic")

_MIN_SCALE = np.finfo(np.float32).tiny


# The eight factors that each byte of sign bits encodes, (256, 8). A set bit means -1.
SIGNS = np.where(np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1), np.float32(-1), np.float32(1))


def block_count(count: int) -> int:
    """Return the number of blocks for `count` values; the last block may be short."""
    return -(-count // BLOCK)


def scale(values: np.ndarray, scales: np.ndarray, out: np.ndarray) -> None:
    """Multiply each value by its block's scale, into `out`.

    Args:
        values: float32 or int8 (count,).
        scales: float32 (blocks,).
        out: float32 (count,); may be `values`.
    """
    full_blocks = values.size // BLOCK
    cut = full_blocks * BLOCK
    np.multiply(
        values[:cut].reshape(full_blocks, BLOCK), scales[:full_blocks, None], out=out[:cut].reshape(full_blocks, BLOCK)
    )
    np.multiply(values[cut:], scales[full_blocks:], out=out[cut:])


class Int8(Codec):
    """One code in [-127, 127] per value, in steps of 1/127 of the block's largest magnitude.

    Args:
        rounding: "nearest" (half to even) or "stochastic" (unbiased). The random numbers are seeded from the values, so
            a replay gives the same codes.
    """

    name = "int8"
    chunk_values = CHUNK_BYTES // (BLOCK + 4) * BLOCK

    def __init__(self, rounding: str = "nearest"):
        if rounding not in ROUNDINGS:
            raise ValueError(f"unknown rounding {rounding!r}; expected one of {', '.join(ROUNDINGS)}")
        self._is_stochastic = rounding == "stochastic"
        # Stochastic rounding can always round up; this margin keeps the code from exceeding 127.
        self._steps = np.float32(127 * (1 - 2**-20) if self._is_stochastic else 127)
        # The receiver's 127 x scale must not overflow.
        self._max_scale = np.nextafter(np.finfo(np.float32).max / np.float32(127), np.float32(0))

    def encoded_bytes(self, count: int) -> int:
        return 4 * block_count(count) + count

    def encode(self, values: np.ndarray) -> Buffer:
        return self._encode(values, np.empty_like(values))[0]

    def encode_with_feedback(self, values: np.ndarray, kept: np.ndarray, scratch: np.ndarray | None = None) -> Buffer:
        with np.errstate(over="ignore", invalid="ignore"):
            values = np.add(values, kept, out=scratch)
            payload, scales, is_non_finite = self._encode(values, kept)
            scale(kept, scales, kept)
            np.subtract(values, kept, out=kept)
        if is_non_finite is not None:
            kept[is_non_finite] = 0
        return payload

    def _encode(self, values: np.ndarray, codes: np.ndarray) -> tuple[Buffer, np.ndarray, np.ndarray | None]:
        """Return the payload, the scales, and a mask of the values in non-finite blocks (None if there are none).

        Args:
            codes: float32 (count,), receives the codes.
        """
        blocks = block_count(values.size)
        payload = np.empty(self.encoded_bytes(values.size), dtype=np.uint8)
        scales = payload[: 4 * blocks].view("<f4")
        is_non_finite = None
        with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
            if blocks:
                starts = np.arange(0, values.size, BLOCK)
                largest = np.maximum.reduceat(values, starts)
                np.maximum(largest, -np.minimum.reduceat(values, starts), out=largest)
                np.minimum(largest / self._steps, self._max_scale, out=scales)
                scales[~np.isfinite(largest)] = np.nan
                # If the step would be subnormal, send zeros. Error feedback keeps the block until it has grown.
                scales[scales < _MIN_SCALE] = 0
            scale(values, np.where(scales > 0, 1 / scales, np.float32(0)), codes)
            if np.isnan(scales).any():
                is_non_finite = np.repeat(np.isnan(scales), BLOCK)[: values.size]
                codes[is_non_finite] = 0
            if self._is_stochastic:
                codes += dither(values)
            np.rint(codes, out=codes)
            np.copyto(payload[4 * blocks :].view(np.int8), codes, casting="unsafe")
        return as_bytes(payload), scales, is_non_finite

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        blocks = block_count(out.size)
        scales = np.frombuffer(payload, dtype="<f4", count=blocks)
        codes = np.frombuffer(payload, dtype=np.int8, offset=4 * blocks)
        with np.errstate(over="ignore", invalid="ignore"):
            scale(codes, scales, out)


def dither(values: np.ndarray) -> np.ndarray:
    """Return zero-mean uniform noise in (-0.5, 0.5), float32 (count,), seeded from the values."""
    random_bits = np.random.SFC64(checksum(as_bytes(values))).random_raw(-(-values.size // 4))
    # Four odd 16-bit numbers per draw: symmetric about zero, and never exactly half a step.
    random_bits |= np.uint64(0x0001_0001_0001_0001)
    return np.multiply(random_bits.view(np.int16)[: values.size], np.float32(2**-16), dtype=np.float32)


class Sign(Codec):
    """One bit per value: plus or minus the mean magnitude of its block."""

    name = "sign"
    # Far fewer than an entry could hold, so that a chunk's values fit in the CPU cache.
    chunk_values = CHUNK_BYTES

    def encoded_bytes(self, count: int) -> int:
        return 4 * block_count(count) + -(-count // 8)

    def encode(self, values: np.ndarray) -> Buffer:
        return self._encode(values, np.empty_like(values))[0]

    def encode_with_feedback(self, values: np.ndarray, kept: np.ndarray, scratch: np.ndarray | None = None) -> Buffer:
        with np.errstate(over="ignore", invalid="ignore"):
            values = np.add(values, kept, out=scratch)
            payload, scales = self._encode(values, kept)
            self.decode(payload, kept)
            np.subtract(values, kept, out=kept)
        if np.isnan(scales).any():
            kept[np.isnan(kept)] = 0
        return payload

    def _encode(self, values: np.ndarray, magnitudes: np.ndarray) -> tuple[Buffer, np.ndarray]:
        """Return the payload and the scales. `magnitudes` is a float32 (count,) work buffer."""
        blocks = block_count(values.size)
        payload = np.empty(self.encoded_bytes(values.size), dtype=np.uint8)
        scales = payload[: 4 * blocks].view("<f4")
        if blocks:
            starts = np.arange(0, values.size, BLOCK)
            counts = np.minimum(values.size - starts, BLOCK).astype(np.float32)
            np.abs(values, out=magnitudes)
            with np.errstate(over="ignore", invalid="ignore"):
                np.divide(np.add.reduceat(magnitudes, starts), counts, out=scales)
                if not np.isfinite(scales).all():
                    # The float32 sum may overflow although the values are finite.
                    scales[:] = np.add.reduceat(magnitudes, starts, dtype=np.float64) / counts
                    scales[~np.isfinite(scales)] = np.nan
        payload[4 * blocks :] = np.packbits(np.signbit(values))
        return as_bytes(payload), scales

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        blocks = block_count(out.size)
        scales = np.frombuffer(payload, dtype="<f4", count=blocks)
        signs = np.frombuffer(payload, dtype=np.uint8, offset=4 * blocks)
        full_bytes = out.size // 8
        # Decode eight signs per byte with a lookup table.
        np.take(SIGNS, signs[:full_bytes], axis=0, out=out[: 8 * full_bytes].reshape(full_bytes, 8), mode="clip")
        if out.size % 8:
            out[8 * full_bytes :] = SIGNS[signs[full_bytes], : out.size % 8]
        with np.errstate(invalid="ignore"):
            scale(out, scales, out)
