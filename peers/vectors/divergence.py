"""Finds a worker whose training diverges. No I/O.

Each term travels with its norm, and with the growth of that norm over its sender's usual one. A worker has diverged if
its growth exceeds the limit, and both figures are `APART` times the median of the others'. So a site that always sends
larger updates passes, and so does a change at all workers, such as the end of a warm-up.

The sender measures itself, so this is no defence against a compromised worker; see `peers.vectors.update_filter`.

Invariant: the verdict is a function of one round's measures, so all workers that have them agree.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median_low
from typing import NamedTuple

from peers.errors import LeaseExpiredError, PeersError
from peers.types import MAX_WEIGHT, Slice

LIMIT, APART = 30.0, 10.0
# A worker's usual norm may itself come from a diverged term. So its early terms are also judged by their norm alone.
EARLY_TERMS, EARLY_APART = 16, 1e6
# The usual norm is the largest so far, but follows a rise only by this factor a round.
MAX_RISE = 1.2
# The norm of few values varies more: for this many, the limit is twice as high.
FEW_VALUES = 100
# A worker stops when it diverges so often, each time within `CALM_ROUNDS` of the last.
MAX_RESETS, CALM_ROUNDS = 5, 100


class Measure(NamedTuple):
    """`growth` is a multiple of the limit, and 0 for a first term. A term with the norm 0 is not judged."""

    norm: float = 0.0
    growth: float = 0.0
    is_early: bool = False

    @property
    def is_suspect(self) -> bool:
        return self.is_early or self.growth > 1

    def extras(self) -> dict[str, float]:
        """For the header of a message."""
        return {name: float(value) for name, value in self._asdict().items() if value}

    @classmethod
    def of(cls, extras: Mapping[str, float]) -> Measure:
        return cls(extras.get("norm", 0.0), extras.get("growth", 0.0), "is_early" in extras)


def diverged(measures: Mapping[int, Measure]) -> list[int]:
    """The workers whose terms must be left out of a round."""
    found = []
    for worker, own in measures.items():
        if own.is_suspect and (others := [one for peer, one in measures.items() if peer != worker and one.norm > 0]):
            norm, growth = median_low(one.norm for one in others), median_low(one.growth for one in others)
            has_grown = own.growth > max(1, APART * growth) and own.norm > APART * norm
            if has_grown or own.is_early and own.norm > EARLY_APART * norm:
                found.append(worker)
    return found


class DivergedError(LeaseExpiredError):
    """This worker must replace its weights by a peer's, because its term of `round` has diverged."""

    def __init__(self, message: str = "", round: int = 0):
        super().__init__(message)
        self.round = round


class Growth:
    """One worker's usual norms. A `limit` of 0 turns the check off; that of early terms needs `starts_alike`."""

    def __init__(self, limit: float = 0.0, starts_alike: bool = True):
        self.limit, self._starts_alike = limit, starts_alike
        self._usual: dict[Slice, float] = {}
        self._before_rise: dict[Slice, float] = {}
        self._resets = self._calm_rounds = 0

    def measure(self, span: Slice, norm: float, work: float = 1.0) -> Measure:
        """Record a term's norm. Steps add up roughly as a random walk, so it counts by the root of their number."""
        if not (self.limit and 0 < norm < math.inf and work):
            return Measure()
        norm = min(norm / math.sqrt(max(1.0, work)), MAX_WEIGHT)
        usual = self._usual.get(span)
        self._usual[span] = norm if usual is None else min(max(usual, norm), MAX_RISE * usual)
        self._before_rise = {} if usual is None else {span: usual}
        self._calm_rounds += 1
        growth = 0.0 if usual is None else norm / usual / self.limit / (1 + FEW_VALUES / span.size)
        return Measure(norm, growth, self._starts_alike and (usual is None or self._calm_rounds <= EARLY_TERMS))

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
