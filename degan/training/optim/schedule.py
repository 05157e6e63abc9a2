"""Learning rate schedules: a linear warm-up, then constant, or a linear or cosine decay to zero.

Only these know the run's length. What `fade` lowers follows the steps so far, so a long run begins as a short one.

Source: Loshchilov and Hutter, "SGDR: Stochastic Gradient Descent with Warm Restarts", ICLR 2017 (arXiv:1608.03983),
equation 5, without restarts.
"""

import math

from degan.settings.schema.models import Optimiser

# The progress at which the second stage of `model.two_stages` begins.
SECOND_STAGE = 0.6
# The progress from which `run.target` and `run.patience` may end such a run: half of the second stage.
EARLIEST_END = 0.8
# The first stage's rates decay only during this last share of it, so that its weights settle before they rest.
SETTLING_SHARE = 0.2
# Adam's bias correction has ended by then, so its first steps on the untrained stage are up to ten times too large.
# The rates therefore restart at this factor, and rise during this share of the stage.
RESTART_FACTOR, RESTART_SHARE = 0.1, 0.08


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
        return _late_linear(progress)
    if optimiser.schedule == "two_stages":
        if progress < SECOND_STAGE:
            return min(1.0, (1 - progress / SECOND_STAGE) / SETTLING_SHARE)
        within = (progress - SECOND_STAGE) / (1 - SECOND_STAGE)
        return min(_late_linear(within), RESTART_FACTOR + within / RESTART_SHARE)
    return (1 + math.cos(math.pi * progress)) / 2 if optimiser.schedule == "cosine" else 1.0


def fade(after: int, step: int) -> float:
    """A factor of 1 until the step `after`, and then `after / step`. It stays 1 if `after` is 0."""
    if not after or step <= after:
        return 1.0
    return after / step


def _late_linear(progress: float) -> float:
    return min(1.0, 2 * (1 - progress))
