"""Learning rate schedules: a linear warm-up, then constant, or a linear or cosine decay to zero.

Source: Loshchilov and Hutter, "SGDR: Stochastic Gradient Descent with Warm Restarts", ICLR 2017 (arXiv:1608.03983),
equation 5, without restarts.
"""

from __future__ import annotations

import math

from degan.settings.schema.models import Optimiser


def share(optimiser: Optimiser, step: int, steps: int) -> float:
    """The factor on the learning rates in a step.

    Args:
        step: from 1 to `steps`, the length of the run.
    """
    warm_up = optimiser.warm_up
    if step <= warm_up:
        return step / warm_up
    # The last step's rate is still positive.
    return decay(optimiser, (step - 1 - warm_up) / (steps - warm_up))


def decay(optimiser: Optimiser, progress: float) -> float:
    """The factor on the learning rates after this share of the steps that follow the warm-up."""
    if optimiser.schedule == "linear":
        return 1 - progress
    if optimiser.schedule == "late_linear":
        return min(1.0, 2 * (1 - progress))
    return (1 + math.cos(math.pi * progress)) / 2 if optimiser.schedule == "cosine" else 1.0
