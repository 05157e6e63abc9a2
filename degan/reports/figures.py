"""Charts of the workers' values over steps and over time: one curve per worker, or a band for many."""

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from markupsafe import Markup

from degan.reports import svg
from degan.reports.blocks import Figure
from degan.reports.labels import Labels
from degan.reports.text import format_step, many, or_dash, short, time_unit
from degan.storage.runs.facts import first_and_last
from degan.storage.runs.folder import Run
from degan.storage.runs.records import SeriesPoint
from degan.utils.grouping import grouped

# The points of each curve, by the curve's index.
type Series = Mapping[int, Sequence[SeriesPoint]]

# With more workers, a chart shows their median and the band from minimum to maximum.
MAX_CURVES = 12
# Curves coincide if they never differ by more than this fraction of the axis.
OVERLAP_TOLERANCE = 0.015
DEFAULT_LABELS = Labels()


def series_of(run: Run, key: str) -> Series:
    return {index: samples for index, worker in run.workers.items() if (samples := worker.series(key))}


def needs_log_scale(values: Sequence[float], floor: float | None) -> bool:
    """Whether the values and the baseline span more than a factor of ten, and so need a logarithmic axis."""
    spread = [*values, floor] if floor else values
    return min(spread) > 0 and max(spread) > 10 * min(spread)


def figure(
    title: str,
    series: Series,
    text: Callable[[float], str] = short,
    *,
    floor: float | None = None,
    may_be_log: bool = False,
    names: Mapping[int, str] | None = None,
    labels: Labels = DEFAULT_LABELS,
    from_zero: bool = False,
    count_of: float | None = None,
    smooth: bool = False,
    note: str = "",
) -> Figure | None:
    """One chart over steps and one over time, or numbers if no curve changes; None without a value other than zero.

    Args:
        series: reduced to a `band` if there are more than `MAX_CURVES`, or if they coincide.
        text: formats a value.
        may_be_log: use a logarithmic axis if the values span more than a factor of ten.
        names: the names of the curves; None to take them from `labels`.
        floor, from_zero, count_of, smooth: see `svg.chart`.
        note: what the values mean.
    """
    values = [value for samples in series.values() for _, _, value in samples if value is not None]
    if not any(values):
        return None
    missing = sum(map(len, series.values())) - len(values)
    remarks = [note, f"{many(missing, 'value')} not finite or missing, left out." if missing else ""]
    is_number = svg.are_constant([(index, "", [(x, y) for x, _, y in points]) for index, points in series.items()])

    spread: list[Spread] = []
    if names is None and (len(series) > MAX_CURVES or curves_coincide(series)):
        if len(series) > MAX_CURVES:
            remarks.append("The median." if is_number else "Line: median; band: lowest to highest.")
        names = {0: f"{len(series)} {labels.worker}s"}
        medians, spread = band(series)
        series = {0: medians}
    curve_names = names or {index: labels.short(index) for index in series}

    log = may_be_log and not is_number and needs_log_scale(values, floor)
    unit, divisor = time_unit(max((at or 0.0 for samples in series.values() for _, at, _ in samples), default=0.0))

    def chart(x_label: str, points: Mapping[int, Sequence[svg.Point]], area: svg.Area) -> Markup:
        return svg.chart(
            [(index, curve_names[index], curve) for index, curve in points.items()],
            x_label=x_label,
            x_text=format_step,
            y_text=text,
            describe=f"{title} over {x_label}",
            areas=[(0, area)] if area else [],
            floor=floor,
            log=log,
            has_whole_x=x_label == labels.step,
            from_zero=from_zero,
            count_of=count_of,
            smooth=smooth,
        )

    by_steps = chart(
        labels.step,
        {index: [(step, y) for step, _, y in samples] for index, samples in series.items()},
        [(each.step, each.low, each.high) for each in spread],
    )
    by_time = chart(
        f"time ({unit})",
        {index: [(at / divisor, y) for _, at, y in samples if at is not None] for index, samples in series.items()},
        [(each.seconds / divisor, each.low, each.high) for each in spread if each.seconds is not None],
    )
    return Figure(
        f"{title}, log scale" if log else title,
        by_steps,
        legend=[
            (index, curve_names[index], or_dash(first_and_last(samples)[1], text)) for index, samples in series.items()
        ],
        by_time=by_time or None,
        floor="" if floor is None else text(floor),
        aside=" ".join(filter(None, remarks)),
        is_number=is_number,
    )


class Spread(NamedTuple):
    """The lowest and the highest value at a step."""

    step: int
    seconds: float | None
    low: float
    high: float


def curves_coincide(series: Series) -> bool:
    """Whether several workers' curves coincide, as those of replicas do."""
    by_step = grouped((step, value) for samples in series.values() for step, _, value in samples if value is not None)
    shared = [values for values in by_step.values() if len(values) == len(series)]
    if len(series) < 2 or len(shared) < max(2, len(by_step) / 2):
        return False
    all_values = [value for values in by_step.values() for value in values]
    return max(max(values) - min(values) for values in shared) <= OVERLAP_TOLERANCE * (
        max(all_values) - min(all_values)
    )


def band(series: Series) -> tuple[list[SeriesPoint], list[Spread]]:
    """Summarise many curves by the median, the minimum and the maximum at each step."""
    by_step = grouped((sample.step, sample) for curve in series.values() for sample in curve)
    medians = []
    spread = []
    for step, samples in sorted(by_step.items()):
        # A step that only a few workers have reached would make the median jump.
        if 2 * len(samples) <= len(series):
            continue
        values = [sample.value for sample in samples if sample.value is not None]
        seconds = [sample.seconds for sample in samples if sample.seconds is not None]
        at_s = statistics.median(seconds) if seconds else None
        medians.append(SeriesPoint(step, at_s, statistics.median(values) if values else None))
        if values:
            spread.append(Spread(step, at_s, min(values), max(values)))
    return medians, spread
