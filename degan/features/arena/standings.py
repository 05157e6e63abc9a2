"""The results of a comparison as costs: lower is better, and a run that fails or misses the target costs infinity."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from degan.features.arena.budget import AXES, Work
from degan.features.arena.cells import MEASURES, ArenaCell, CellResult
from degan.reports import text
from degan.storage.runs.metrics import is_lower_better

# The default target is this fraction short of the median algorithm's final value.
TARGET_MARGIN = 0.1


def sign(metric: str) -> int:
    """The factor that turns a metric's value into a cost: 1 if lower is better, else -1."""
    return 1 if is_lower_better(metric) else -1


def final_cost(result: CellResult, measure: str) -> float:
    """The cost of a run's last value by one of `MEASURES`."""
    if result.failure or not math.isfinite(value := result.points[-1].score(measure, result.metric)):
        return math.inf
    return sign(result.metric) * value


def tuning_cost(result: CellResult, measure: str) -> float:
    """The cost of a trial: on the validation set, or `final_cost` if there is no validation set."""
    if result.failure or measure not in result.points[-1].valid:
        return final_cost(result, measure)
    cost = result.points[-1].valid[measure]
    return math.inf if cost is None else cost


def value_text(metric: str, value: float) -> str:
    return text.metric_value(metric, value) if math.isfinite(value) else text.DASH


class Standing(NamedTuple):
    """The runs of one entry.

    Attributes:
        cell: the cell of the first seed.
        results: one result per seed.
        is_at_edge: whether its best learning rate is the lowest or the highest that was tried.
        shown: the keys of the settings that were tuned or given, within `mode`.
        trials: the number of tuning runs.
        untried: the tunable settings that still had untried values when the trials ran out.
        control_of: the label of the user's algorithm whose settings this baseline has; "" for an entry.
    """

    cell: ArenaCell
    results: list[CellResult]
    is_at_edge: bool = False
    shown: tuple[str, ...] = ()
    trials: int = 0
    untried: tuple[str, ...] = ()
    control_of: str = ""

    @property
    def work(self) -> Work | None:
        """The median of the work that its finished runs have done."""
        finals = [result.points[-1].work for result in self.results if not result.failure]
        return Work(*map(statistics.median, zip(*finals, strict=True))) if finals else None


class Standings:
    """All entries and controls, the best one first.

    Args:
        measure: the key of `MEASURES` to rank by.
        target: the metric value that runs must reach when their work is compared; None for a value that most entries
            reach.

    Attributes:
        measures: the keys of `MEASURES` that the task has.
    """

    def __init__(self, rows: Sequence[Standing], measure: str, target: float | None):
        self.measure, self.metric = measure, rows[0].results[0].metric
        self.sign = sign(self.metric)
        scored = {name for row in rows for result in row.results for point in result.points for name in point.scores}
        self.measures = [name for name in MEASURES if name in scored or name == measure]
        medians = {row.cell.label: statistics.median(self.costs(row, measure)) for row in rows}
        self.rows = sorted(rows, key=lambda row: medians[row.cell.label])
        finals = [medians[row.cell.label] for row in rows if not row.control_of]
        median = statistics.median_high([cost for cost in finals if math.isfinite(cost)] or [0.0])
        self.target = float(f"{self.sign * (median + TARGET_MARGIN * abs(median)):.2g}") if target is None else target

    def costs(self, row: Standing, by: str) -> list[float]:
        """By seed: the last value's cost for one of `MEASURES`; for one of `AXES` the work to reach the target."""
        if by in MEASURES:
            return [final_cost(result, by) for result in row.results]
        return [self.work_to_target(result, by)[1] for result in row.results]

    def work_to_target(self, result: CellResult, axis: str) -> tuple[float, float]:
        """Bound the work to reach the target: from one step after the last point that misses it, to the next point."""
        step, before = 0, 0.0
        for point in result.points:
            work = getattr(point.work, axis)
            if self.sign * point.score(self.measure, self.metric) <= self.sign * self.target:
                return before + (work - before) / (point.step - step), work
            step, before = point.step, work
        return math.inf, math.inf

    def cost_text(self, cost: float, by: str) -> str:
        if by in MEASURES:
            return value_text(self.metric, self.sign * cost) if math.isfinite(cost) else "failed"
        return AXES[by][1](cost) if math.isfinite(cost) else "never"

    def spread(self, costs: Sequence[float], by: str) -> str:
        """The median of the seeds, with their range if they differ."""
        median, best, worst = (self.cost_text(aggregate(costs), by) for aggregate in (statistics.median, min, max))
        if best == worst:
            return median
        return f"{median} ({worst} to {best})" if by in MEASURES and self.sign < 0 else f"{median} ({best} to {worst})"
