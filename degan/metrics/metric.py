"""A measured value, and the score by which models are ranked."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from degan.storage.runs import metrics as table


@dataclass(frozen=True)
class Metric:
    """One result.

    Attributes:
        name: with the sample count.
        value: NaN where the samples are not finite (a diverged generator); a list by class.
        seconds: the time of the metric, with the pass over the samples that metrics of one network share.
        weights_sha256: of the Inception weights file, where the metric uses it.
        details: more fields of its line in metrics.jsonl, such as the number of cases.
        valid: a generator's distance or utility on the validation part; None without one.
    """

    name: str
    value: float | list[float]
    seconds: float
    weights_sha256: str | None = None
    details: Mapping[str, Any] = field(default_factory=dict)
    valid: float | None = None


def deciding(metrics: Sequence[Metric]) -> Metric | None:
    """The metric by which models are ranked; None without a distance, an accuracy or an error."""
    by_name = {metric.name: metric for metric in metrics}
    return by_name.get(table.deciding(by_name) or "")


def score(metrics: Sequence[Metric]) -> float | None:
    """The score of a checkpoint by `deciding`; the lowest is the best."""
    metric = deciding(metrics)
    if metric is None or isinstance(metric.value, list):
        return None
    return metric.value if table.is_lower_better(metric.name) else 1 - metric.value


def on_validation(metrics: Sequence[Metric]) -> Metric | None:
    """A generator's metric that ranks, with its value on the validation part; None without one."""
    metric = deciding(metrics)
    return None if metric is None or metric.valid is None else replace(metric, value=metric.valid, valid=None)
