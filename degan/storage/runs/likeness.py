"""The three figures of `run.metrics: [dinov2]` beside their values for real images, in words for a log or a page."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from degan.storage.runs import facts, metrics, symptoms
from degan.storage.runs.records import Records, as_finite

# Samples are far from real images above this multiple of their distance, or below this fraction of their precision or
# recall. Other real images stay well within both.
FAR_DISTANCE, FAR_SHARE = 1.5, 0.5


class Figure(NamedTuple):
    """A value of the samples, and that of real images; NaN if it is missing."""

    value: float
    real: float


class Likeness(NamedTuple):
    """The figures of one evaluation."""

    distance: Figure
    precision: Figure
    recall: Figure

    @property
    def text(self) -> str:
        """`DINOv2 distance 301 (real 34.2), precision 0.21 (real 0.88), recall 0.05 (real 0.90)`."""
        return "DINOv2 " + ", ".join(f"{name} {value} (real {real})" for name, value, real in self.rows)

    @property
    def sentences(self) -> list[str]:
        """The figures, and `sentence` if there is one."""
        return [f"{self.text}.", *filter(None, [self.sentence])]

    @property
    def rows(self) -> list[tuple[str, str, str]]:
        """Each figure's name, value and real value as text."""
        return [
            (name, _text(one.value, spec), _text(one.real, spec))
            for name, one, spec in zip(self._fields, self, (",.1f", ".2f", ".2f"), strict=True)
        ]

    @property
    def sentence(self) -> str:
        """In what the samples are far from real images; "" if in nothing."""
        distance, precision, recall = self
        if math.isnan(distance.real):
            return "There are too few distinct training images to say what real images score."
        reasons = []
        if distance.value > FAR_DISTANCE * distance.real > 0:
            reasons.append(f"their distance is {distance.value / distance.real:,.1f} times that of real images")
        if precision.value < FAR_SHARE * precision.real:
            reasons.append("few of them look real (precision)")
        if recall.value < FAR_SHARE * recall.real:
            reasons.append("they miss most of the data's variety (recall)")
        return f"The samples are far from real images: {'; '.join(reasons)}." if reasons else ""

    @property
    def warning(self) -> str:
        """`sentence`, with advice for whoever trains the model."""
        is_far = self.sentence and not math.isnan(self.distance.real)
        return f"{self.sentence} Try a longer run, with a higher run.steps." if is_far else self.sentence


def of_values(values: Mapping[str, float | None]) -> Likeness | None:
    """The figures among an evaluation's values by name; None if they were not measured."""
    names = {metrics.kind_of(name): name for name in metrics.displayed_names(values)}
    if not all(kind in names for kind in metrics.LIKENESS):
        return None
    finite = {name: value for name, value in values.items() if value is not None}
    wanted = (names[kind] for kind in metrics.LIKENESS)
    return Likeness(
        *(Figure(finite.get(name, math.nan), finite.get(name + metrics.FLOOR, math.nan)) for name in wanted)
    )


def summary(lines: Iterable[Mapping[str, Any]]) -> list[str]:
    """The figures, what they mean and any leak, as sentences, from the metric records of one evaluation."""
    values = {str(line.get("metric")): as_finite(line.get("value")) for line in lines}
    if (figures := of_values(values)) is None:
        return []
    return [*figures.sentences, *(leak.log_sentence for leak in symptoms.leak({0: values.get(metrics.LEAKED)}))]


def of_run(records: Records, only: int | None = None) -> Likeness | None:
    """The newest figures of the worker `only`, or of the one with the greatest distance, beside its own real values."""
    found = []
    for worker, (step, _, distance) in facts.newest_evaluations(records, metrics.DISTANCE).items():
        values = {name: at[worker][step] for name, at in records.measures.items() if step in at.get(worker, {})}
        if only in (None, worker) and (figures := of_values(values)):
            found.append((math.inf if distance is None else distance, figures))
    return max(found)[1] if found else None


def _text(value: float, spec: str) -> str:
    return format(value, spec) if math.isfinite(value) else "-"
