"""Gaussian mixtures in the plane, with equally many points per mode. A point's label is its mode."""

import numpy as np

from degan.data.base import PointSource
from degan.data.data_set import DataSet, Part
from degan.settings.schema.data import Data

_EXTENT = 0.8  # the radius of the ring, and the coordinate of the grid's outermost centres
_STD = 0.02


def gaussian_ring(data: Data) -> DataSet:
    """Points around 8 centres on a circle.

    Source: Metz et al., "Unrolled Generative Adversarial Networks", 2017, section 3.1, which has radius 2
    and deviation 0.02; scaled here into [-1, 1], with wider modes so that a classifier sees some spread.
    """
    angles = np.arange(8) * (2 * np.pi / 8)
    centres = _EXTENT * np.stack([np.cos(angles), np.sin(angles)], axis=1)
    return _gaussian_mixture(centres, counts={"train": 8192, "test": 2048}, seeds={"train": 20232, "test": 20233})


def gaussian_grid(data: Data) -> DataSet:
    """Points around the centres of a 5 x 5 grid. Centre 0 is at (-0.8, -0.8), and centre 1 at (-0.8, -0.4).

    Source: the released code of Gulrajani et al., "Improved Training of Wasserstein GANs", 2017, whose centres are 2
    apart with a deviation of 0.05; scaled here into [-1, 1], with wider modes, as in the ring.
    """
    line = np.linspace(-_EXTENT, _EXTENT, 5)
    centres = np.stack(np.meshgrid(line, line, indexing="ij"), axis=-1).reshape(-1, 2)
    return _gaussian_mixture(centres, counts={"train": 8000, "test": 2000}, seeds={"train": 20235, "test": 20236})


def _gaussian_mixture(centres: np.ndarray, counts: dict[Part, int], seeds: dict[Part, int]) -> DataSet:
    """Draw points around the centres `centres`, float `(modes, 2)`, in round-robin order."""

    def read(part: Part) -> PointSource:
        labels = np.arange(counts[part]) % len(centres)
        noise = np.random.default_rng(seeds[part]).standard_normal((counts[part], 2))
        points = np.clip(centres[labels] + _STD * noise, -1, 1)
        return PointSource(points, labels, [str(mode) for mode in range(len(centres))])

    # Two hosts may round a sine differently, so the digest covers the constants instead of the points.
    constants = repr((len(centres), _EXTENT, _STD, counts, seeds)).encode()
    return DataSet(read, parts="drawn apart", values="points in a plane, -1 to 1", content=lambda: [constants])
