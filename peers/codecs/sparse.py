"""Sparsification: send some values, usually the largest, with their positions.

A payload holds the k values in another codec, followed by their positions in Elias-Fano coding: the low bits of each
position verbatim, and the gaps between the high parts in unary. This takes at most 2 + log2(n / k) bits per position,
and always the same number of bytes, so a receiver can check the size in advance.

Sources: Aji and Heafield, "Sparse Communication for Distributed Gradient Descent", EMNLP 2017; Stich et al.,
"Sparsified SGD with Memory", NeurIPS 2018; Elias, "Efficient Storage and Retrieval by Content and Address of Static
Files", JACM 1974.
"""

import math

import numpy as np

from peers.codecs.base import Codec, as_bytes, zero_non_finite
from peers.codecs.exact import Raw
from peers.errors import MessageError
from peers.types import Buffer

MAX_BLOCK = 2**22
# The threshold is estimated from every 17th value. An odd stride does not align with the rows of a matrix.
SAMPLE_STRIDE = 17


class Sparse(Codec):
    """Sends exactly ceil(fraction x count) values of each block: the largest in magnitude; lower indices win ties.

    A non-finite value counts as larger than every finite one.

    Args:
        fraction: the fraction of each block to send, in (0, 1]. No header carries it, so sender and receiver must agree
            on it.
        values: the codec for the values that are sent.
        rest: what a receiver fills in for the other values. If it is NaN, the caller selects the values with `choose`,
            and passes `encode` a vector with NaN in the other positions.
        block: the block size for the selection; None for the size whose selected values fill one chunk.
    """

    name = "topk"

    def __init__(self, fraction: float, values: Codec, rest: float = math.nan, block: int | None = None):
        self.fraction = fraction
        self._values = values
        self._fill_value = rest
        self._block = block or min(MAX_BLOCK, int(values.chunk_values / fraction))
        # A multiple of the block size, so that the selection does not depend on the chunking.
        self.chunk_values = self._block * max(1, values.chunk_values // self._block)

    def sent(self, count: int) -> int:
        """Return how many of `count` values are sent."""
        blocks, last = divmod(count, self._block)
        return blocks * self._sent_per_block(self._block) + self._sent_per_block(last)

    def _sent_per_block(self, count: int) -> int:
        return min(count, max(1, math.ceil(self.fraction * count)))

    def encoded_bytes(self, count: int) -> int:
        return self._values.encoded_bytes(self.sent(count)) + _positions_bytes(count, self.sent(count))

    def choose(self, scores: np.ndarray) -> np.ndarray:
        """Return the ascending int64 positions to send, given a float32 (size,) score for each value."""
        chosen = [np.arange(0)]
        for start in range(0, scores.size, self._block):
            block = scores[start : start + self._block]
            chosen.append(start + topk_indices(block, self._sent_per_block(block.size)))
        return np.concatenate(chosen)

    def encode(self, values: np.ndarray) -> Buffer:
        if not math.isnan(self._fill_value):
            return self._write(values, self.choose(values))
        is_missing = np.isnan(values)
        count = self.sent(values.size)
        positions = np.flatnonzero(~is_missing)
        if positions.size != count:
            # The payload holds exactly `count` values, so NaNs are sent if too few values are selected.
            positions = np.sort(np.argsort(is_missing, kind="stable")[:count])
        return self._write(values, positions)

    def encode_with_feedback(self, values: np.ndarray, kept: np.ndarray, scratch: np.ndarray | None = None) -> Buffer:
        with np.errstate(over="ignore", invalid="ignore"):
            np.add(values, kept, out=kept)
        positions = self.choose(kept)
        payload = self._write(kept, positions)
        is_finite = np.isfinite(kept[positions]).all()
        kept[positions] = 0
        if not is_finite:
            zero_non_finite(kept)
        return payload

    def _write(self, values: np.ndarray, positions: np.ndarray) -> Buffer:
        sent = np.frombuffer(self._values.encode(values[positions]), np.uint8)
        return as_bytes(np.concatenate([sent, *_pack(positions, values.size)]))

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        count = self.sent(out.size)
        cut = self._values.encoded_bytes(count)
        positions = _unpack(memoryview(payload)[cut:], out.size, count)
        values = np.empty(count, np.float32)
        self._values.decode(memoryview(payload)[:cut], values)
        out[:] = self._fill_value
        out[positions] = values


def topk(fraction: float) -> Sparse:
    """Return a codec that sends the largest values of each block, and decodes the others as zero.

    A block has 65,536 values, or fewer for a fraction near 1.

    Raises:
        ValueError: the fraction is not in (0, 1].
    """
    if not 0 < fraction <= 1:
        raise ValueError(f"the fraction of topk must be in (0, 1], but is {fraction}")
    return Sparse(fraction, Raw(), rest=0.0, block=min(2**16, int(43_690 / fraction)))


def topk_indices(values: np.ndarray, count: int) -> np.ndarray:
    """Return the ascending positions of the `count` largest magnitudes, int64 (count,); lower indices win ties.

    Partitioning a whole block is slow, so a threshold estimated from a sample first discards most values. If the
    estimate is too high, all values are partitioned, so the result is exact.
    """
    if count == values.size:
        return np.arange(count)
    # Viewed as integers, float magnitudes keep their order, with infinity and NaN last.
    magnitudes = values.view(np.uint32) & np.uint32(0x7FFFFFFF)
    positions = np.flatnonzero(magnitudes >= estimate_threshold(magnitudes, count))
    if positions.size < count:
        positions = np.arange(values.size)
    magnitudes = magnitudes[positions]
    threshold = np.partition(magnitudes, magnitudes.size - count)[magnitudes.size - count]
    is_sent = magnitudes > threshold
    equal = np.flatnonzero(magnitudes == threshold)
    is_sent[equal[: count - np.count_nonzero(is_sent)]] = True
    sent: np.ndarray = positions[is_sent]
    return sent


def estimate_threshold(sizes: np.ndarray, count: int) -> np.uint32:
    """Estimate a magnitude that slightly more than `count` values reach, with high probability."""
    sample = sizes[::SAMPLE_STRIDE]
    expected = count / SAMPLE_STRIDE
    rank = min(sample.size, math.ceil(expected + 4 * math.sqrt(expected)) + 1)
    bound: np.uint32 = np.partition(sample, sample.size - rank)[sample.size - rank]
    return bound


def _low_bits(size: int, count: int) -> int:
    """Return how many low bits of each position are stored verbatim."""
    return max(0, (size // count).bit_length() - 1)


def _positions_bytes(size: int, count: int) -> int:
    if size == count:
        return 0
    low = _low_bits(size, count)
    return -(-count * low // 8) + -(-(count + ((size - 1) >> low)) // 8)


def _pack(positions: np.ndarray, size: int) -> list[np.ndarray]:
    """Encode ascending positions below `size` as two byte arrays; none are needed if every position is sent."""
    count = positions.size
    if size == count:
        return []
    low = _low_bits(size, count)
    # One row per bit: numpy is several times slower with one row per position.
    lowest = (positions >> np.arange(low)[:, None]).astype(np.uint8) & 1
    distances = np.zeros(count + ((size - 1) >> low), np.uint8)
    distances[(positions >> low) + np.arange(count)] = 1
    return [np.packbits(lowest), np.packbits(distances)]


def _unpack(payload: Buffer, size: int, count: int) -> np.ndarray:
    """The inverse of `_pack`. Raises MessageError for invalid positions."""
    if size == count:
        return np.arange(count)
    low = _low_bits(size, count)
    octets = np.frombuffer(payload, np.uint8)
    cut = -(-count * low // 8)
    ends = np.flatnonzero(np.unpackbits(octets[cut:]).view(np.bool_))
    if ends.size == count:
        positions: np.ndarray = (ends - np.arange(count)) << low
        for bit, row in enumerate(np.unpackbits(octets[:cut], count=count * low).reshape(low, count)):
            positions += row.astype(np.int64) << bit
        if positions[-1] < size and (positions[1:] > positions[:-1]).all():
            return positions
    raise MessageError("malformed", f"the positions of topk must be ascending and less than {size}")
