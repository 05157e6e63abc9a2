"""A measured value, and the score by which models are ranked."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from degan.storage.runs import metrics as table


@dataclass(frozen=True)
class Metric:
    """The value of one metric.

    Attributes:
        name: the metric's name, including the sample count.
        value: NaN if the samples are not finite (a diverged generator); a list for a per-class metric.
        seconds: the computation time, including the feature pass that the metrics of one network share.
        weights_sha256: the hash of the Inception weights file, if the metric uses it.
        details: more fields of its record in metrics.jsonl, such as the number of cases.
        valid: a generator's distance or utility on the validation set, if any.
    """

    name: str
    value: float | list[float]
    seconds: float
    weights_sha256: str | None = None
    details: Mapping[str, Any] = field(default_factory=dict)
    valid: float | None = None


def primary_metric(metrics: Sequence[Metric]) -> Metric | None:
    """Return the primary metric, which ranks models; None if there is no distance, accuracy or error."""
    by_name = {metric.name: metric for metric in metrics}
    return by_name.get(table.primary_metric(by_name) or "")


def score(metrics: Sequence[Metric]) -> float | None:
    """Return a checkpoint's score by the primary metric; lower is better."""
    metric = primary_metric(metrics)
    if metric is None or isinstance(metric.value, list):
        return None
    return metric.value if table.is_lower_better(metric.name) else 1 - metric.value


def validation_metric(metrics: Sequence[Metric]) -> Metric | None:
    """Return a generator's primary metric with its validation value; None if there is no such value."""
    metric = primary_metric(metrics)
    return None if metric is None or metric.valid is None else replace(metric, value=metric.valid, valid=None)
