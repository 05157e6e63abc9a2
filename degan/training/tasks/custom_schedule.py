"""The schedulers of a Lightning module as a function of the number of steps taken.

They act on a second optimiser, which never steps. So their whole state is the step count: a checkpoint or a joining
worker needs nothing else, and neither a reset of the optimiser nor `optimiser.schedule` disturbs them.
"""

from collections.abc import Callable
from typing import Any

from degan import user_code
from degan.models.lightning import ConfiguredOptimiser


class CustomSchedule:
    """The options of an optimiser's parameter groups over time.

    Args:
        make: returns a new optimiser with its schedulers.
    """

    def __init__(self, make: Callable[[], ConfiguredOptimiser]) -> None:
        self._make = make
        self._configured: ConfiguredOptimiser | None = None
        self._steps = self._epoch_steps = 0

    def groups(self, steps: int, epoch_steps: int) -> list[dict[str, Any]]:
        """The parameter groups after `steps` steps, with `epoch_steps` in an epoch. Raises UsageError."""
        if self._configured is None or steps < self._steps or epoch_steps != self._epoch_steps:
            self._configured = self._make()
            self._steps = 0
            self._epoch_steps = epoch_steps
            # Otherwise torch warns about a scheduler that steps before its optimiser.
            vars(self._configured.optimiser)["_opt_called"] = True

        for step in range(self._steps + 1, steps + 1):
            for scheduler, is_by_epoch, frequency in self._configured.schedulers:
                if step % (frequency * (epoch_steps if is_by_epoch else 1)):
                    continue
                if scheduler.last_epoch + 1 == getattr(scheduler, "total_steps", None):
                    user_code.warn(f"your {type(scheduler).__name__} has ended before the run; its last rate stays")
                else:
                    user_code.call("scheduler's step", scheduler.step)
        self._steps = steps
        return self._configured.optimiser.param_groups
