"""Keeps the untrained copies of an EMA out of the trained ones, where no leader can correct the mean.

A worker that updates an EMA keeps its own as long as a peer has never updated it. The others follow it through the
means. Each worker posts a mask of the EMAs that it has never updated: when that changes, and at growing intervals.

Invariant: if all workers begin to update an EMA in the same step, or none ever does, its mean is unchanged.
"""

import contextlib

from peers.board import Noticeboard
from peers.bus.interface import Bus

BOARD = "updates.untrained"
# The interval doubles up to so many steps.
MAX_INTERVAL = 32


class UntrainedCopies:
    """One worker's side. Call `announce` and then `kept` in each step; in between may be the mean.

    Attributes:
        is_due: whether `kept` may change in this step.
    """

    def __init__(self) -> None:
        self._board = Noticeboard(BOARD)
        self._mask = self._changed_at = self._steps = self._kept = 0
        self.is_due = False

    def announce(self, bus: Bus, mask: int, step: int) -> None:
        self._steps += 1
        has_changed = mask != self._mask
        if has_changed or self._steps == 1:
            self._mask, self._changed_at = mask, step
        self.is_due = has_changed or self._steps.bit_count() == 1 or self._steps % MAX_INTERVAL == 0
        if has_changed or (self.is_due and mask):
            self._board.post(bus, {"mask": f"{mask:x}", "step": step})

    def kept(self, bus: Bus) -> int:
        """The mask of the EMAs whose mean this worker must undo."""
        if self.is_due:
            self._kept = 0
            for post in self._board.read(bus).values():
                with contextlib.suppress(KeyError, TypeError, ValueError):
                    # An older post says nothing about the step in which this worker began to update.
                    if post["step"] >= self._changed_at:
                        self._kept |= int(post["mask"], 16) & ~self._mask
        return self._kept
