"""The weights of a mixture of generators, and their evolution. No I/O.

A mixture draws each sample from one of its generators; the weights are the probabilities. A (1+1) evolution strategy
changes all weights at random, and keeps the change if the score has become lower.

Sources: Schmiedlechner et al., "Lipizzaner" (arXiv:1811.12843), section 3; Toutouh, Hemberg and O'Reilly, "Re-purposing
heterogeneous generative ensembles with evolutionary computation", GECCO 2020 (arXiv:2003.13532), for `greedy`.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np

# Scores mixture weights, float64 (members,) with a sum of 1; lower is better, and infinite or NaN means unusable.
Score = Callable[[np.ndarray], float]
# The weights that `greedy` tries for a new member.
CANDIDATE_WEIGHTS = (0.05, 0.1, 0.2, 0.35, 0.5, 0.7)


def normalise(weights: np.ndarray) -> np.ndarray:
    """Clip negative weights to 0 and normalise to a sum of 1, as float64; uniform if none is positive."""
    clipped = np.maximum(np.asarray(weights, dtype=np.float64), 0.0)
    total = clipped.sum()
    return clipped / total if 0 < total < math.inf else np.full(len(clipped), 1 / len(clipped))


def evolve(
    weights: np.ndarray, score: Score, sigma: float, generations: int, random: np.random.Generator
) -> tuple[np.ndarray, float]:
    """Run a (1+1) evolution strategy; returns the weights and their score, which never gets worse.

    Args:
        weights: float64 (members,) with a sum of 1.
        sigma: the standard deviation of a change of each weight.
    """
    best = score(weights)
    if len(weights) == 1:
        return weights, best
    for _ in range(generations):
        candidate = normalise(weights + random.normal(0.0, sigma, len(weights)))
        new_score = score(candidate)
        if new_score < best or math.isnan(best):
            weights, best = candidate, new_score
    return weights, best


def greedy(score: Score, members: int, size: int) -> np.ndarray:
    """Greedily choose weights for at most `size` members; float64 (members,) with a sum of 1.

    Starts with the best single member. Then mixes in the best (member, weight) pair for as long as the score improves.
    """
    weights = np.zeros(members)
    best = math.inf
    while True:
        is_full = np.count_nonzero(weights) == size
        candidates = [
            (score(candidate), candidate)
            for member in range(members)
            if weights[member] or not is_full
            for share in (CANDIDATE_WEIGHTS if weights.any() else (1.0,))
            for candidate in [(1 - share) * weights + share * np.eye(members)[member]]
        ]
        lowest, candidate = min(candidates, key=lambda one: (math.isnan(one[0]), one[0]))
        if weights.any() and not lowest < best:
            return weights
        weights, best = candidate, lowest


def counts(weights: Sequence[float], total: int) -> list[int]:
    """How many of `total` samples each member draws: its share rounded down, and the rest by largest remainder."""
    shares = normalise(np.asarray(weights)) * total
    # A share may lie a rounding error below its integer value.
    rounded = np.floor(np.round(shares, 9)).astype(int)
    for member in np.argsort(rounded - shares, kind="stable")[: total - rounded.sum()]:
        rounded[member] += 1
    return [int(count) for count in rounded]
