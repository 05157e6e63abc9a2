"""Starts a worker's steps on an accelerator, and reads their losses and the guard's decisions a few steps later.

The host waits only for a step behind which others are queued, so the device never idles. That wait also keeps the
host from running far ahead, so the clock still measures the training, and a stop is prompt.

Invariant: every update is counted as usable when it starts, and uncounted if its report says otherwise.
"""

import contextlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import torch

from degan.data.base import Batch
from degan.training.device.transfers import to_host_later
from degan.training.learner.accumulation import Batches
from degan.training.learner.guard import NonFiniteGuard
from degan.training.learner.masked import MaskedLearner
from degan.training.learner.protocol import DISCRIMINATOR_ONLY, Section

# The steps that stay queued while the host reads an earlier one.
LAG_STEPS = 2


class _Update(NamedTuple):
    """The result of one section's gradient, as 0-dimensional tensors; `is_applied` if its step has applied it too."""

    section: Section
    losses: dict[str, torch.Tensor]
    is_usable: torch.Tensor
    is_applied: bool


class _Queued(NamedTuple):
    """A step that has been started.

    Attributes:
        fetch: returns each update's losses, and then its decision.
        applies: the `is_own` of each `DeviceSteps.apply` with its gradient.
    """

    updates: list[_Update]
    fetch: Callable[[], list[float]]
    applies: list[bool]


class DeviceSteps:
    """The steps of a learner that `masks`. A step takes one batch for each of the discriminator's steps.

    Args:
        accumulate: the batches in each `Batches`.
        counts: `Training.optimiser_steps`.
    """

    def __init__(self, learner: MaskedLearner, guard: NonFiniteGuard, accumulate: int, counts: Counter[Section]):
        self._learner = learner
        self._guard = guard
        self._accumulate = accumulate
        self._counts = counts
        self._whole = 0, learner.size
        # With loss scaling, skipped steps are routine, and often many in a row.
        self._lag_steps = 0 if learner.passes.is_scaled else LAG_STEPS
        self._queue: deque[_Queued] = deque()
        self._applies: list[bool] = []
        self._was_usable = True
        # The losses that have arrived since their means were taken, and the newest means.
        self._arrived: dict[str, list[float]] = defaultdict(list)
        self._means: dict[str, float] = {}

    def train(self, sections: Sequence[Section], batches: Sequence[Batch]) -> None:
        """Start a step that updates these sections in turn."""

        def step(batches: Sequence[Batch]) -> list[_Update]:
            return self._ahead(batches[:-1]) + [self._update(section, batches[-1]) for section in sections]

        self._counts.update(sections)
        self._start(("train", *sections), step, batches)

    def gradient(self, section: Section, batches: Sequence[Batch], looks_ahead: bool) -> torch.Tensor:
        """Start computing the gradient of all networks; returns the learner's own, which is zeros if it is unusable."""

        def step(batches: Sequence[Batch]) -> list[_Update]:
            with self._learner.looking_ahead() if looks_ahead else contextlib.nullcontext():
                ahead = self._ahead(batches[:-1])
                losses, is_usable = self._guard.masked_gradients(section, batches[-1])
            return [*ahead, _Update(section, losses, is_usable, is_applied=False)]

        self._start(("gradient", type(section).__name__, looks_ahead), step, batches)
        return self._learner.device_gradient

    def apply(self, is_own: bool) -> None:
        """Apply the result of `gradient`; `is_own` unless the peers' have been added, which count in any case."""
        self._applies.append(is_own)
        self._counts[self._whole] += 1
        self._learner.run_step(("apply", is_own), lambda _: self._learner.apply_masked(self._whole, is_own))

    def _ahead(self, batches: Sequence[Batch]) -> list[_Update]:
        """All but the last of the discriminator's steps. Their losses are not logged."""
        (section,) = self._learner.sections(DISCRIMINATOR_ONLY)
        return [self._update(section, batch)._replace(losses={}) for batch in batches]

    def _update(self, section: Section, batch: Batch) -> _Update:
        losses, is_usable = self._guard.masked_gradients(section, batch)
        self._learner.apply_masked(section)
        return _Update(section, losses, is_usable, is_applied=True)

    def _start(self, key: Hashable, step: Callable[[Sequence[Batch]], list[_Update]], batches: Sequence[Batch]) -> None:
        def with_report(batches: Sequence[Batch]) -> tuple[list[_Update], torch.Tensor]:
            if self._accumulate > 1:
                batches = [Batches.split(batch, self._accumulate) for batch in batches]
            updates = step(batches)
            values = [value.float() for one in updates for value in (*one.losses.values(), one.is_usable)]
            return updates, torch.stack(values)

        updates, report = self._learner.run_step(key, with_report, batches)
        self._applies = []
        self._queue.append(_Queued(updates, to_host_later(report), self._applies))
        self.settle(self._lag_steps)

    # --- reports ------------------------------------------------------------------------------

    def settle(self, but: int = 0) -> None:
        """Read the reports of all steps but so many of the newest. Raises as `NonFiniteGuard.count`."""
        while len(self._queue) > but:
            step = self._queue.popleft()
            values = iter(step.fetch())
            for update in step.updates:
                for name in update.losses:
                    self._arrived[name].append(next(values))
                self._was_usable = self._guard.count(bool(next(values)))
                if not self._was_usable:
                    self._uncount(update, step.applies)

    def _uncount(self, update: _Update, applies: list[bool]) -> None:
        for masks_shared in [True] if update.is_applied else applies:
            self._learner.uncount(update.section, masks_shared)
            if masks_shared:
                self._counts[update.section] -= 1

    @property
    def is_known_unusable(self) -> bool:
        """Whether the newest gradient's report has been read, and says so."""
        return not self._queue and not self._was_usable

    def losses(self, may_lag: bool) -> dict[str, float]:
        """The means of the losses since the last call. With `may_lag`, of those that have arrived, or else as then."""
        if not may_lag or not self._means:
            self.settle()
        if self._arrived:
            self._means = {name: sum(values) / len(values) for name, values in self._arrived.items()}
            self._arrived.clear()
        return self._means
