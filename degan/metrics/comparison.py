"""Compares two models on the same cases by the primary metric: their values, and the interval of the difference."""

import math
from collections.abc import Callable, Sequence

import numpy as np

from degan.metrics import difference_intervals
from degan.metrics.rows import BatchMean, PerCase, Rows, Statistic, WholeSet
from degan.storage.runs import metrics
from degan.storage.runs.values import MAX_MAGNITUDE, Comparison

ACCURACY = "accuracy"


def primary_statistic(rows: Rows) -> tuple[str, Statistic]:
    """Return the name and statistic of the primary metric, which ranks models."""
    return next(iter(rows.statistics.items()))


def why_incomparable(rows: Rows, side: str, part: str = "test") -> str:
    """Return why the primary metric cannot be compared; "" if it can."""
    name, statistic = primary_statistic(rows)
    display_name = metrics.kind_of(name).word
    if isinstance(statistic, BatchMean):
        return f"{display_name} is a mean of batches, because {statistic.why}"
    if not abs(statistic.value) < math.sqrt(MAX_MAGNITUDE):
        return f"{display_name} {side} is {statistic.value:g} on the {part} data, which may have too few events for it"
    return ""


def compare(alone: Rows, other: Rows, tick: Callable[[], None] = lambda: None, workers: int = 1) -> Comparison | str:
    """Compare the model trained alone with another model; return the reason as a string if that is impossible.

    Args:
        tick, workers: as in `degan.metrics.difference_intervals.bootstrap_difference_interval`.
    """
    if reason := why_incomparable(other, "together") or why_incomparable(alone, "alone"):
        return reason
    name, first = primary_statistic(alone)
    if other is alone:
        kind = metrics.kind_of(name)
        counts = alone.cases.counts
        display_name = "" if name == ACCURACY else kind.word
        return Comparison(
            counts["cases"], first.value, first.value, 0.0, 0.0, display_name, kind.better, counts["patients"]
        )
    return _compare_statistics(name, first, primary_statistic(other)[1], alone.cases.patients, tick, workers)


def compare_pooled(sites: Sequence[tuple[Rows, Rows]], tick: Callable[[], None] = lambda: None) -> Comparison | str:
    """Like `compare`, over several sites: the mean of their values, weighted by their numbers of cases.

    A site at which either value is undefined is left out.
    """
    sites = [pair for pair in sites if not any(why_incomparable(rows, "") for rows in pair)]
    if not sites:
        return "the metric is undefined at every site"
    numbered = [np.unique(alone.cases.patients, return_inverse=True)[1] for alone, _ in sites]
    patients = np.concatenate([len(sites) * site_patients + site for site, site_patients in enumerate(numbered)])
    sizes = [len(site_patients) for site_patients in numbered]
    first, second = (_concatenate([primary_statistic(pair[side])[1] for pair in sites], sizes) for side in (0, 1))
    return _compare_statistics(primary_statistic(sites[0][0])[0], first, second, patients, tick)


def compare_accuracies(alone: np.ndarray, together: np.ndarray, patients: np.ndarray, workers: int = 1) -> Comparison:
    """Compare two classifiers by the cases that each gets right, bool `(seeds, n)`; `workers` is as in `compare`."""
    interval = difference_intervals.mean_difference_interval(alone, together, patients, workers)
    return Comparison(
        samples=len(patients),
        alone=float(alone.mean()),
        together=float(together.mean()),
        low=max(-1.0, interval.low),
        high=min(1.0, interval.high),
        patients=len(np.unique(patients)),
        doubt=interval.doubt,
    )


def _compare_statistics(
    name: str, first: Statistic, second: Statistic, patients: np.ndarray, tick: Callable[[], None], workers: int = 1
) -> Comparison | str:
    kind = metrics.kind_of(name)
    cases = len(patients)
    if isinstance(first, PerCase) and isinstance(second, PerCase):
        if name == ACCURACY:
            return compare_accuracies(first.values[None], second.values[None], patients, workers)
        # Drop a case that is NaN for either model, so that both means cover the same cases.
        is_kept = ~np.isnan(first.values + second.values)
        if not is_kept.any():
            return f"no test case has a value of {kind.word} with both models; check your function"
        first, second, patients = PerCase(first.values[is_kept]), PerCase(second.values[is_kept]), patients[is_kept]
        interval = difference_intervals.mean_difference_interval(
            first.values[None], second.values[None], patients, workers
        )
    else:
        interval = difference_intervals.bootstrap_difference_interval(
            _as_whole_set(first), _as_whole_set(second), patients, tick, workers
        )

    # A difference of proportions lies between -1 and 1.
    are_proportions = all(isinstance(one, PerCase) and np.isin(one.values, (0, 1)).all() for one in (first, second))
    bound = 1.0 if are_proportions else MAX_MAGNITUDE
    return Comparison(
        samples=len(patients),
        alone=first.value,
        together=second.value,
        low=max(-bound, interval.low),
        high=min(bound, interval.high),
        metric=kind.word,
        better=kind.better,
        patients=len(np.unique(patients)),
        left_out=cases - len(patients),
        doubt=interval.doubt,
    )


def _concatenate(statistics: Sequence[Statistic], sizes: Sequence[int]) -> Statistic:
    """Combine the statistics of several sites into one statistic of their concatenated cases."""
    if len(per_case := [one.values for one in statistics if isinstance(one, PerCase)]) == len(statistics):
        return PerCase(np.concatenate(per_case))
    whole_sets = [_as_whole_set(one) for one in statistics]
    starts = np.cumsum([0, *sizes])

    def on(indices: np.ndarray) -> float:
        site = np.searchsorted(starts, indices, side="right") - 1
        values = [
            (whole_sets[one].on(indices[site == one] - starts[one]), (site == one).sum()) for one in np.unique(site)
        ]
        return float(sum(value * count for value, count in values) / len(indices))

    value = float(np.average([one.value for one in whole_sets], weights=sizes))
    return WholeSet(value, on, any(one.is_random for one in whole_sets))


def _as_whole_set(statistic: Statistic) -> WholeSet:
    assert not isinstance(statistic, BatchMean), "`unfit` has refused it"
    if isinstance(statistic, WholeSet):
        return statistic
    return WholeSet(statistic.value, lambda indices: PerCase(statistic.values[indices]).value)
