"""The only way in which a private recipe releases anything: clip, sum, add Gaussian noise, charge the ledger.

Each image's contribution is clipped to norm 1, and weighted by 1 / the number of its patient's images. So adding or
removing a patient moves a sum by at most 1, and noise of deviation 1 / (mu sqrt(share)) spends that fraction of mu^2.

Invariants: the noise comes from the operating system, no value is returned before its charge is on the disk,
and the size of a result does not depend on the data. Side channels of floating-point numbers are not covered.

Sources: Dwork and Roth, "The Algorithmic Foundations of Differential Privacy" (2014); Dong, Roth and Su (2022).
"""

import math
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from scipy.special import ndtri


class Term(NamedTuple):
    """What each image of a site contributes to one sum: a row, or the outer product of two.

    Attributes:
        share: the fraction of the run's mu^2 that this sum spends.
        rows: (images, values).
        columns: (images, more values), for outer products.
        labels: int (images,); if set, there is one sum for each of the `classes`, even for classes that the site lacks.
    """

    share: float
    rows: np.ndarray
    columns: np.ndarray | None = None
    labels: np.ndarray | None = None
    classes: int = 1


def patient_weights(patients: np.ndarray) -> np.ndarray:
    """For each image, 1 / the number of its patient's images."""
    _, patient, images = np.unique(patients, return_inverse=True, return_counts=True)
    return np.asarray(1.0 / images[patient])


def clipped_sum(term: Term, weights: np.ndarray) -> np.ndarray:
    """Clip, weight and sum; float64 (classes, values, more values or 1). Non-finite contributions count as zeros."""
    rows = np.array(term.rows, np.float64)
    columns = np.ones((len(rows), 1)) if term.columns is None else np.array(term.columns, np.float64)
    with np.errstate(all="ignore"):
        norms = np.sqrt(np.einsum("ij,ij->i", rows, rows)) * np.sqrt(np.einsum("ij,ij->i", columns, columns))
    is_invalid = ~np.isfinite(norms)
    rows[is_invalid], columns[is_invalid], norms[is_invalid] = 0, 0, 0
    rows *= (weights / np.maximum(1, norms))[:, None]

    if term.labels is None:
        return np.asarray(rows.T @ columns)[None]
    members = (term.labels == label for label in range(term.classes))
    return np.stack([rows[chosen].T @ columns[chosen] for chosen in members])


def secret_normal(size: int) -> np.ndarray:
    """Standard normal values from the operating system; never from the run's seed, which all sites know."""
    bits = np.frombuffer(os.urandom(8 * size), np.uint64) >> np.uint64(12)
    return np.asarray(ndtri((bits + 0.5) / 2.0**52))


def noise_std(mu: float, share: float, noise_sites: int) -> float:
    """The standard deviation of one site's noise, if `noise_sites` sites together add the full noise."""
    return 1 / (mu * math.sqrt(share * noise_sites))


class NoisySum(NamedTuple):
    """The releases of one site.

    Attributes:
        weights: from `patient_weights`, (images,).
        mu: the Gaussian privacy parameter of the whole run.
        noise_sites: as in `noise_std`; above 1 only in a secure sum.
        charge: called with the mu^2 of a release, the total mu^2 of this and all later releases, and its values.
    """

    weights: np.ndarray
    mu: float
    noise_sites: int
    charge: Callable[[float, float, np.ndarray], None]

    def release(self, terms: Sequence[Term], later_share: float = 0.0) -> np.ndarray:
        """Charge the ledger; returns the concatenated noised sums, float64. Raises UsageError: the ledger refuses."""
        sums = [clipped_sum(term, self.weights).ravel() for term in terms]
        for term, values in zip(terms, sums, strict=True):
            values += noise_std(self.mu, term.share, self.noise_sites) * secret_normal(values.size)

        noised, share = np.concatenate(sums), sum(term.share for term in terms)
        self.charge(share * self.mu**2, (share + later_share) * self.mu**2, noised)
        return noised
