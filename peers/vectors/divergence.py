"""Finds a worker whose training diverges. No I/O.

Each term travels with its norm, and with the growth of that norm over its sender's usual one. A worker has diverged if
its growth exceeds the limit, and both figures are `APART` times the median of the others'. So a site that always sends
larger updates passes, and so does a change at all workers, such as the end of a warm-up.

The sender measures itself, so this is no defence against a compromised worker; see `peers.vectors.update_filter`.

Invariant: the verdict is a function of one round's measures, so all workers that have them agree.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from statistics import median_low
from typing import NamedTuple

import numpy as np

from peers.errors import LeaseExpiredError, PeersError
from peers.types import MAX_WEIGHT, Slice
from peers.vectors import reduce

LIMIT, APART = 30.0, 10.0
# A worker's usual norm may itself come from a diverged term. So its early terms are also judged by their norm alone.
EARLY_TERMS, EARLY_APART = 16, 1e6
# A first term has also diverged if it is `APART` times the initial weights, and so many times the others', which are
# not larger than those weights.
FIRST_APART = 100.0
# Where only the weights' norm is known, an update counts as at least this share of it.
MIN_CHANGE = 0.03
# The usual norm is the largest so far, but follows a rise only by this factor a round.
MAX_RISE = 1.2
# The norm of few values varies more: for this many, the limit is twice as high.
FEW_VALUES = 100
# A worker stops when it diverges so often, each time within `CALM_ROUNDS` of the last.
MAX_RESETS, CALM_ROUNDS = 5, 100


class Measure(NamedTuple):
    """A term with the norm 0 is not judged.

    Attributes:
        growth: as a multiple of the limit; 0 for a first term.
        excess: for a first term of more than `APART` times the initial weights, that factor; else 0.
    """

    norm: float = 0.0
    growth: float = 0.0
    is_early: bool = False
    excess: float = 0.0

    @property
    def is_suspect(self) -> bool:
        return self.is_early or self.growth > 1

    def extras(self) -> dict[str, float]:
        return {name: float(value) for name, value in self._asdict().items() if value}

    @classmethod
    def of(cls, extras: Mapping[str, float]) -> Measure:
        return cls(extras.get("norm", 0.0), extras.get("growth", 0.0), "is_early" in extras, extras.get("excess", 0.0))


def diverged(measures: Mapping[int, Measure]) -> list[int]:
    """The workers whose terms must be left out of a round."""
    found = []
    for worker, own in measures.items():
        if own.is_suspect and (others := [one for peer, one in measures.items() if peer != worker and one.norm > 0]):
            norm, growth = median_low(one.norm for one in others), median_low(one.growth for one in others)
            has_grown = own.growth > max(1, APART * growth) and own.norm > APART * norm
            has_exploded = own.excess and own.norm > max(FIRST_APART, own.excess) * norm
            if has_grown or has_exploded or own.is_early and own.norm > EARLY_APART * norm:
                found.append(worker)
    return found


class DivergedError(LeaseExpiredError):
    """This worker must replace its weights by a peer's, because its term of `round` has diverged."""

    def __init__(self, message: str = "", round: int = 0):
        super().__init__(message)
        self.round = round


def rms(blocks: Iterable[np.ndarray]) -> float:
    """The root mean square of all values."""
    norm = 0.0
    size = 0
    for block in blocks:
        norm = math.hypot(norm, reduce.norm(block))
        size += block.size
    return norm / math.sqrt(max(1, size))


class Growth:
    """One worker's usual norms.

    Attributes:
        limit: 0 turns the check off.
        scale: the `rms` of the initial weights; 0 for values that may rightly be of any size.
    """

    def __init__(self, limit: float = 0.0, scale: float = 0.0):
        self.limit, self.scale = limit, scale
        self._usual: dict[Slice, float] = {}
        self._before_rise: dict[Slice, float] = {}
        self._weights: dict[Slice, float] = {}
        self._resets = self._calm_rounds = 0

    def begin(self) -> Growth:
        """Begin an incarnation, which may have other weights. Returns this object."""
        self._weights = {}
        return self

    def measure(self, span: Slice, norm: float, work: float = 1.0) -> Measure:
        """Record an update's norm. Steps add up roughly as a random walk, so it counts by the root of their number."""
        if not (self.limit and 0 < norm < math.inf and work):
            return Measure()
        excess, norm = self._excess(span, norm), min(norm / math.sqrt(max(1.0, work)), MAX_WEIGHT)
        self._calm_rounds += 1
        if (usual := self._usual.get(span)) is None:
            self._usual |= {} if excess else {span: norm}
            return Measure(norm, 0.0, True, excess)
        self._usual[span], self._before_rise = min(max(usual, norm), MAX_RISE * usual), {span: usual}
        return Measure(norm, norm / usual / self.limit / (1 + FEW_VALUES / span.size), self._calm_rounds <= EARLY_TERMS)

    def measure_weights(self, span: Slice, norm: float) -> Measure:
        """Like `measure`, from the norm of the weights: it has changed by no more than the update's."""
        if not (self.limit and self.scale and 0 < norm < math.inf):
            return self.measure(span, norm)._replace(is_early=False)
        initial = self.scale * math.sqrt(span.size)
        before = self._weights.get(span, initial)
        change = abs(norm - before) + MIN_CHANGE * max(before, initial)
        if span in self._weights:
            measure = self.measure(span, change)
        else:
            measure = Measure(min(change, MAX_WEIGHT), 0.0, True, self._excess(span, change))
        if measure.growth <= 1 and not measure.excess:
            self._weights[span] = norm
        return measure

    def _excess(self, span: Slice, norm: float) -> float:
        initial = self.scale * math.sqrt(span.size)
        return min(norm / initial, MAX_WEIGHT) if 0 < APART * initial < norm else 0.0

    def note_diverged(self, measures: Mapping[int, Measure]) -> None:
        """A term that has diverged must not become the usual one, also if it was the first."""
        most = EARLY_APART * min(one.norm for one in measures.values() if one.norm > 0)
        self._usual = {span: norm for span, norm in (self._usual | self._before_rise).items() if norm < most}
        self._resets = 1 + (self._resets if self._calm_rounds < CALM_ROUNDS else 0)
        self._calm_rounds = 0

    def error(self, round: int, measures: Mapping[int, Measure]) -> PeersError:
        """Record that this worker has diverged, and return what ends its incarnation."""
        self.note_diverged(measures)
        what = f"this worker's training has diverged in round {round}, and its update is left out"
        if self._resets < MAX_RESETS:
            return DivergedError(what, round)
        return PeersError(f"{what}, for the {MAX_RESETS}th time; lower its learning rate, or check its data")
