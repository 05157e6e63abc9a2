"""The adaptive deadline for a round's answers, estimated from recent answer times.

The deadline is the median plus three median absolute deviations, clamped between a floor and a ceiling. Until there are
enough samples, it is the previous leader's deadline or the ceiling. Late answers are sampled too, so a deadline that
was too short for all workers grows.

Source: Leys et al. 2013, for the median absolute deviation and the usual cutoff of three.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Iterable

MIN_SAMPLES = 4
MAX_SAMPLES = 64


class AdaptiveDeadline:
    """Estimates the deadline from answer times. Not thread-safe.

    Args:
        took_s: earlier answer times from a checkpoint, oldest first.
    """

    def __init__(self, floor_s: float, ceiling_s: float, took_s: Iterable[float] = ()):
        self._floor_s = floor_s
        self._ceiling_s = ceiling_s
        self._answer_times_s: deque[float] = deque(took_s, maxlen=MAX_SAMPLES)
        self._fallback_s = ceiling_s

    def note(self, took_s: float) -> None:
        """Record the time that an answer took, whether it was in time or late."""
        self._answer_times_s.append(max(0.0, took_s))

    def set_fallback(self, seconds: float) -> None:
        """Use another leader's deadline until there are enough samples."""
        self._fallback_s = min(self._ceiling_s, max(self._floor_s, seconds))

    @property
    def seconds(self) -> float:
        """How long to wait for the next round's answers."""
        if len(self._answer_times_s) < MIN_SAMPLES:
            return self._fallback_s
        median = statistics.median(self._answer_times_s)
        spread = statistics.median([abs(took - median) for took in self._answer_times_s])
        return min(self._ceiling_s, max(self._floor_s, median + 3 * spread))

    def load_plain(self, took_s: Iterable[float]) -> None:
        """Restore the answer times that `to_plain` returned."""
        self._answer_times_s = deque(map(float, took_s), maxlen=MAX_SAMPLES)

    def to_plain(self) -> list[float]:
        """Return the recorded answer times, for a checkpoint."""
        return list(self._answer_times_s)
