"""The difference between two models on the same cases, with a 95% interval clustered by patient.

For a mean over cases it is a t interval of the patients' summed differences. For any other metric the patients are
resampled, the same ones for both models. Its variance is the larger of the bootstrap's and the jackknife's, and it
contains the bootstrap's percentile interval. The degrees of freedom decrease if few patients account for the variance,
as with rare events (Satterthwaite's approximation).

Both intervals add two pseudo-observations of the typical size of a difference, one in favour of each model. These keep
the interval wide if few patients differ, or all differ equally. If both models were trained with several seeds, the
variance between the seeds is added. `benchmarks/verdict/intervals.py` measures how often a difference is claimed.

Where several workers answer one question, one of them would often differ by chance. A difference then counts only if
its interval also excludes zero at the confidence for all of them together (Bonferroni's correction).
"""

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np
from scipy.special import stdtrit

from degan.metrics.rows import WholeSet
from degan.storage.runs.values import CONFIDENCE

# With fewer patients, even a unanimous difference is not significant at the 5% level (two-sided sign test).
MIN_PATIENTS = 6
RESAMPLES = 200
# With more patients than this, the jackknife leaves out groups of patients.
_MAX_GROUPS = 50
# The largest accepted fraction of resamples with an undefined metric. A metric that needs events exceeds it if fewer
# than five patients have one.
MAX_UNDEFINED_FRACTION = 0.01
_SEED = 1021


class Interval(NamedTuple):
    """The bounds of a difference; `doubt` says why the data cannot show one, and the bounds then include zero."""

    low: float
    high: float
    doubt: str = ""


def mean_difference_interval(
    alone: np.ndarray, together: np.ndarray, patients: np.ndarray | None = None, workers: int = 1
) -> Interval:
    """Return the interval of the difference of two means over cases.

    Args:
        alone, together: finite `(seeds, n)`, n > 0; one row per training run.
        patients: integers `(n,)`; None for independent cases.
        workers: how many workers make this comparison on shards of one dataset.
    """
    differences = together.astype(np.float64) - alone
    seeds, count = differences.shape
    _, patient = np.unique(np.arange(count) if patients is None else patients, return_inverse=True)
    sums, sizes = np.bincount(patient, differences.mean(axis=0)), np.bincount(patient)
    observations = len(sizes)
    size = sizes.mean()

    typical = _typical_difference(differences[differences != 0], alone)
    sums, sizes = np.append(sums, [typical * size, -typical * size]), np.append(sizes, [size, size])
    centre = sums.sum() / sizes.sum()
    # A patient with many cases pulls the centre towards itself, which hides some of its residual.
    residuals = (sums - sizes * centre) * (sizes.sum() - size) / (sizes.sum() - sizes)
    effective = observations * size**2 / np.square(sizes[:-2]).mean()
    # (variance, degrees of freedom)
    terms = [(np.square(residuals).sum() / sizes.sum() ** 2, max(1.0, effective - 1))]
    if seeds > 1:
        terms.append((differences.mean(axis=1).var(ddof=1) / seeds, seeds - 1))

    variance = sum(term for term, _ in terms)
    dof = variance**2 / sum(term**2 / degrees for term, degrees in terms)
    margin = _t_margin(variance, dof)
    doubt = _few_patients_caveat(observations) or _chance_caveat(centre, variance, dof, workers)
    return _make_interval(centre - margin, centre + margin, doubt)


