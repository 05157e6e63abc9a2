"""Training without gradients: random mutations that lower a loss, and a gradient estimated from losses. No I/O.

Source: Salimans et al., "Evolution Strategies as a Scalable Alternative to Reinforcement Learning", 2017
(arXiv:1703.03864), with antithetic pairs.
"""

from collections.abc import Callable

import numpy as np

# The loss at some weights, float32 (size,).
Loss = Callable[[np.ndarray], float]


def mutate(
    weights: np.ndarray, loss_at: Loss, sigma: float, probability: float, random: np.random.Generator
) -> tuple[np.ndarray, float]:
    """Mutate the weights, and keep the change if it lowers the loss; returns the weights and their loss.

    Args:
        sigma: the standard deviation of a change.
        probability: the probability that each weight changes.
    """
    change = random.standard_normal(weights.size, dtype=np.float32) * np.float32(sigma)
    change[random.random(weights.size, dtype=np.float32) >= probability] = 0
    before, after = loss_at(weights), loss_at(weights + change)
    return (weights + change, after) if after < before else (weights, before)


def estimate_gradient(
    weights: np.ndarray, loss_at: Loss, sigma: float, pairs: int, random: np.random.Generator
) -> tuple[np.ndarray, float]:
    """Estimate the gradient by finite differences along random directions; returns it with the loss.

    Args:
        sigma: the step size in each direction.
        pairs: the number of antithetic pairs of directions.
    """
    gradient = np.zeros_like(weights)
    for _ in range(pairs):
        direction = random.standard_normal(weights.size, dtype=np.float32)
        step = direction * np.float32(sigma)
        slope = (loss_at(weights + step) - loss_at(weights - step)) / (2 * sigma * pairs)
        gradient += direction * np.float32(slope)
    return gradient, loss_at(weights)
