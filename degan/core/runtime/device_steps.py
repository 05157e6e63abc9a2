"""Starts a worker's steps on an accelerator, and reads their losses and the guard's decisions a few steps later.

The host waits only for a step behind which others are queued, so the device never idles. That wait also keeps the
host from running far ahead, so the clock still measures the training, and a stop is prompt.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import torch

from degan.data.base import Batch
from degan.training.accumulation import Batches
from degan.training.masked import MaskedLearner
from degan.training.protocol import Section
from degan.training.transfers import to_host_later

# The steps that stay queued while the host reads an earlier one.
LAG_STEPS = 2


class Update(NamedTuple):
    """The result of one section's gradient: numbers, or 0-dimensional tensors within a masked step."""

    section: Section
    losses: dict[str, Any]
    is_usable: Any


class _Queued(NamedTuple):
    """A step that has been started. `fetch` returns each update's losses, and then its decision."""

    updates: list[Update]
    fetch: Callable[[], list[float]]
    receive: Callable[[Update], None]


class DeviceSteps:
    """The steps of a learner that `masks`.

    Args:
        accumulate: the batches in each `Batches`.
    """

    def __init__(self, learner: MaskedLearner, accumulate: int):
        self._learner = learner
        self._accumulate = accumulate
        # With loss scaling, skipped steps are routine, and the first ones would spoil Adam's bias correction.
        self._lag_steps = 0 if learner.passes.is_scaled else LAG_STEPS
        self._queue: deque[_Queued] = deque()

    def run(
        self,
        key: Hashable,
        function: Callable[[Sequence[Batch]], list[Update]],
        batches: Sequence[Batch],
        receive: Callable[[Update], None],
    ) -> None:
        """Start a step, as `degan.training.capture.Captures.run`. `receive` gets its updates, now or later."""

        def step(batches: Sequence[Batch]) -> tuple[list[Update], torch.Tensor]:
            if self._accumulate > 1:
                batches = [Batches.split(batch, self._accumulate) for batch in batches]
            updates = function(batches)
            values = [value.float() for one in updates for value in (*one.losses.values(), one.is_usable)]
            return updates, torch.stack(values)

        updates, values = self._learner.run_step(key, step, batches)
        self._queue.append(_Queued(updates, to_host_later(values), receive))
        self.settle(self._lag_steps)

    def settle(self, but: int = 0) -> None:
        """Receive the updates of all steps but so many of the newest."""
        while len(self._queue) > but:
            updates, fetch, receive = self._queue.popleft()
            values = iter(fetch())
            for section, names, _ in updates:
                losses = {name: next(values) for name in names}
                receive(Update(section, losses, bool(next(values))))
