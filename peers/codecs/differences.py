"""Weights through a lossy codec, as differences from a reference that the reader has too.

    sent = values + residual - reference        decoded = reference + codec(sent)
    residual = values + residual - decoded      (error feedback)

A codec's error is relative to what it encodes. bfloat16 rounds a weight near 1 to steps of 0.008, which erases a
fine-tuning; it rounds a difference of 0.001 to steps of 0.000008.

An answer's reference is the question. A sender with many readers keeps a `Reference`: an earlier vector in bfloat16,
renewed every `REFERENCE_ROUNDS` rounds. Messages do not build on each other, so a reader may skip any. A reader that
has that earlier vector computes the reference; any other fetches it (`peers.session.references`).

Invariants: decoded + residual = values + the previous residual. All readers decode bitwise equal values. A vector
without negative values, such as a variance, is never made negative by a half-precision codec; it drops the part of the
residual that would do so.
"""

import enum
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from peers.codecs import scaling
from peers.codecs.base import Codec, as_bytes, keep_error, round_trip, zero_non_finite
from peers.codecs.checksum import checksum
from peers.codecs.half import Half

REFERENCE_ROUNDS = 32
REFERENCE_CODEC = Half("bfloat16")
# The scalars of a message: the power of two that scales it, and `plain0`, `plain1`, ... with one bit per span of
# `FLOATS` that is sent without the reference. A scalar is a float64.
EXPONENT, PLAIN_SPANS = "exponent", "plain"
BITS_PER_SCALAR = 52


class Content(enum.Enum):
    """What a span of a vector holds."""

    # Sent as differences whenever these lose less than the values would; an increment is smaller than its difference.
    FLOATS = enum.auto()
    # Sent as they are, without feedback. An optimiser's state needs each value's relative precision.
    PLAIN = enum.auto()
    # Packed integers, which must not be scaled either.
    INTEGERS = enum.auto()


class Reference(NamedTuple):
    """A float32 (size,) vector that bfloat16 holds exactly, and the checksum that names it in a message."""

    values: np.ndarray
    key: float

    @classmethod
    def of(cls, values: np.ndarray) -> Reference:
        """Round a copy of the values; a reference is its own reference."""
        rounded = round_trip(REFERENCE_CODEC, values.copy())
        zero_non_finite(rounded)
        return cls(rounded, float(checksum(as_bytes(rounded))))


class Encoded(NamedTuple):
    """The float32 (size,) vector to give to the codec, and the scalars that its reader needs."""

    sent: np.ndarray
    extras: dict[str, float]


class Differences:
    """Encodes and decodes the messages of one vector. Stateless.

    Args:
        codec: the lossy codec of the whole vector.
        spans: the size and content of each consecutive span.

    Attributes:
        has_feedback: whether any span uses the reference and the residual.
    """

    def __init__(self, codec: Codec, spans: Iterable[tuple[int, Content]]):
        self.codec = codec
        # float16 ends at 6e-8.
        self._is_scaled = "float16" in codec.name.split("+")
        self._spans: dict[Content, list[slice]] = {content: [] for content in Content}
        self.size = 0
        for size, content in spans:
            if size:
                self._spans[content].append(slice(self.size, self.size + size))
            self.size += size
        self._scaled_spans = self._spans[Content.FLOATS] + self._spans[Content.PLAIN]
        self.has_feedback = bool(self._spans[Content.FLOATS])

    def encode(self, values: np.ndarray, reference: np.ndarray | None, residual: np.ndarray | None = None) -> Encoded:
        """Encode float32 (size,). `residual` is added first, and then receives this message's error."""
        sent = values.copy()
        extras: dict[str, float] = {}
        with np.errstate(over="ignore", invalid="ignore"):
            for index, span in enumerate(self._spans[Content.FLOATS]):
                known, owed = (None if one is None else one[span] for one in (reference, residual))
                if not _subtract(sent[span], values[span], known, owed):
                    name, bit = _plain_bit(index)
                    extras[name] = extras.get(name, 0.0) + bit

            if residual is not None:
                residual[:] = sent
            spans = self._scaled_spans if self._is_scaled else []
            if exponent := scaling.exponent_for_float16(sent[span] for span in spans):
                extras[EXPONENT] = float(exponent)
                for span in spans:
                    np.ldexp(sent[span], exponent, out=sent[span])
            if residual is not None:
                keep_error(residual, self.decoded(Encoded(sent, extras), None), residual)
        return Encoded(sent, extras)

    def decode(self, received: np.ndarray, extras: Mapping[str, float], reference: np.ndarray | None) -> np.ndarray:
        """Turn what the codec has decoded into the values, in place. Raises ValueError: the scalars are invalid."""
        with np.errstate(over="ignore", invalid="ignore"):
            for span in self._scaled_spans:
                scaling.unscale(received[span], extras.get(EXPONENT, 0.0))
            for index, span in enumerate(self._spans[Content.FLOATS]):
                name, bit = _plain_bit(index)
                if reference is not None and not int(extras.get(name, 0)) & bit:
                    received[span] += reference[span]
        return received

    def decoded(self, encoded: Encoded, reference: np.ndarray | None) -> np.ndarray:
        """The values that a reader of this message gets, as a new array."""
        return self.decode(round_trip(self.codec, encoded.sent.copy()), encoded.extras, reference)


def _plain_bit(index: int) -> tuple[str, int]:
    return f"{PLAIN_SPANS}{index // BITS_PER_SCALAR}", 1 << index % BITS_PER_SCALAR


def _subtract(sent: np.ndarray, values: np.ndarray, reference: np.ndarray | None, residual: np.ndarray | None) -> bool:
    """Subtract the reference from `sent`, a copy of `values`, if that pays, and add the residual; returns if it did."""
    is_unsigned = values.min() >= 0
    pays = True
    if reference is not None:
        sent -= reference
        if is_unsigned:
            # A value that has fallen by more than half would lose its relative precision, and perhaps its sign.
            pays = bool((sent >= -values).all())
        else:
            pays = bool(np.abs(sent).sum(dtype=np.float64) <= np.abs(values).sum(dtype=np.float64))
        if not pays:
            sent[:] = values
    # Added last, so that float32 does not round it away.
    if residual is not None:
        if is_unsigned:
            lowest = values * np.float32(-0.5)
            residual = np.maximum(residual, lowest)
        sent += residual
    return pays
