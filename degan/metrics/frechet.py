"""The Frechet distance between two Gaussians fitted to features, in float64 and without a matrix root.

    d^2 = |mean_a - mean_b|^2 + tr(A) + tr(B) - 2 tr((A B)^(1/2))

The last trace is the sum of the singular values of F_a^T F_b for any factors A = F_a F_a^T, B = F_b F_b^T:
A B has the eigenvalues of (F_a^T F_b)(F_a^T F_b)^T. The factors come from symmetric eigenvalue problems,
with eigenvalues at rounding level dropped. Common implementations use `sqrtm(A @ B)`. Unlike that, this sum never
gives complex numbers, needs no offset on the diagonal for singular covariances (fewer samples than
features, or features that are always zero), and does not take the root of a rounding error.

Source: Dowson and Landau, "The Frechet distance between multivariate normal distributions", 1982; as a
measure of generated images, Heusel et al., "GANs Trained by a Two Time-Scale Update Rule Converge to a
Local Nash Equilibrium", 2017, equation 6.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from degan.utils.advancing import advance


@dataclass(frozen=True)
class Gaussian:
    """Mean float64 `(d,)` and covariance float64 `(d, d)`, fitted to `count` samples."""

    mean: np.ndarray
    covariance: np.ndarray
    count: int

    @cached_property
    def factor(self) -> np.ndarray:
        """F `(d, rank)` with F F^T = covariance; rank >= 1."""
        values, vectors = np.linalg.eigh((self.covariance + self.covariance.T) / 2)  # ascending
        kept = values > max(values[-1], 0.0) * len(values) * np.finfo(np.float64).eps
        kept[-1] = True  # an all-zero covariance keeps one zero column
        values, vectors = values[kept], vectors[:, kept]
        variances = np.maximum(values, 0.0)
        factor: np.ndarray = vectors * np.sqrt(variances)
        return factor


def fit(features: np.ndarray) -> Gaussian:
    """Compute the mean and unbiased covariance of features `(n, d)`, any float type, n >= 2.

    Raises:
        ValueError: the features are not two-dimensional, or have fewer than 2 rows.
    """
    if features.ndim != 2 or len(features) < 2:
        raise ValueError(f"a Gaussian needs features (n >= 2, d), got {features.shape}")
    centred = features.astype(np.float64)
    mean = centred.mean(axis=0)
    centred -= mean
    return Gaussian(mean, centred.T @ centred / (len(centred) - 1), len(centred))


def fit_batches(batches: Iterable[np.ndarray]) -> Gaussian:
    """Like `fit`, for features in batches `(batch, d)`, of which one is in memory at a time."""
    count = 0
    # The moments are taken around the first batch's mean, so that little cancels.
    origin = total = products = np.zeros(1)
    for batch in batches:
        advance()
        if not count:
            origin = batch.mean(axis=0, dtype=np.float64)
        shifted = batch - origin
        count, total, products = count + len(batch), total + shifted.sum(axis=0), products + shifted.T @ shifted
    if count < 2:
        raise ValueError(f"a Gaussian needs two or more features, got {count}")
    return Gaussian(origin + total / count, (products - np.outer(total, total) / count) / (count - 1), count)


def distance(a: Gaussian, b: Gaussian) -> float:
    """Return the squared Frechet distance, >= 0, in the features' squared unit; known as FID.

    The result is NaN if a mean or covariance is not finite.

    Raises:
        ValueError: the two have different numbers of features.
    """
    if a.mean.shape != b.mean.shape:
        raise ValueError(f"Gaussians of {a.mean.shape} and {b.mean.shape} features cannot be compared")
    if not all(np.isfinite(part).all() for part in (a.mean, a.covariance, b.mean, b.covariance)):
        return float("nan")
    cross = np.linalg.svd(a.factor.T @ b.factor, compute_uv=False).sum()
    mean_term = np.sum((a.mean - b.mean) ** 2)
    return max(0.0, float(mean_term + np.trace(a.covariance) + np.trace(b.covariance) - 2 * cross))


def mixture_distance_fn(parts: Sequence[Gaussian], reference: Gaussian) -> Callable[[np.ndarray], float]:
    """Return a function from mixture weights to the distance between the mixture of `parts` and the reference.

    The mean and the second moment of a mixture are the weighted sums of its components', so no sample is needed. All
    that does not depend on the weights is computed once. Then the last trace is the sum of the roots of the eigenvalues
    of F^T A F, where F is the reference's factor: less exact than `distance` by a relative error of up to 1e-6, and
    faster.

    The weights are float64 (parts,) with a sum of 1.
    """
    factor = reference.factor
    means = np.stack([part.mean for part in parts])
    traces = np.array([np.trace(part.covariance) for part in parts])
    projected = np.stack([factor.T @ part.covariance @ factor for part in parts])
    ref_trace = np.trace(reference.covariance)

    def find(weights: np.ndarray) -> float:
        mean = weights @ means
        offsets = means - mean
        projected_offsets = offsets @ factor
        eigenvalues = np.linalg.eigvalsh(
            np.tensordot(weights, projected, 1) + (projected_offsets.T * weights) @ projected_offsets
        )
        cross = np.sqrt(np.maximum(eigenvalues, 0.0)).sum()
        total = (
            np.sum((mean - reference.mean) ** 2)
            + weights @ (traces + np.sum(offsets**2, axis=1))
            + ref_trace
            - 2 * cross
        )
        return max(0.0, float(total))

    return find