def bootstrap_difference_interval(
    alone: WholeSet, together: WholeSet, patients: np.ndarray, tick: Callable[[], None] = lambda: None, workers: int = 1
) -> Interval:
    """Return the interval of the difference in any metric. Both values must be finite.

    Args:
        patients: integers `(n,)`.
        tick: called before each resample; may raise to cancel.
        workers: as in `mean_difference_interval`.
    """
    random = np.random.default_rng(_SEED)
    difference = together.value - alone.value
    _, patient = np.unique(patients, return_inverse=True)
    count = int(patient.max()) + 1
    all_indices = np.arange(len(patient))

    def difference_on(indices: np.ndarray) -> float:
        tick()
        delta = together.on(indices) - alone.on(indices) if len(indices) else math.nan
        return delta if math.isfinite(delta) else math.nan

    resampled = np.array([difference_on(indices) for indices in resamples(patient, random)])
    undefined, resampled = np.isnan(resampled).mean(), resampled[~np.isnan(resampled)]
    variance = (resampled.var() if len(resampled) else 0.0) * count / max(1, count - 1)
    dof = max(1.0, count - 1)

    if not (alone.is_random or together.is_random):
        group = (random.permutation(count) % _MAX_GROUPS)[patient]
        jackknife = np.array([difference_on(all_indices[group != number]) for number in range(group.max() + 1)])
        jackknife = jackknife[~np.isnan(jackknife)]
        squares = np.square(jackknife - jackknife.mean()) if len(jackknife) else jackknife
        if squares.sum() > 0:
            variance = max(variance, squares.sum() * (len(squares) - 1) / len(squares))
            dof = min(dof, 2 * squares.sum() ** 2 / np.square(squares).sum())

    # As in `mean_difference_interval`, with each patient's difference known only by its mean and its variance.
    typical = _typical_difference(np.sqrt([difference**2 + count * variance]), np.array([alone.value]))
    centre = difference * count / (count + 2)
    spread = count**2 * variance + count * (difference - centre) ** 2 + 2 * (typical**2 + centre**2)
    margin = _t_margin(spread / (count + 2) ** 2, dof)
    tails = np.quantile(resampled, [(1 - CONFIDENCE) / 2, (1 + CONFIDENCE) / 2]) if len(resampled) else [0.0, 0.0]

    doubt = "; ".join(filter(None, [_few_patients_caveat(count), undefined_caveat(undefined)]))
    doubt = doubt or _chance_caveat(centre, spread / (count + 2) ** 2, dof, workers)
    return _make_interval(min(centre - margin, tails[0]), max(centre + margin, tails[1]), doubt)


def resamples(patient: np.ndarray, random: np.random.Generator) -> Iterator[np.ndarray]:
    """Yield the indices of the cases in each resample of the patients, who are numbered from 0 in `patient`."""
    count = int(patient.max()) + 1
    for _ in range(RESAMPLES):
        repeats = np.bincount(random.integers(count, size=count), minlength=count)
        yield np.repeat(np.arange(len(patient)), repeats[patient])


def undefined_fraction(statistic: WholeSet, patient: np.ndarray) -> float:
    """The fraction of the resamples of `bootstrap_difference_interval` in which a metric is undefined."""
    values = map(statistic.on, resamples(patient, np.random.default_rng(_SEED)))
    return sum(not math.isfinite(value) for value in values) / RESAMPLES


def undefined_caveat(fraction: float) -> str:
    """The caveat for a metric that is undefined in this fraction of the resamples; "" if it is negligible."""
    if fraction <= MAX_UNDEFINED_FRACTION:
        return ""
    return f"too few events; the metric is undefined in {fraction:.0%} of the resamples"


def _typical_difference(differences: np.ndarray, values: np.ndarray) -> float:
    """Return the RMS of the differences, or of the values if no case differs. It is 1 for right/wrong answers."""
    for sizes in (differences, values[values != 0].astype(np.float64)):
        if sizes.any():
            return math.sqrt(np.square(sizes).mean())
    return 1.0


def _t_margin(variance: float, dof: float, comparisons: int = 1) -> float:
    return float(stdtrit(dof, 1 - (1 - CONFIDENCE) / (2 * comparisons)) * math.sqrt(variance))


def _chance_caveat(centre: float, variance: float, dof: float, workers: int) -> str:
    is_chance = _t_margin(variance, dof) < abs(centre) <= _t_margin(variance, dof, workers)
    return f"within chance for one of {workers:,} workers" if is_chance else ""


def _few_patients_caveat(patients: int) -> str:
    if patients >= MIN_PATIENTS:
        return ""
    return f"too few test patients ({patients}); a difference needs at least {MIN_PATIENTS} to show"


def _make_interval(low: float, high: float, doubt: str) -> Interval:
    return Interval(float(min(low, 0.0) if doubt else low), float(max(high, 0.0) if doubt else high), doubt)
