"""The codec interface: float32 values to bytes of a predictable size, and back.

A codec encodes one chunk at a time and knows a chunk's encoded size, so a receiver can check the size before it
allocates. Chunks hold about `CHUNK_BYTES`, because Redis is fastest with entries of 0.25 to 1 MiB. Codecs are
stateless, thread-safe and deterministic, so a replayed round has the same bytes as the original.
"""

import abc
from collections.abc import Iterator

import numpy as np

from peers.types import Buffer, Slice

CHUNK_BYTES = 256 * 1024
# Workers that send weights through a lossy codec compare this: an earlier release would take differences for weights.
AGREED = {"weights (encoding)": "differences"}


class Codec(abc.ABC):
    """An encoding of float32 values.

    Attributes:
        name: as in settings and on the wire.
        is_exact: whether decode(encode(x)) is bitwise equal to x.
        chunk_values: how many values a full chunk holds.
    """

    name: str
    is_exact: bool = False
    chunk_values: int

    def pieces(self, whole: Slice) -> Iterator[Slice]:
        """Split a slice of a vector into chunks. An empty slice gives one empty chunk."""
        for start in range(whole.start, max(whole.stop, whole.start + 1), self.chunk_values):
            yield Slice(start, min(start + self.chunk_values, whole.stop))

    def at(self, piece: Slice) -> Codec:
        """Return the codec for one chunk from `pieces`."""
        return self

    @abc.abstractmethod
    def encoded_bytes(self, count: int) -> int:
        """Return the maximum encoded size of `count` values."""

    def fits(self, size: int, count: int) -> bool:
        """Whether a payload of `size` bytes can hold `count` values."""
        return size == self.encoded_bytes(count)

    @abc.abstractmethod
    def encode(self, values: np.ndarray) -> Buffer:
        """Encode float32 (count,), at most `chunk_values` of them. The result may be a view of `values`."""

    @abc.abstractmethod
    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        """Decode into float32 (count,). The caller has checked that the payload `fits`.

        Raises:
            MessageError: the payload is invalid; `out` is unchanged.
        """

    def encode_with_feedback(self, values: np.ndarray, kept: np.ndarray, scratch: np.ndarray | None = None) -> Buffer:
        """Encode `values + kept` with error feedback, leaving the encoding error in `kept`.

        A non-finite value is sent, so that the receiver sees it, but its residual is zeroed, so that it is sent once.
        A codec overrides this only to skip the decoding, or the search for such values.

        Args:
            values, kept: float32 (count,); only `kept` is changed.
            scratch: an optional float32 (count,) work buffer, which avoids the page faults of a new allocation.
        """
        with np.errstate(over="ignore", invalid="ignore"):
            total = np.add(values, kept, out=scratch)
            payload = self.encode(total)
            self.decode(payload, kept)
        keep_error(total, kept, kept)
        return payload


def round_trip(codec: Codec, values: np.ndarray) -> np.ndarray:
    """Round-trip float32 (size,) through the codec in place, and return the same array."""
    if not codec.is_exact:
        for start in range(0, values.size, codec.chunk_values):
            piece = values[start : start + codec.chunk_values]
            codec.decode(codec.encode(piece), piece)
    return values


def keep_error(total: np.ndarray, decoded: np.ndarray, kept: np.ndarray) -> None:
    """Set `kept` to `total - decoded`, or to zero where that is not finite. It may be either of the two."""
    with np.errstate(over="ignore", invalid="ignore"):
        np.subtract(total, decoded, out=kept)
    zero_non_finite(kept)


def zero_non_finite(kept: np.ndarray) -> None:
    """Zero the infinite and NaN values of `kept`."""
    is_finite = np.isfinite(kept)
    if not is_finite.all():
        kept[~is_finite] = 0


def as_bytes(array: np.ndarray) -> memoryview:
    """Return a zero-copy byte view of a contiguous array."""
    return array.view(np.uint8).data
