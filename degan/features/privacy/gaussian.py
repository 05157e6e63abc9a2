"""The Gaussian mechanism: conversions between mu and (epsilon, delta).

An attacker has to distinguish N(0, 1) from N(mu, 1). All that a run reveals reduces to this one number: its Renyi
divergence of order alpha is alpha mu^2 / 2, and two runs on the same data have sqrt(mu_1^2 + mu_2^2) together.

Sources: Balle and Wang, "Improving the Gaussian Mechanism for Differential Privacy" (ICML 2018), theorem 8; Dong, Roth
and Su, "Gaussian Differential Privacy" (2022).
"""

import functools
import math
from collections.abc import Callable

import numpy as np
from numpy.typing import ArrayLike
from scipy.special import erfcx, ndtr

# Bisection steps; enough for float64 precision.
BISECTION_STEPS = 100


def delta_of(mu: ArrayLike, epsilon: ArrayLike) -> np.ndarray:
    """The smallest delta for `mu` >= 0 at `epsilon` >= 0, float64 of their common shape."""
    mu, epsilon = np.broadcast_arrays(np.asarray(mu, np.float64), np.asarray(epsilon, np.float64))
    # The branch that is not taken may overflow.
    with np.errstate(all="ignore"):
        near, far = epsilon / mu - mu / 2, epsilon / mu + mu / 2
        height = np.exp(-(near**2) / 2) / 2
        # exp(epsilon) alone would overflow.
        above = np.where(near < 0, ndtr(-near), height * erfcx(near / math.sqrt(2)))
        delta = above - height * erfcx(far / math.sqrt(2))
    result: np.ndarray = np.where((mu == 0) | np.isinf(mu), mu > 0, delta)[()]
    return result


def epsilon_of(mu: ArrayLike, delta: float) -> np.ndarray:
    """The smallest epsilon for `mu` >= 0 at `delta`, 0 < delta < 1; infinite for an infinite mu."""
    mu = np.asarray(mu, np.float64)
    finite = np.where(np.isinf(mu), 0.0, mu)
    # The epsilon that follows from the Renyi divergences is never smaller.
    upper = finite**2 / 2 + finite * math.sqrt(2 * math.log(1 / delta))
    crossing = _bisect(upper, lambda epsilon: delta_of(finite, epsilon) > delta)
    result: np.ndarray = np.where(np.isinf(mu), np.inf, np.where(delta_of(finite, 0.0) <= delta, 0.0, crossing))[()]
    return result


@functools.lru_cache
def mu_of(epsilon: float, delta: float) -> float:
    """The largest mu with this epsilon > 0 at `delta`, 0 < delta < 1."""
    upper = 1.0
    while delta_of(upper, epsilon) < delta:
        upper *= 2
    return float(_bisect(np.asarray(upper), lambda mu: delta_of(mu, epsilon) <= delta))


def _bisect(upper: np.ndarray, is_below: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Find by bisection the values between 0 and `upper` up to which `is_below` holds."""
    low, high = np.zeros_like(upper), upper
    for _ in range(BISECTION_STEPS):
        middle = (low + high) / 2
        is_low = is_below(middle)
        low, high = np.where(is_low, middle, low), np.where(is_low, high, middle)
    return high
