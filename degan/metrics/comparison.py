"""Compares two models on the same cases by the primary metric: their values, and the interval of the difference."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from degan.metrics import paired
from degan.metrics.rows import BatchMean, PerCase, Rows, Statistic, WholeSet
from degan.storage.runs import metrics
from degan.storage.runs.verdict import LARGEST, Comparison

ACCURACY = "accuracy"


def ranking(rows: Rows) -> tuple[str, Statistic]:
    """Return the name and statistic of the primary metric, which ranks models."""
    return next(iter(rows.statistics.items()))


def unfit(rows: Rows, side: str, part: str = "test") -> str:
    """Return why the primary metric cannot be compared; "" if it can."""
    name, statistic = ranking(rows)
    word = metrics.kind_of(name).word
    if isinstance(statistic, BatchMean):
        return f"{word} is a mean of batches, because {statistic.why}"
    if not abs(statistic.value) < math.sqrt(LARGEST):
        return f"{word} {side} is {statistic.value:g} on the {part} data, which may have too few events for it"
    return ""


def compared(alone: Rows, other: Rows, tick: Callable[[], None] = lambda: None) -> Comparison | str:
    """Compare the model trained alone with another model; return the reason as a string if that is impossible.

    Args:
        tick: as in `degan.metrics.paired.of_wholes`.
    """
    if reason := unfit(other, "together") or unfit(alone, "alone"):
        return reason
    name, first = ranking(alone)
    if other is alone:
        kind = metrics.kind_of(name)
        counts = alone.cases.counts
        word = "" if name == ACCURACY else kind.word
        return Comparison(counts["cases"], first.value, first.value, 0.0, 0.0, word, kind.better, counts["patients"])
    return _compare_statistics(name, first, ranking(other)[1], alone.cases.patients, tick)


def pooled(sites: Sequence[tuple[Rows, Rows]], tick: Callable[[], None] = lambda: None) -> Comparison | str:
    """Like `compared`, over several sites: the mean of their values, weighted by their numbers of cases.

    A site at which either value is undefined is left out.
    """
    sites = [pair for pair in sites if not any(unfit(rows, "") for rows in pair)]
    if not sites:
        return "the metric is undefined at every site"
    numbered = [np.unique(alone.cases.patients, return_inverse=True)[1] for alone, _ in sites]
    patients = np.concatenate([len(sites) * some + site for site, some in enumerate(numbered)])
    sizes = [len(some) for some in numbered]
    first, second = (_joined([ranking(pair[side])[1] for pair in sites], sizes) for side in (0, 1))
    return _compare_statistics(ranking(sites[0][0])[0], first, second, patients, tick)


def of_accuracies(alone: np.ndarray, together: np.ndarray, patients: np.ndarray) -> Comparison:
    """Compare two classifiers by the cases that each gets right, bool `(seeds, n)`."""
    interval = paired.of_means(alone, together, patients)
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
    name: str, first: Statistic, second: Statistic, patients: np.ndarray, tick: Callable[[], None]
) -> Comparison | str:
    kind = metrics.kind_of(name)
    cases = len(patients)
    if isinstance(first, PerCase) and isinstance(second, PerCase):
        if name == ACCURACY:
            return of_accuracies(first.values[None], second.values[None], patients)
        # Drop a case that is NaN for either model, so that both means cover the same cases.
        is_kept = ~np.isnan(first.values + second.values)
        if not is_kept.any():
            return f"no test case has a value of {kind.word} with both models; check your function"
        first, second, patients = PerCase(first.values[is_kept]), PerCase(second.values[is_kept]), patients[is_kept]
        interval = paired.of_means(first.values[None], second.values[None], patients)
    else:
        interval = paired.of_wholes(_whole(first), _whole(second), patients, tick)

    # A difference of proportions lies between -1 and 1.
    are_shares = all(isinstance(one, PerCase) and np.isin(one.values, (0, 1)).all() for one in (first, second))
    bound = 1.0 if are_shares else LARGEST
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


def _joined(statistics: Sequence[Statistic], sizes: Sequence[int]) -> Statistic:
    """Combine the statistics of several sites into one statistic of their concatenated cases."""
    if len(per_case := [one.values for one in statistics if isinstance(one, PerCase)]) == len(statistics):
        return PerCase(np.concatenate(per_case))
    wholes = [_whole(one) for one in statistics]
    starts = np.cumsum([0, *sizes])

    def on(places: np.ndarray) -> float:
        site = np.searchsorted(starts, places, side="right") - 1
        values = [(wholes[one].on(places[site == one] - starts[one]), (site == one).sum()) for one in np.unique(site)]
        return float(sum(value * count for value, count in values) / len(places))

    value = float(np.average([one.value for one in wholes], weights=sizes))
    return WholeSet(value, on, any(one.is_random for one in wholes))


def _whole(statistic: Statistic) -> WholeSet:
    assert not isinstance(statistic, BatchMean), "`unfit` has refused it"
    if isinstance(statistic, WholeSet):
        return statistic
    return WholeSet(statistic.value, lambda places: PerCase(statistic.values[places]).value)
