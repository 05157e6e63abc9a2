"""The 95% confidence interval of one model's metric, clustered by patient. See also `difference_intervals`.

| metric | interval |
| --- | --- |
| a proportion of cases | Wilson's, with the effective sample size that matches the variance between patients |
| any other mean | the t interval of the patients' sums |
| any other function | the percentile interval over resampled patients, widened to the t interval of their deviation |

Source for proportions: Korn and Graubard, "Confidence Intervals for Proportions with Small Expected Number of Positive
Counts Estimated from Survey Data" (1998), for the effective number of cases.
"""

import math
from typing import NamedTuple

import numpy as np
from scipy.special import ndtri, stdtrit

from degan.metrics.difference_intervals import MIN_PATIENTS, RESAMPLES, resamples, undefined_caveat, undefined_fraction
from degan.metrics.rows import PerCase, Statistic, WholeSet
from degan.storage.runs.values import CONFIDENCE

_UPPER_QUANTILE = (1 + CONFIDENCE) / 2
# With more undefined resamples there are no bounds: the omitted ones could fill both tails.
_MAX_UNDEFINED_FRACTION = 0.05
_SEED = 1031

Bounds = tuple[float, float]


class Uncertainty(NamedTuple):
    """The bounds of a metric, as in `of`; `doubt` says if the metric is undefined in some resamples."""

    bounds: Bounds | None
    doubt: str = ""


def with_doubt(statistic: Statistic, patients: np.ndarray) -> Uncertainty:
    """Return the interval, and the caveat that is shown with it.

    There is no interval for too few patients or events, a mean of batches, or one value in all resamples.
    """
    if isinstance(statistic, PerCase):
        is_kept = ~np.isnan(statistic.values)
        return Uncertainty(mean_interval(statistic.values[is_kept], patients[is_kept]))
    return _bootstrap_interval(statistic, patients) if isinstance(statistic, WholeSet) else Uncertainty(None)


def wilson_interval(share: float, cases: float) -> Bounds:
    """Return Wilson's interval for a proportion of independent cases."""
    z_squared = float(ndtri(_UPPER_QUANTILE)) ** 2
    centre = (share * cases + z_squared / 2) / (cases + z_squared)
    margin = math.sqrt(z_squared * (share * (1 - share) * cases + z_squared / 4)) / (cases + z_squared)
    return max(0.0, centre - margin), min(1.0, centre + margin)


def mean_interval(values: np.ndarray, patients: np.ndarray) -> Bounds | None:
    """Return the interval of the mean of float64 (n,) values; None in the same cases as `of`."""
    _, patient = np.unique(patients, return_inverse=True)
    sums, sizes = np.bincount(patient, values), np.bincount(patient)
    if len(sizes) < MIN_PATIENTS or not np.isfinite(values).all():
        return None
    mean = float(values.mean())
    count = len(sizes)
    variance = float(np.square(sums - sizes * mean).sum()) / len(values) ** 2 * count / (count - 1)
    quantile = float(stdtrit(count - 1, _UPPER_QUANTILE))

    if not np.isin(values, (0, 1)).all():
        margin = quantile * math.sqrt(variance)
        return _clip_bounds(mean - margin, mean + margin, values) if variance else None
    if count == len(values):
        return wilson_interval(mean, count)
    # Without a variance, assume that a patient's cases are perfectly correlated.
    effective = mean * (1 - mean) / variance if variance else len(values) ** 2 / float(np.square(sizes).sum())
    return wilson_interval(mean, min(effective, len(values)) * (float(ndtri(_UPPER_QUANTILE)) / quantile) ** 2)


def _bootstrap_interval(statistic: WholeSet, patients: np.ndarray) -> Uncertainty:
    _, patient = np.unique(patients, return_inverse=True)
    count = int(patient.max()) + 1
    if count < MIN_PATIENTS or not math.isfinite(statistic.value):
        return Uncertainty(None)
    resampled = np.array([statistic.on(indices) for indices in resamples(patient, np.random.default_rng(_SEED))])
    finite = resampled[np.isfinite(resampled)]
    # A comparison on the same cases has other resamples, and both must state one fraction.
    doubt = undefined_caveat(undefined_fraction(statistic, patient)) if len(finite) < RESAMPLES else ""
    if len(finite) < (1 - _MAX_UNDEFINED_FRACTION) * RESAMPLES or finite.min() == finite.max():
        return Uncertainty(None, doubt)
    low, high = np.quantile(finite, [1 - _UPPER_QUANTILE, _UPPER_QUANTILE]).tolist()
    margin = float(stdtrit(count - 1, _UPPER_QUANTILE) * finite.std()) * math.sqrt(count / (count - 1))
    bounds = _clip_bounds(min(low, statistic.value - margin), max(high, statistic.value + margin), finite)
    return Uncertainty(bounds, doubt)


def _clip_bounds(low: float, high: float, observed: np.ndarray) -> Bounds:
    """Clip the bounds to [0, 1] if all observed values lie there, as for Dice or AUROC; a t interval may exceed it."""
    return (max(low, 0.0), min(high, 1.0)) if observed.min() >= 0 and observed.max() <= 1 else (low, high)
