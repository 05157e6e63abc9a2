"""Passes by the clock: when a pass of a script is over, and how much work it has done."""

import time
from collections.abc import Callable

from degan.features.script.ranks import Ranks

# The fraction of a pass that is over during its overtime.
ALMOST_OVER = 1 - 1e-6


class Clock:
    """Counts the steps of one process of a script. Rank 0's time decides for all ranks.

    Args:
        seconds: the length of a pass; also an attribute.
        now: a monotonic clock, in seconds; also an attribute.

    Attributes:
        steps: how many this worker has taken in the run.
        work: that of all ranks in the open pass.
    """

    def __init__(self, seconds: float, ranks: Ranks, now: Callable[[], float] = time.monotonic):
        self.seconds, self._ranks, self.now = seconds, ranks, now
        self.steps = self.work = 0
        self._ends_at_s = self._length_s = 0.0
        self._overtime: Callable[[], bool] | None = None

    def start(self, length_s: float, overtime: Callable[[], bool] | None = None) -> None:
        """Begin a pass. It has at least one step, even if it has no time, and continues while `overtime` says so."""
        self._overtime = overtime
        self._ends_at_s = self.now() + length_s
        self._length_s = length_s
        self.work = 0

    @property
    def overrun_s(self) -> float:
        """The time since the pass should have ended."""
        return max(0.0, self.now() - self._ends_at_s)

    def count_step(self, work: int) -> float:
        """Count a step that has ended, on all ranks; returns the fraction of the pass that is over."""
        left_s = self._ends_at_s - self.now()
        fraction = max(0.0, 1 - left_s / self._length_s) if min(left_s, self._length_s) > 0 else 1.0
        if fraction >= 1 and self._overtime is not None and self._overtime():
            fraction = ALMOST_OVER
        fraction, total = self._ranks.sum(0.0 if self._ranks.rank else fraction, work)
        self.steps += 1
        self.work += int(total)
        return fraction

    def state_dict(self) -> dict[str, int]:
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.steps = state["steps"]
