"""The exact privacy parameter mu of each worker against given attackers after a run, by a Kalman filter.

The attackers know all updates but those of one worker u. These are g, or they are g + h_t d with a known d. The best
test compares what the attackers see with their prediction. Each step adds the squared error of the prediction, in units
of its noise:

    mu^2 = (|d| / std)^2 h' A_u' (B B')^+ A_u h      where A g + B z is all that they have seen

A and B are never built. `exposure` returns mu for |d| = std. The result is for the worse of two changes: the same d
in each step, and a d whose sign alternates. The constant change reveals more to distant workers, which see averages,
and the alternating one to neighbours. Other changes of the same norm give at most a few per cent more
(`tests/degan/features/privacy` compares).
"""

import math
import time
from collections.abc import Callable

import numpy as np

from degan.features.privacy.gossip.view import StepView

# Less noise than this, relative to the others', is rounding error.
NOISE_FLOOR = 1e-10
# A larger signal in a noise-free direction reveals the updates exactly.
LEAK_THRESHOLD = 1e-5
# Two steps with a smaller difference count as a steady state.
STEADY_TOLERANCE = 1e-7


class TimeLimit:
    """The time until which the accountant may compute.

    Args:
        wait_s: seconds from now.
        clock: a monotonic clock, in seconds.
    """

    def __init__(self, wait_s: float = math.inf, clock: Callable[[], float] = time.monotonic):
        self._clock, self._end_s = clock, clock() + wait_s

    def check(self) -> None:
        """Raise TooLongError after the deadline."""
        if self._clock() > self._end_s:
            raise TooLongError


class TooLongError(Exception):
    """The deadline has passed."""


NO_TIME_LIMIT = TimeLimit()


def exposure(
    view: Callable[[int], StepView], workers: int, steps: int, every: int = 1, *, is_fixed: bool, deadline: TimeLimit
) -> np.ndarray:
    """mu of each worker's updates, float64 (workers,), for a change of the updates of norm `std`.

    Args:
        view: returns the view of a step, counted from 0.
        every: the updates change in each `every`-th step, from the first one on.
        is_fixed: whether `view` is the same in all steps. What a step adds then becomes constant, and the remaining
            steps are extrapolated.

    Raises:
        TooLongError: the deadline has passed.
    """
    identity, zeros = np.identity(workers), np.zeros((workers, workers))
    # The covariance of the attackers' prediction, and the error that each worker's change causes in it.
    covariance, error = zeros, np.hstack([zeros, zeros])
    mu_squared, last_gained, sign, step = np.zeros(2 * workers), np.full(2 * workers, np.inf), 1.0, 0
    is_revealed = np.zeros(2 * workers, dtype=bool)
    while step < steps:
        gained, last_covariance = np.zeros(2 * workers), covariance
        for _ in range(min(every, steps - step)):
            deadline.check()
            current = view(step)
            if step % every == 0:
                error, sign = error + np.hstack([identity, sign * identity]), -sign
            residual, carried = current.sees @ error, current.keeps @ covariance
            variances, directions = np.linalg.eigh(current.sees @ covariance @ current.sees.T + current.blur)
            is_noisy = variances > NOISE_FLOOR * max(1.0, variances[-1])
            is_revealed |= (np.abs(directions[:, ~is_noisy].T @ residual) > LEAK_THRESHOLD).any(axis=0)
            whitened = directions[:, is_noisy] / np.sqrt(variances[is_noisy])
            residual = whitened.T @ residual
            gain = (carried @ current.sees.T + current.shared) @ whitened
            gained += (residual**2).sum(axis=0)
            covariance = carried @ current.keeps.T + current.drift - gain @ gain.T
            error = current.keeps @ error - gain @ residual
            step += 1
        mu_squared += gained
        is_steady = is_fixed and step >= workers and np.abs(covariance - last_covariance).max() < STEADY_TOLERANCE
        if is_steady and (np.abs(gained - last_gained) <= STEADY_TOLERANCE * gained + NOISE_FLOOR).all():
            mu_squared += gained * math.ceil((steps - step) / every)
            break
        last_gained = gained
    mu_squared[is_revealed] = np.inf
    return np.asarray(np.sqrt(mu_squared.reshape(2, workers).max(axis=0)))
