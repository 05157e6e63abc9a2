"""Privacy noise for the vectors that a worker sends. No I/O apart from the random source.

| kind           | every neighbour gets | what stays with the worker |
| -------------- | -------------------- | -------------------------- |
| gaussian       | x + z                | x + z |
| muffliato      | x + z, and then several rounds of averages | x + z |
| anticorrelated | x + z_t - z_(t-1)    | x + z_t - z_(t-1) |
| zip            | x + z_r per receiver | x, or x + separate noise |

z ~ N(0, std^2) in each coordinate. The noise vectors of zip sum to zero when weighted by the receivers' averaging
weights. The mean of all workers is therefore preserved, while no neighbour sees x.

Sources: Cyffers, Even, Bellet, Massoulie, "Muffliato", NeurIPS 2022; Biswas et al., "Low-Cost Privacy-Preserving
Decentralized Learning" (Zip-DL), PoPETs 2025. Departure from the latter's released code: there the noise cancels only
if all workers have the same number of neighbours.
"""

import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np

# Returns standard normal float32 values, (size,).
Normal = Callable[[int], np.ndarray]


def normal(seed: Sequence[int] | None = None) -> Normal:
    """Return a source of standard normal noise.

    Args:
        seed: non-negative integers for reproducible noise; None for unpredictable noise, seeded by the operating
            system.
    """
    random = np.random.Generator(np.random.Philox(np.random.SeedSequence(seed)))
    return lambda size: random.standard_normal(size, dtype=np.float32)


def zero_sum_noise(size: int, std: float, weights: Mapping[int, float], draw: Normal) -> dict[int, np.ndarray]:
    """Return float32 (size,) noise for each receiver, such that the weighted sum over the receivers is zero.

    Args:
        std: the standard deviation for the receiver with the largest weight. The others' noise is inversely
            proportional to their weights.
        weights: the weight that each receiver gives this worker's vector; at least two receivers.
    """
    count = len(weights)
    largest = max(weights.values())
    fresh = {receiver: draw(size) for receiver in sorted(weights)}
    mean = sum(fresh.values()) / np.float32(count)
    scale = std * math.sqrt(count / (count - 1)) * largest
    return {receiver: np.float32(scale / weights[receiver]) * (noise - mean) for receiver, noise in fresh.items()}
