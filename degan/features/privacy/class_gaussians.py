"""Estimates a Gaussian for each class from noised sums of cosine coefficients. All of this is post-processing.

Noise drowns all but the few largest eigenvalues of a full second moment. So the rest of the covariance is fitted to
three small statistics that have little noise: the energy in each frequency band, the energy in each ring around the
image centre, and the correlation between the colours.

Means and moments are split into the part that all flips and rotations preserve, the further part that mirroring
preserves, and the rest. The symmetric parts have few dimensions and so little noise. Each part is denoised on its own,
so symmetric data gains even without `model.symmetry`, which drops the other parts outright.
"""

import math

import numpy as np

from degan.features.privacy.recipe import NoisedSum
from degan.models.private_generator import CUTOFFS, SIDE, Basis

# Each symmetry includes the next one.
SYMMETRIES = ("dihedral", "mirror", "none")
# The radii between the rings, in pixels.
RING_RADII = (4, 7, 10, 13)
# The smallest fraction of a band's energy that is independent noise.
MIN_INDEPENDENT = 0.2
# The smallest eigenvalue of the colour correlation.
MIN_COLOUR_EIGENVALUE = 0.05


class ClassGaussians:
    """The statistics of one image that a site sums, and the estimates from their noised sums.

    Attributes:
        band_sizes, ring_sizes: the number of dimensions in each frequency band and in each ring.
    """

    def __init__(self, channels: int, symmetry: str):
        self._levels = [Basis(channels, level) for level in SYMMETRIES[: SYMMETRIES.index(symmetry) + 1]]
        basis = self._levels[-1]
        _, self._bands, self.band_sizes = np.unique(basis.bands, return_inverse=True, return_counts=True)
        self._in_band = np.identity(len(self.band_sizes))[self._bands]
        # (channels, frequencies): the coefficients of the frequencies that all colours have.
        self._by_colour = np.flatnonzero(basis.bands % SIDE < min(CUTOFFS[channels])).reshape(channels, -1)

        waves = basis.decoder / np.linalg.norm(basis.decoder, axis=1, keepdims=True)
        radii = np.hypot(*(np.indices((SIDE, SIDE)) - (SIDE - 1) / 2))
        rings = np.tile(np.searchsorted(RING_RADII, radii).ravel(), channels)
        # (rings, size, size): the quadratic forms of the energies, which add up to the identity.
        self._rings = np.stack([waves * (rings == ring) @ waves.T for ring in range(len(RING_RADII) + 1)])
        self.ring_sizes = np.trace(self._rings, axis1=1, axis2=2)

    # --- statistics of single images, for codes (images, size) --------------------------------

    def band_amplitudes(self, codes: np.ndarray) -> np.ndarray:
        """(images, bands), with the norm of each code."""
        return np.asarray(np.sqrt(codes**2 @ self._in_band))

    def ring_amplitudes(self, codes: np.ndarray) -> np.ndarray:
        """(images, rings), with the norm of each code."""
        energies = [np.abs((codes @ ring * codes).sum(axis=1)) for ring in self._rings]
        return np.asarray(np.sqrt(np.stack(energies, axis=1)))

    def colour_moments(self, codes: np.ndarray) -> np.ndarray:
        """(images, channels * channels), with at most the squared norm of each code."""
        colours = codes[:, self._by_colour]
        return np.asarray((colours @ colours.swapaxes(1, 2)).reshape(len(codes), len(self._by_colour) ** 2))

    # --- estimates ----------------------------------------------------------------------------

    def means(self, noised: np.ndarray, deviations: np.ndarray) -> np.ndarray:
        """Denoise the class means (classes, size), whose noise has these standard deviations (classes, 1)."""
        precisions = deviations**-2.0
        common = (precisions * noised).sum(axis=0, keepdims=True) / precisions.sum()
        common = self._wiener_filter(common, np.array([[1 / precisions.sum()]]))
        return np.asarray(common + self._wiener_filter(noised - common, deviations**2))

    def _wiener_filter(self, codes: np.ndarray, variances: np.ndarray) -> np.ndarray:
        """A Wiener filter for codes (n, size) with noise variances (n, 1), by frequency band and symmetric part."""
        identity = np.identity(codes.shape[1])
        shrunk = np.zeros_like(codes)
        for projection in np.diff([level.mean(identity) for level in self._levels], axis=0, prepend=0):
            part = codes @ projection
            dimensions = np.maximum(np.diag(projection) @ self._in_band, 1)
            power = (part**2 / variances).sum(axis=0) @ self._in_band / dimensions
            signal = np.maximum(power - len(codes), 0)[self._bands] / (1 / variances).sum()
            shrunk += part * signal / (signal + variances)
        return shrunk

    def roots(
        self, moments: NoisedSum, counts: np.ndarray, bands: np.ndarray, rings: np.ndarray, colours: np.ndarray
    ) -> np.ndarray:
        """The square roots of the class covariances, (classes, size, size).

        Args:
            counts: (classes, 1).
            bands, rings: from `estimate_energies`, in the units of `moments`.
            colours: the sum of `colour_moments`, (channels, channels).
        """
        pooled = moments.values.sum(axis=0) / counts.sum()
        # The pooled moment has less noise than a class's moment, so it is denoised separately.
        common = self._denoise(pooled, moments.deviation * math.sqrt(len(counts)) / counts.sum())

        roots = []
        for moment, count, band_energies, ring_energies in zip(moments.values, counts[:, 0], bands, rings, strict=True):
            main = common + self._denoise(moment / count - pooled, moments.deviation / count)
            root = self._with_colours(self._with_bands(_matrix_power(main, 1, least=0), band_energies), colours)
            # The rings overlap in this basis, so one scaling does not fit them exactly.
            for _ in range(2):
                scales = np.sqrt(ring_energies / np.tensordot(self._rings, root @ root.T))
                root = np.tensordot(scales, self._rings, 1) @ root
            roots.append(root)
        return np.stack(roots)

    def _denoise(self, moment: np.ndarray, deviation: float) -> np.ndarray:
        """A second moment without the eigenvalues that noise of this standard deviation per entry would explain."""
        parts = np.diff([level.moment(moment) for level in self._levels], axis=0, prepend=0)
        noise_shares = np.diff([1 / len(level.moves) for level in self._levels], prepend=0)
        denoised = np.zeros_like(moment)
        for part, share in zip(parts, noise_shares, strict=True):
            # The largest eigenvalue of the noise, by the semicircle law.
            edge = deviation * math.sqrt(2 * len(moment) * share)
            values, vectors = np.linalg.eigh(part)
            denoised += vectors * (np.sign(values) * np.sqrt(np.maximum(values**2 - edge**2, 0))) @ vectors.T
        return denoised

    def _with_bands(self, covariance: np.ndarray, energies: np.ndarray) -> np.ndarray:
        """A square root of the covariance, after independent noise has filled each band up to its energy."""
        explained = np.diag(covariance) @ self._in_band
        independent = np.maximum(energies - explained, MIN_INDEPENDENT * energies)
        root = np.linalg.cholesky(covariance + np.diag((independent / self.band_sizes)[self._bands]))
        return np.asarray(np.sqrt(energies / (explained + independent))[self._bands, None] * root)

    def _with_colours(self, root: np.ndarray, moment: np.ndarray) -> np.ndarray:
        """A square root whose colours are mixed so that their mean correlation is that of the noised `moment`."""
        # Noise may leave a variance at or below zero; that colour is then taken as uncorrelated.
        variances = np.diag(moment)
        scales = np.sqrt(np.where(variances > 0, variances, np.inf))
        target = np.clip((moment + moment.T) / 2 / np.outer(scales, scales), -1, 1)
        np.fill_diagonal(target, 1)

        deviations = np.linalg.norm(root[self._by_colour], axis=2, keepdims=True)
        rows = root[self._by_colour] / deviations
        current = np.einsum("afi,bfi->ab", rows, rows) / rows.shape[1]
        mixing = _matrix_power(target, 0.5, MIN_COLOUR_EIGENVALUE) @ _matrix_power(current, -0.5, MIN_COLOUR_EIGENVALUE)
        mixed = root.copy()
        mixed[self._by_colour] = np.tensordot(mixing, rows, 1) * deviations
        return mixed


def estimate_energies(amplitudes: NoisedSum, counts: np.ndarray, dimensions: np.ndarray) -> np.ndarray:
    """The variance in each band or ring, (classes, parts), from each class's sum of amplitudes; always above 0."""
    means = amplitudes.values / counts
    noise = (amplitudes.deviation / counts) ** 2
    common = amplitudes.values.sum(axis=0) / counts.sum()
    signal = np.maximum(((means - common) ** 2 - noise).mean(axis=0), 0)
    means = common + (means - common) * signal / (signal + noise)
    # A variance that is too small misleads a classifier more than one that is too large.
    means = np.maximum(means, amplitudes.deviation * math.sqrt(len(counts)) / counts.sum())
    # The mean square of a Gaussian vector's norm exceeds its squared mean by about this factor.
    return np.asarray(means**2 * (1 + 0.5 / dimensions))


def _matrix_power(symmetric: np.ndarray, exponent: float, least: float) -> np.ndarray:
    """A power of a symmetric matrix whose eigenvalues are first raised to `least`."""
    values, vectors = np.linalg.eigh(symmetric)
    return np.asarray(vectors * np.maximum(values, least) ** exponent @ vectors.T)
