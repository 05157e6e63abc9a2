"""Encodes answers as fixed-point integers whose sum is the weighted mean. No I/O.

| part | words | range |
| --- | --- | --- |
| the changes of parameters | 32 bits | `privacy.change_range` |
| the changes of buffers and counters, all other vectors, and a check word | 64 bits | `privacy.value_range` |

A range fills a quarter of its ring, and each site multiplies by its fraction of the cohort's weight, so no cohort
overflows. On the wire both parts are the bits of one float32 vector, the 64-bit words first.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from degan.algorithms import Vectors
from degan.settings.schema.privacy import Privacy
from degan.training.optim import names
from degan.utils.integer_vectors import NAME, unpack_integers

# The number of values that are converted or masked at once; a block stays in the CPU cache.
BLOCK_VALUES = 1 << 15


class RangeError(Exception):
    """A value is too large for the sum, or not finite. It is never clipped, which would falsify the mean."""


class Update(NamedTuple):
    """The values of an answer in the order of the words.

    Attributes:
        wide: float64, without the check word.
        narrow: float32.
    """

    wide: np.ndarray
    narrow: np.ndarray


class Piece(NamedTuple):
    """A slice of a vector, and its position among the words of their width."""

    values: slice
    words: slice
    is_narrow: bool
    is_change: bool


def blocks(size: int) -> Iterator[slice]:
    return (slice(start, min(start + BLOCK_VALUES, size)) for start in range(0, size, BLOCK_VALUES))


class FixedPoint:
    """The encoding of a run's answers.

    Args:
        asked, answer: the sizes of the vectors that a member receives and returns, by name.
        learner: the sizes of the learner's vectors, which distinguish parameters from buffers.
        counters: how many integer buffers the networks have.

    Attributes:
        size: the length of the float32 vector on the wire.
        facts: everything that determines the meaning of the words.
    """

    def __init__(
        self,
        privacy: Privacy,
        asked: Mapping[str, int],
        answer: Mapping[str, int],
        learner: Mapping[str, int],
        counters: int = 0,
    ):
        self._privacy = privacy
        self._wide_scale, self._narrow_scale = 2.0**62 / privacy.value_range, 2.0**30 / privacy.change_range
        self._pieces: dict[str, list[Piece]] = {}
        self._counters = counters
        ends = {True: 0, False: counters}
        for name, size in answer.items():
            vector_names = (
                names.model_vectors(learner) if name == names.MODEL else names.network_vectors(learner, name, False)
            )
            is_change = asked.get(name) == size == names.size_of(learner, vector_names)
            if integers := NAME.fullmatch(name):
                name, size = integers[1], int(integers[3])
            runs = (
                [(learner[one], not one.endswith(names.BUFFERS)) for one in vector_names]
                if is_change
                else [(size, False)]
            )
            start, self._pieces[name] = 0, []
            for count, is_narrow in runs:
                words = slice(ends[is_narrow], ends[is_narrow] + count)
                self._pieces[name].append(Piece(slice(start, start + count), words, is_narrow, is_change))
                start, ends[is_narrow] = start + count, words.stop

        self._narrow, self._wide = ends[True], ends[False]
        self.size = 2 * (self._wide + 1) + self._narrow
        self.facts = [privacy.change_range, privacy.value_range, self._narrow, self._wide, dict(answer)]

    def parts(self, words: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Views of a vector on the wire: int64, with the check word last, and int32. Their sums wrap around."""
        boundary = 2 * (self._wide + 1)
        return words[:boundary].view("<i8"), words[boundary:].view("<i4")

    def update(
        self, answer: Vectors, asked: Vectors, counted: np.ndarray | int = 0, spare: Update | None = None
    ) -> Update:
        """Build the update from an answer and its counter changes; reuses the memory of `spare`. Raises RangeError."""
        update = spare or Update(np.empty(self._wide), np.empty(self._narrow, np.float32))
        update.wide[: self._counters] = counted
        self._check("counters", update.wide[: self._counters], is_narrow=False)
        for name, vector in unpack_integers(answer).items():
            for piece in self._pieces[name]:
                out = (update.narrow if piece.is_narrow else update.wide)[piece.words]
                base = asked[name][piece.values] if piece.is_change else 0
                with np.errstate(invalid="ignore", over="ignore"):
                    np.subtract(vector[piece.values], base, out=out, dtype=out.dtype)
                self._check(name, out, piece.is_narrow)
        return update

    def _check(self, name: str, values: np.ndarray, is_narrow: bool) -> None:
        largest = float(np.maximum(values.max(initial=0), -values.min(initial=0)))
        if not np.isfinite(largest):
            raise RangeError(f"a value of its {name} is not finite; check this site's data and losses")
        key, limit = ("change", self._privacy.change_range) if is_narrow else ("value", self._privacy.value_range)
        if largest > limit:
            raise RangeError(
                f"a {key} of its {name} is {largest:.3g}, and privacy.{key}_range is {limit:g}; lower the learning "
                "rate, or raise the range at all sites"
            )

    def encode(self, update: Update, share: float, words: np.ndarray) -> None:
        """Encode a site's update into `words`, scaled by `share`, its fraction of the cohort's weight."""
        wide, narrow = self.parts(words)
        wide[-1] = 1
        scratch = np.empty(BLOCK_VALUES)
        for values, out, scale in ((update.wide, wide, self._wide_scale), (update.narrow, narrow, self._narrow_scale)):
            for block in blocks(values.size):
                scaled = np.multiply(values[block], share * scale, out=scratch[: block.stop - block.start], dtype=float)
                out[block] = np.rint(scaled, out=scaled)

    def count_terms(self, total: np.ndarray) -> int:
        """The check word of an unmasked sum: the number of its contributions, unless the masks have not cancelled."""
        return int(self.parts(total)[0][-1])

    def decode_counters(self, total: np.ndarray) -> np.ndarray:
        """The mean change of each counter, float64."""
        return np.asarray(self.parts(total)[0][: self._counters] / self._wide_scale)

    def size_of(self, name: str) -> int:
        """The number of values of a vector. Raises KeyError."""
        return int(self._pieces[name][-1].values.stop)

    def decode(self, name: str, total: np.ndarray, asked: Vectors, out: np.ndarray) -> np.ndarray:
        """Write the weighted mean of one vector, from the unmasked sum, into `out`; returns `out`."""
        wide, narrow = self.parts(total)
        scratch = np.empty(BLOCK_VALUES)
        for piece in self._pieces[name]:
            words, scale = (narrow, self._narrow_scale) if piece.is_narrow else (wide, self._wide_scale)
            words, mean = words[piece.words], out[piece.values]
            for block in blocks(words.size):
                values = np.multiply(words[block], 1 / scale, out=scratch[: block.stop - block.start])
                if piece.is_change:
                    values += asked[name][piece.values][block]
                mean[block] = values
        return out
