"""Linear discriminant analysis from sufficient statistics, which can be summed over sites.

The statistics ("sums") of a set of samples are one float64 vector: the count of each class, the sum of each class's
features, and the upper triangle of the second moment of all features. The classes share one covariance, which is shrunk
towards a multiple of the identity.

Invariant: the head computed from the sum of the sites' vectors is scikit-learn's
`LinearDiscriminantAnalysis(solver="lsqr", shrinkage=s)` of the pooled features, up to a term that all logits of a
sample have in common.

Source: Friedman, "Regularized Discriminant Analysis" (JASA 1989), for the shrinkage.
"""

from collections.abc import Iterable

import numpy as np

# How far the logit of a class without samples is below the mean of the others.
ABSENT_CLASS_MARGIN = 100.0
# A within-class variance below this fraction of the features' mean square is rounding error.
MIN_RELATIVE_VARIANCE = 1e-12


def sums_of(batches: Iterable[tuple[np.ndarray, np.ndarray]], classes: int, features: int) -> np.ndarray:
    """Compute the statistics vector from batches of features (n, features) and labels (n,)."""
    counts, totals, moment = np.zeros(classes), np.zeros((classes, features)), np.zeros((features, features))
    for rows, labels in batches:
        # In float32 the covariance would vanish against the square of the mean.
        rows = rows.astype(np.float64)
        counts += np.bincount(labels, minlength=classes)
        np.add.at(totals, labels, rows)
        moment += rows.T @ rows
    return np.concatenate([counts, totals.ravel(), moment[np.triu_indices(features)]])


def solve_head(sums: np.ndarray, classes: int, features: int, shrinkage: float) -> tuple[np.ndarray, np.ndarray]:
    """Return float64 weight (classes, features) and bias (classes,). A class without samples is never predicted."""
    counts, totals, triangle = np.split(sums, [classes, classes * (1 + features)])
    is_present = counts > 0
    counts, totals = counts[is_present], totals.reshape(classes, features)[is_present]
    moment = np.zeros((features, features))
    moment[np.triu_indices(features)] = triangle
    moment += np.triu(moment, 1).T

    priors, means = counts / counts.sum(), totals / counts[:, None]
    centre = priors @ means
    covariance = (moment - means.T @ totals) / counts.sum()
    variance, square = np.trace(covariance) / features, np.trace(moment) / counts.sum() / features
    if variance > MIN_RELATIVE_VARIANCE * square:
        covariance = (1 - shrinkage) * covariance + shrinkage * variance * np.eye(features)
    else:
        # With one sample per class, fall back to the nearest class mean.
        covariance = (priors @ np.square(means - centre).mean(axis=1) or 1.0) * np.eye(features)

    # Centred, so that the logits have no large common offset for float32 to round.
    present_weight = np.linalg.solve(covariance, (means - centre).T).T
    present_bias = np.log(priors) - (present_weight * (means + centre)).sum(axis=1) / 2
    # The weights' mean is zero, so the largest logit of any sample is at least the biases' mean.
    weight = np.zeros((classes, features))
    bias = np.full(classes, priors @ present_bias - ABSENT_CLASS_MARGIN)
    weight[is_present], bias[is_present] = present_weight, present_bias
    return weight, bias
