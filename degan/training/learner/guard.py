"""The non-finite guard: a step is skipped if its gradient is not finite, or too large for the optimiser to square.

So a non-finite value is never applied or sent. A usable gradient cannot produce non-finite weights: Adam's step is
bounded by the learning rate, and SGD's by 1e19 times the learning rate. A forward pass updates BatchNorm's running
statistics before the gradient is known; with a skipped step the guard restores the statistics.

On an accelerator a GAN's step leaves the decision on the device (`degan.training.learner.masked`). Any other step
synchronises only once, to fetch the losses and everything that the guard needs.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping

import numpy as np
import torch

from degan.data.base import Batch
from degan.errors import DivergedError
from degan.training.learner.flat import to_numpy
from degan.training.learner.masked import MaskedLearner
from degan.training.learner.protocol import Learner, Section, SteppedLearner, stepped
from peers.vectors.reduce import is_finite, norm

# The square of a smaller number is a finite float32.
MAX_MAGNITUDE = 1e19
MAX_CONSECUTIVE_SKIPS = 100
LOG_EVERY = 100
SMALL_MODEL_VALUES = 1 << 16


class NonFiniteGuard:
    """Checks every update of one worker before its use.

    Args:
        learner: its running statistics are read, and restored after an unusable update.

    Attributes:
        counts: the number of skipped updates by reason, for `dropped` in stats.jsonl.
        largest: on an accelerator, the largest magnitude in the newest gradient as `gradients` has returned it.
    """

    def __init__(self, learner: Learner, log: Callable[[str], None]):
        self._guarded, self._log = learner, log
        self.counts: Counter[str] = Counter()
        self._consecutive_skips = 0
        self.largest = 0.0
        # Whether `zero_unless_usable` has dropped a gradient; it is read with the losses of the next step.
        self._was_zeroed: list[torch.Tensor] = []

    @property
    def _learner(self) -> SteppedLearner:
        return stepped(self._guarded)

    def dropped(self, others: Mapping[str, int]) -> dict[str, int]:
        """The `dropped` field of stats.jsonl: the given counts of dropped messages, plus this guard's."""
        return dict(Counter(others) + self.counts)

    def gradients(
        self, section: Section, batch: Batch | None
    ) -> tuple[np.ndarray | torch.Tensor, dict[str, float], bool]:
        """As `SteppedLearner.gradients`, and whether it is usable; if not, it is zeroed and the learner restored.

        Raises:
            UsageError: the gradients of more than a hundred steps in a row are unusable: the training has diverged.
        """
        before = self._learner.snapshot()
        gradient, losses = self._learner.gradients(section, batch)
        self.largest = 0.0
        if self._learner.has_skipped and self.is_sound():
            return gradient, losses, False
        if isinstance(gradient, torch.Tensor):
            losses, is_ok = self._fetch_step_results(gradient, losses)
            is_ok = self.count(is_ok)
        else:
            is_ok = self.allows(to_numpy(gradient), self.is_sound())
        if not is_ok:
            self._learner.restore(before)
            gradient[:] = 0
        return gradient, losses, is_ok

    def masked_gradients(self, section: Section, batch: Batch) -> tuple[dict[str, torch.Tensor], torch.Tensor]:
        """As `gradients`, without waiting; returns the losses, and the decision, which the caller must `count`."""
        learner = self._learner
        assert isinstance(learner, MaskedLearner), "it masks"
        before = torch.as_tensor(learner.snapshot())
        gradient, losses = learner.gradients(section, batch)
        is_ok = self._decide(_max_abs(torch.as_tensor(gradient)))
        learner.restore_unless(is_ok, section, before)
        return losses, is_ok

    def _decide(self, largest: torch.Tensor) -> torch.Tensor:
        """Whether a gradient of this magnitude, the local gradients and the statistics are usable, bool ()."""
        is_ok = (largest < MAX_MAGNITUDE) & torch.as_tensor(self._learner.snapshot()).isfinite().all()
        for local in self._learner.local_gradients():
            is_ok &= _max_abs(local) < MAX_MAGNITUDE
        return is_ok

    def _fetch_step_results(
        self, gradient: torch.Tensor, losses: dict[str, torch.Tensor]
    ) -> tuple[dict[str, float], bool]:
        """Fetch a GPU step's losses, and whether its gradient and statistics are usable, in a single transfer."""
        largest = _max_abs(gradient)
        is_ok = self._decide(largest)
        zeroed, self._was_zeroed = self._was_zeroed, []
        values = torch.stack([one.float() for one in (is_ok, largest, *losses.values(), *zeroed)]).tolist()

        if dropped := int(sum(values[2 + len(losses) :])):
            self.counts["own_not_finite"] += dropped
        self.largest = values[1] if values[0] else 0.0
        return dict(zip(losses, values[2:], strict=False)), bool(values[0])

    def zero_unless_usable(self, gradient: torch.Tensor) -> torch.Tensor:
        """Zero an unusable gradient on an accelerator; skipping the step would need a second synchronisation."""
        is_unusable = ~(_max_abs(gradient) < MAX_MAGNITUDE)
        self._was_zeroed.append(is_unusable)
        return gradient.masked_fill(is_unusable, 0)

    def passes(self, update: np.ndarray, before: np.ndarray | torch.Tensor) -> bool:
        """Whether an update is usable; if not, the running statistics are restored. Raises as `gradients`."""
        if self.allows(update, self.is_sound()):
            return True
        self._learner.restore(before)
        return False

    def allows(self, gradient: np.ndarray, is_sound: bool = True) -> bool:
        """Whether this worker's gradient, float32 of any shape, is usable; if not, it is counted and logged.

        Args:
            is_sound: the result of `is_sound` after the pass that made the gradient.

        Raises:
            UsageError: as `gradients`.
        """
        return self.count(is_sound and is_usable(gradient))

    def count(self, is_ok: bool) -> bool:
        """Count a decision on this worker's gradient, and return it. Raises as `gradients`."""
        if is_ok:
            self._consecutive_skips = 0
            return True
        self.counts["own_not_finite"] += 1
        self._consecutive_skips += 1
        skipped = self.counts["own_not_finite"]
        if skipped == 1 or skipped % LOG_EVERY == 0:
            self._log(f"the gradient of this worker is not finite; the step is skipped ({skipped} so far)")
        if self._consecutive_skips > MAX_CONSECUTIVE_SKIPS:
            raise DivergedError(
                f"the training has diverged: the gradients of {self._consecutive_skips} steps in a row were not "
                "finite; check the data, lower the learning rates (optimiser), and resume from an earlier "
                "checkpoint"
            )
        return False

    def allows_combined(self, gradient: np.ndarray | torch.Tensor) -> bool:
        """Whether the result of an exchange may be applied; if not, it is counted."""
        if isinstance(gradient, np.ndarray):
            if is_usable(gradient):
                return True
        elif _max_abs(gradient) < MAX_MAGNITUDE:
            return True
        self.counts["not_finite"] += 1
        return False

    def is_sound(self) -> bool:
        """Whether the local gradients are usable, and the running statistics finite: activations may overflow."""
        for local in self._learner.local_gradients():
            if not is_usable(to_numpy(local)):
                return False
        statistics = to_numpy(self._learner.snapshot())
        return not statistics.size or is_finite(statistics)


def _max_abs(gradient: torch.Tensor) -> torch.Tensor:
    """The largest magnitude, a scalar; NaN if any value is, and 0 for an entirely local network."""
    if not len(gradient):
        return gradient.new_zeros(())
    lowest, highest = torch.aminmax(gradient)
    return torch.maximum(-lowest, highest)


def is_usable(gradient: np.ndarray) -> bool:
    """Whether all values are finite and small enough to be squared."""
    # For a small model the threads of `norm` take longer than the sum. `vdot` does not warn about an overflow.
    if gradient.size <= SMALL_MODEL_VALUES and np.vdot(gradient, gradient) < MAX_MAGNITUDE:
        return True
    magnitude = norm(gradient.reshape(-1))
    if magnitude < MAX_MAGNITUDE:
        return True
    return math.isfinite(magnitude) and float(np.abs(gradient).max()) < MAX_MAGNITUDE
