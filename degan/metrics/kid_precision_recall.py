"""KID, and the nearest-neighbour metrics proximity, precision, recall, density and coverage.

| name | question | best |
| --- | --- | --- |
| kid | do both sets have the same moments? | 0 |
| proximity | how many generated samples have a real one in their own neighbourhood? | 1 |
| precision | how many generated samples are in a real one's neighbourhood? | 1 |
| recall | how many real samples are in a generated one's neighbourhood? | 1 |
| density | how many real neighbourhoods is a generated sample in, relative to the expected number? | 1 |
| cover | how many real samples have a generated one in their neighbourhood? | 1 |

A sample's neighbourhood reaches to its k-th nearest neighbour of the same set. Precision and recall are sensitive to
outliers, whose neighbourhoods are large; density and cover are not. One wide real neighbourhood can hold all shapeless
samples, which gives them a precision of 1. They fail proximity, because they are nearer to each other than to any real
sample. Conversely, widely scattered samples can pass proximity, and fail precision.

Sources: Binkowski et al., "Demystifying MMD GANs", ICLR 2018 (arXiv:1801.01401), equation 4; Kynkaanniemi et al.,
"Improved Precision and Recall Metric for Assessing Generative Models", NeurIPS 2019 (arXiv:1904.06991), k = 3; Naeem
et al., "Reliable Fidelity and Diversity Metrics for Generative Models", ICML 2020 (arXiv:2002.09797), k = 5.
Proximity is the complement precision of Khayatkhoei and AbdAlmageed, ICML 2023.
Departures: KID is over all samples at once, not averaged over subsets. Proximity does not count repeated samples.
"""

from collections.abc import Iterator

import numpy as np

from degan.utils.advancing import advance

PRECISION_K, DENSITY_K = 3, 5
# A small set gets a smaller k, because a neighbourhood that spans most of the set nearly always holds a real sample.
MIN_PROXIMITY_K, MAX_PROXIMITY_K, SAMPLES_PER_NEIGHBOUR = 2, 5, 10
# Samples repeat each other within this fraction of the median distance between neighbouring real samples.
REPEAT_RATIO = 0.2
# Rows of a matrix of distances that are in memory at once.
BLOCK_ROWS = 1000
# The rounding error of a squared distance, relative to the squared norms.
ROUNDING_TOLERANCE = 1e-13


def kid(generated: np.ndarray, real: np.ndarray) -> float:
    """Estimate without bias the squared maximum mean discrepancy, with the kernel (x y / d + 1)^3.

    Args:
        generated, real: features, float (n, d) and (m, d), each with 2 rows or more. The same holds for all functions
            here.
    """
    within = [_kernel_sum(one, one, True) / (len(one) * (len(one) - 1)) for one in (generated, real)]
    return sum(within) - 2 * _kernel_sum(generated, real, False) / (len(generated) * len(real))


def proximity(generated: np.ndarray, real: np.ndarray) -> float:
    """Return the fraction of generated samples with a real sample among their k nearest neighbours of both sets.

    A sample that occurs more than k times, exactly or nearly, never counts, even if it equals a real sample.
    """
    k = min(max(len(generated) // SAMPLES_PER_NEIGHBOUR, MIN_PROXIMITY_K), MAX_PROXIMITY_K)
    radii = _squared_radii(generated, k)
    is_repeated = radii <= REPEAT_RATIO**2 * np.median(_squared_radii(real, 1))
    nearest = np.concatenate([distances.min(axis=1) for distances in _squared_distances(generated, real)])
    return float(((nearest <= radii) & ~is_repeated).mean())


def precision(generated: np.ndarray, real: np.ndarray, k: int = PRECISION_K) -> float:
    """Return the fraction of generated samples in a real sample's neighbourhood. Swap the sets to get the recall."""
    radii = _squared_radii(real, k)
    return float(
        np.concatenate([(distances <= radii).any(axis=1) for distances in _squared_distances(generated, real)]).mean()
    )


def density(generated: np.ndarray, real: np.ndarray, k: int = DENSITY_K) -> float:
    """Return the mean number of real neighbourhoods that a generated sample is in, divided by k."""
    radii = _squared_radii(real, k)
    return float(
        np.concatenate([(distances <= radii).sum(axis=1) for distances in _squared_distances(generated, real)]).mean()
        / k
    )


def cover(generated: np.ndarray, real: np.ndarray, k: int = DENSITY_K) -> float:
    """Return the fraction of real samples whose neighbourhood contains a generated sample."""
    nearest = np.concatenate([distances.min(axis=1) for distances in _squared_distances(real, generated)])
    return float((nearest <= _squared_radii(real, k)).mean())


def _squared_radii(samples: np.ndarray, k: int) -> np.ndarray:
    """Return the squared distance of each sample to its k-th nearest neighbour, (n,)."""
    # The nearest neighbour, at index 0, is the sample itself.
    kth = min(k, len(samples) - 1)
    return np.concatenate(
        [np.partition(distances, kth, axis=1)[:, kth] for distances in _squared_distances(samples, samples)]
    )


def _squared_distances(one: np.ndarray, other: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the squared distances to all samples of the other set, in blocks of rows."""
    other64 = other.astype(np.float64)
    squares = (other.astype(np.float64) ** 2).sum(axis=1)
    for start in range(0, len(one), BLOCK_ROWS):
        advance()
        rows = one[start : start + BLOCK_ROWS].astype(np.float64)
        norm_sums = (rows**2).sum(axis=1)[:, None] + squares
        distances = norm_sums - 2 * rows @ other64.T
        # Equal samples have distance 0; rounding would put them outside a neighbourhood of radius 0.
        yield np.where(distances < ROUNDING_TOLERANCE * norm_sums, 0.0, distances)


def _kernel_sum(one: np.ndarray, other: np.ndarray, is_same: bool) -> float:
    """Sum the kernel over all pairs; within one set, without the diagonal."""
    other64 = other.astype(np.float64)
    total = 0.0
    for start in range(0, len(one), BLOCK_ROWS):
        advance()
        total += float(((one[start : start + BLOCK_ROWS].astype(np.float64) @ other64.T / one.shape[1] + 1) ** 3).sum())
    return total - float((((other64**2).sum(axis=1) / one.shape[1] + 1) ** 3).sum()) if is_same else total
