"""Combines the runs of a cross-validation (a grid over `data.fold`) into one result. No I/O.

The mean over the folds is weighted by their test cases, so a mean over cases, such as the accuracy, equals that of the
pooled out-of-fold predictions. It has no confidence interval: the folds share training data, so their variance has no
unbiased estimate (Bengio and Grandvalet, 2004). The standard deviation over the folds describes the spread.
"""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import degan.settings
from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.metrics import POOLED_CASES_KEY, Better, kind_of
from degan.storage.runs.records import as_count, as_finite
from degan.storage.runs.values import Comparison

# The suffix of a metric's name in a site's report.
AT_BEST_SUFFIX = " at the best step"


class FoldRun(NamedTuple):
    """One run's final results. `metrics` maps seat and metric name to a metrics.jsonl record, as in a site's report."""

    settings: Experiment
    metrics: Mapping[str, Mapping[str, Mapping[str, Any]]]
    gains: Mapping[str, Comparison] = {}


class CombinedMetric(NamedTuple):
    """One metric of one site.

    Attributes:
        values: by fold; a fold without a finite value is missing.
        deviation: the sample standard deviation over the folds; None for one fold.
        is_complete: whether all folds have a value, and their cases add up to the site's data.
        doubt: of a gain, `Comparison.doubt` of each fold that has one.
        data: a remark if the site's data is not known to be the same in all folds.
    """

    site: str
    metric: str
    better: Better
    values: dict[int, float]
    cases: int
    mean: float
    deviation: float | None
    is_complete: bool
    doubt: str = ""
    data: str = ""


class CrossValidation(NamedTuple):
    """`missing` has the folds without a run; `notes` says why rows are incomplete or left out."""

    folds: int
    missing: list[int]
    rows: list[CombinedMetric]
    notes: list[str]


class _FoldValue(NamedTuple):
    value: float
    cases: int
    better: Better
    pooled: int | None
    doubt: str = ""


def group_runs(runs: Sequence[Experiment]) -> list[list[int]]:
    """Group the indices of runs that differ only in `data.fold`. If a fold was run twice, the later run counts."""
    groups: dict[str, dict[int | None, int]] = {}
    for index, settings in enumerate(runs):
        if settings.data.folds:
            groups.setdefault(provenance.digest_of(_shared_settings(settings)), {})[settings.data.fold] = index
    return [sorted(group.values()) for group in groups.values()]


def combine(runs: Sequence[FoldRun]) -> CrossValidation:
    """Combine one or more folds. Raises UsageError if the runs are not different folds of one experiment."""
    by_fold = _by_fold(runs)
    folds = runs[0].settings.data.folds or 0
    missing = [fold for fold in range(folds) if fold not in by_fold]
    notes = [f"no result for data.fold {', '.join(map(str, missing))} (of {folds} folds)"] if missing else []

    fold_values: dict[tuple[str, str], dict[int, _FoldValue]] = {}
    for fold, run in sorted(by_fold.items()):
        for site, metric, fold_value in _fold_values(run):
            fold_values.setdefault((site, metric), {})[fold] = fold_value

    settings, rows = runs[0].settings, []
    test_only_sites = provenance.seats_of(settings)[settings.workers :]
    for (site, metric), per_fold in fold_values.items():
        cases = sum(one.cases for one in per_fold.values())
        pooled = {one.pooled for one in per_fold.values()} - {None}
        if missing_folds := [fold for fold in sorted(by_fold) if fold not in per_fold]:
            notes.append(f"{site} has no {metric} in fold {', '.join(map(str, missing_folds))}")
        is_complete = len(per_fold) == folds
        if len(pooled) > 1:
            notes.append(f"the data of {site} changed between the folds, so they overlap; repeat them on the same data")
            is_complete = False
        elif is_complete and pooled and pooled != {cases}:
            notes.append(f"the folds of {site} tested {cases:,} cases, but its data has {pooled.pop():,}")
            is_complete = False

        values = {fold: one.value for fold, one in per_fold.items()}
        mean = math.fsum(one.value * one.cases for one in per_fold.values()) / cases
        deviation = statistics.stdev(values.values()) if len(values) > 1 else None
        if site in test_only_sites:
            # A test site tests the model of every fold on the same cases.
            cases = max(one.cases for one in per_fold.values())
        better = next(iter(per_fold.values())).better
        doubt = "; ".join(f"fold {fold}: {one.doubt}" for fold, one in per_fold.items() if one.doubt)
        rows.append(CombinedMetric(site, metric, better, values, cases, mean, deviation, is_complete, doubt))
    return CrossValidation(folds, missing, rows, list(dict.fromkeys(notes)))


def _shared_settings(settings: Experiment) -> dict[str, Any]:
    """What the runs of one cross-validation have in common. The service gives each run a different name."""
    agreed = degan.settings.between_workers(settings)
    compared = {key: value for key, value in agreed.items() if key not in (*provenance.FREE, "name", "data.fold")}
    weights = settings.security.inputs or settings.init_from
    return compared | {"peers": provenance.training_seats(settings), "code or init_from": weights}


def _by_fold(runs: Sequence[FoldRun]) -> dict[int, FoldRun]:
    if not runs:
        raise UsageError("expected the runs of a grid over data.fold, but found none")
    by_fold, first = {}, _shared_settings(runs[0].settings)
    for run in runs:
        name, fold, identity = run.settings.name, run.settings.data.fold, _shared_settings(run.settings)
        if fold is None:
            raise UsageError(f"data.fold: the run {name} has no fold; combine only runs with data.folds")
        if differing := [key for key in first | identity if first.get(key) != identity.get(key)]:
            raise UsageError(f"{differing[0]}: differs between the runs; combine only runs that differ in data.fold")
        if fold in by_fold:
            raise UsageError(f"data.fold: two runs have fold {fold}; leave one out")
        by_fold[fold] = run
    return by_fold


def _fold_values(run: FoldRun) -> Iterator[tuple[str, str, _FoldValue]]:
    for site, lines in run.metrics.items():
        # A report has no separate record for the best step if that is the last step.
        at_best = {
            name + AT_BEST_SUFFIX: line
            for name, line in lines.items()
            if not name.endswith(AT_BEST_SUFFIX) and line.get("best_step", -1) == line.get("step")
        }
        for name, line in (at_best | dict(lines)).items():
            value, cases = as_finite(line.get("value")), as_count(line.get("cases")) or 1
            if value is not None and math.isfinite(value) and cases > 0:
                better = line.get("better")
                better = better if better in ("higher", "lower") else kind_of(name.removesuffix(AT_BEST_SUFFIX)).better
                yield site, name, _FoldValue(value, cases, better, as_count(line.get(POOLED_CASES_KEY)))

    for site, overall in run.gains.items():
        if overall.samples:
            for suffix, value in (("alone", overall.alone), ("gain", overall.difference)):
                yield (
                    site,
                    f"{overall.metric or 'accuracy'} {suffix}",
                    _FoldValue(value, overall.samples, overall.better, None, overall.doubt if suffix == "gain" else ""),
                )
