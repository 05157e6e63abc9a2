"""The four metrics of `run.metrics: [dinov2]` beside their values for real images, in words for a log or a page."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from degan.storage.runs import facts, metrics, symptoms
from degan.storage.runs.records import Records, as_finite

# Samples are far from real images above this multiple of their distance, or below this fraction of their proximity,
# precision or recall. Other real images stay well within both. See `far_multiple` for small sets.
FAR_DISTANCE, FAR_SHARE = 1.5, 0.5
# With fewer samples in a comparison, the sampling bias is most of the real images' distance.
FEW_SAMPLES = 256
# The distances of two sets of n real images differ by less than this / sqrt(n) of theirs: three standard deviations.
CHANCE = 2.0
MISSING = "-"


class Figure(NamedTuple):
    """A value of the samples, and those of real images without and with faint noise; NaN if it is missing.

    Attributes:
        size: the number of images in each compared set.
    """

    value: float
    real: float
    noisy: float
    size: float = metrics.LIKENESS_SAMPLES


class Likeness(NamedTuple):
    """The metrics in the order of `metrics.LIKENESS`. An evaluation may lack the proximity."""

    proximity: Figure | None
    distance: Figure
    precision: Figure
    recall: Figure

    @property
    def text(self) -> str:
        """`DINOv2 proximity 0.04 (real 0.99, with noise 0.61), distance 301.0 (real 34.2, with noise 132.0), ...`."""
        parts = (f"{name} {value} (real {references(*reals)})" for name, value, *reals in self.rows)
        return "DINOv2 " + ", ".join(parts)

    @property
    def sentences(self) -> list[str]:
        """The metrics, and `sentence` and `caveat` if there are any."""
        return [f"{self.text}.", *filter(None, [self.sentence, self.caveat])]

    @property
    def rows(self) -> list[tuple[str, ...]]:
        """Each measured metric's name and its three values as text."""
        return [
            (name, *(_text(value, spec) for value in (one.value, one.real, one.noisy)))
            for name, one, spec in zip(self._fields, self, (".2f", ",.1f", ".2f", ".2f"), strict=True)
            if one is not None
        ]

    @property
    def failures(self) -> list[str]:
        """A clause for each metric by which the samples are far from real images."""
        proximity, distance, precision, recall = self
        reasons = []
        if proximity is not None and proximity.value < FAR_SHARE * proximity.real:
            reasons.append("most are nearer to other samples than to any real image (proximity)")
        if distance.value > far_multiple(distance.size) * distance.real > 0:
            if distance.size < FEW_SAMPLES:
                reasons.append(f"their distance exceeds that of real images by {distance.value - distance.real:,.1f}")
            else:
                reasons.append(f"their distance is {distance.value / distance.real:,.1f} times that of real images")
        if precision.value < FAR_SHARE * precision.real:
            reasons.append("most lie outside the real images' neighbourhoods (precision)")
        if recall.value < FAR_SHARE * recall.real:
            reasons.append("they miss most of the data's variety (recall)")
        return reasons

    @property
    def sentence(self) -> str:
        """In what the samples are far from real images, or why that is unknown; "" if in nothing."""
        if math.isnan(self.distance.real):
            return "There are too few distinct training images to say what real images score."
        if math.isnan(self.distance.value):
            return "The samples cannot be scored, because some are not finite."
        return f"The samples are far from real images: {'; '.join(self.failures)}." if self.failures else ""

    @property
    def caveat(self) -> str:
        """What sets of this size cannot show; "" if they are large enough."""
        if self.distance.size >= FEW_SAMPLES or math.isnan(self.distance.real):
            return ""
        return (
            f"In sets of only {self.distance.size:,.0f}, real images have a large distance too, so a similar one does "
            "not show that the samples look real."
        )

    @property
    def warning(self) -> str:
        """`sentence`, with advice for whoever trains the model."""
        return f"{self.sentence} Try a longer run." if self.failures else self.sentence


def far_multiple(size: float) -> float:
    """The multiple of the real images' distance above which samples are far from them, in sets of this size.

    The real images' distance is sampling bias, which adds to the samples' distance too, and falls about as 1 / size.
    So the allowed excess is the same at all sizes up to the default, unless chance alone can exceed it.
    """
    excess = (FAR_DISTANCE - 1) * size / metrics.LIKENESS_SAMPLES
    return min(FAR_DISTANCE, 1 + max(excess, CHANCE / math.sqrt(size)))


def references(real: str, noisy: str) -> str:
    """The real values of one of `Likeness.rows`. The one with noise may be missing."""
    return real if noisy == MISSING else f"{real}, with noise {noisy}"


def of_values(values: Mapping[str, float | None]) -> Likeness | None:
    """The metrics among an evaluation's values by name; None if they were not measured."""
    names = {metrics.kind_of(name): name for name in metrics.displayed_names(values)}
    if not all(kind in names for kind in (metrics.DISTANCE, metrics.PRECISION, metrics.RECALL)):
        return None
    finite = {name: value for name, value in values.items() if value is not None}
    suffixes = "", metrics.FLOOR, metrics.NOISY_FLOOR
    size = finite.get(metrics.COMPARED) or metrics.parse(names[metrics.DISTANCE]).samples or metrics.LIKENESS_SAMPLES

    def figure(kind: metrics.MetricKind) -> Figure:
        value, real, noisy = (finite.get(names[kind] + suffix, math.nan) for suffix in suffixes)
        return Figure(value, real, noisy, size)

    proximity = figure(metrics.PROXIMITY) if metrics.PROXIMITY in names else None
    return Likeness(proximity, figure(metrics.DISTANCE), figure(metrics.PRECISION), figure(metrics.RECALL))


def summary(lines: Iterable[Mapping[str, Any]]) -> list[str]:
    """The metrics, what they mean and any leak, as sentences, from the metric records of one evaluation."""
    values = {str(line.get("metric")): as_finite(line.get("value")) for line in lines}
    if (figures := of_values(values)) is None:
        return []
    return [*figures.sentences, *(leak.log_sentence for leak in symptoms.leak({0: values.get(metrics.LEAKED)}))]


def of_run(records: Records, only: int | None = None) -> Likeness | None:
    """The newest metrics of the worker `only`, or of the one with the greatest distance, beside its own real values."""
    found = []
    for worker, (step, _, distance) in facts.newest_evaluations(records, metrics.DISTANCE).items():
        values = {name: at[worker][step] for name, at in records.measures.items() if step in at.get(worker, {})}
        if only in (None, worker) and (figures := of_values(values)):
            found.append((math.inf if distance is None else distance, figures))
    return max(found, key=lambda pair: pair[0])[1] if found else None


def age_note(records: Records) -> str:
    """A sentence if the training has continued after the newest metrics; otherwise ""."""
    reached = facts.steps(records) or 0
    step = max((step for step, *_ in facts.newest_evaluations(records, metrics.DISTANCE).values()), default=reached)
    unit = "round" if facts.has_rounds(records) else "step"
    return f"These metrics are from {unit} {step:,}; {unit} {reached:,} is not evaluated." if step < reached else ""


def _text(value: float, spec: str) -> str:
    return format(value, spec) if math.isfinite(value) else MISSING
