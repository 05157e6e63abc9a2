"""The workers' logs in memory: a `WorkerRecord` for each stats.jsonl, and `Records` for the whole run.

A `Line` is one parsed log record. Lines are added one by one in file order, so the same classes serve a folder that is
read at once and a folder that is followed while it grows. These rules always hold:

* A value that is not a finite number is None.
* A worker that restarted from a checkpoint wrote some steps twice: the newest line of a step is kept. A counter that
  was reset continues from its earlier value.
* A long log is thinned while it grows (`degan.storage.runs.thinning`). Last values, sums and counter increases cover
  all lines.
* For a metric, the last line of each step is kept. Metrics are never thinned.
"""

import bisect
import itertools
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

from degan.migrations.statistics_keys import with_current_keys
from degan.storage.runs import metrics, thinning
from degan.storage.runs.lines import Line

TRAFFIC_COUNTERS = (
    "sent_bytes",
    "received_bytes",
    "predicted_sent_bytes",
    "predicted_received_bytes",
    "full_exchange_bytes",
)
COUNTERS = ("time_s", "images", *TRAFFIC_COUNTERS, "late", "swaps", "swaps_missed", "alone_steps")
# With `run.minutes` or `run.epochs`, the key of the estimated last step, in a line and in a checkpoint's values.
PLANNED_STEPS = "planned_steps"
# Fault counters; each line at which one has increased is an event.
FAULT_COUNTERS = ("dropped", "offences", "alone_steps")
# Per-line values that are summed, as is each value of the maps in `SUMMED_MAPS`.
SUMMED_KEYS = ("step_s", "wait_s", "data_s", "local_steps")
SUMMED_MAPS = ("behind", "spent_s")


class SeriesPoint(NamedTuple):
    """A value at a step; `seconds` is the worker's training time there. None means unknown or not finite."""

    step: int
    seconds: float | None
    value: float | None


class CounterIncrease(NamedTuple):
    """A counter has increased `by` this amount between the consecutive lines of steps `since` and `step`."""

    since: int
    step: int
    seconds: float | None
    by: int


class Sum(NamedTuple):
    total: float = 0.0
    lines: int = 0


@dataclass
class WorkerRecord:
    """One worker's lines of stats.jsonl.

    Attributes:
        lines: the log records by ascending step; thinned if there are many.
        dropped: the number of dropped messages by reason, over the whole run.
        restarts: (from step, to step).
        incarnation: the index in `lines` at which the worker's current incarnation begins.
        ends: the last logged step of each earlier process, as far as the reset of its traffic shows it.
        growths: the increases of each counter in `FAULT_COUNTERS`.
        foreseen: all restarts of the file, if known in advance; lines that they discard are not thinned.
        is_exact: false after a restart has discarded thinned lines; the file must be read again, with `foreseen`.
    """

    number: int
    lines: list[Line] = field(default_factory=list)
    dropped: dict[str, float] = field(default_factory=dict)
    restarts: list[tuple[int, int]] = field(default_factory=list)
    incarnation: int = 0
    ends: set[int] = field(default_factory=set)
    growths: dict[str, list[CounterIncrease]] = field(default_factory=lambda: {key: [] for key in FAULT_COUNTERS})
    foreseen: list[tuple[int, int]] = field(default_factory=list, compare=False)
    is_exact: bool = True
    # For each counter: its newest value, and its value before it was reset.
    _counts: dict[str, float] = field(default_factory=dict)
    _base: dict[str, float] = field(default_factory=dict)
    _dropped_base: dict[str, float] = field(default_factory=dict)
    # Thinning state: the sums of the removed lines, their newest step, and the length that triggers the next thinning.
    _left_out: dict[str, Sum] = field(default_factory=dict)
    _thinned_to: int = -1
    _most_lines: int = thinning.MAX_LINES

    def add(self, raw: Line) -> bool:
        """Add a line of stats.jsonl; False if the line has no step."""
        step = as_count(raw.get("step"))
        if step is None:
            return False
        line = {"time_s": None, **with_current_keys(raw), "step": step}
        self._rewind_to(step)
        self._update_counters(line)
        self.lines.append(line)
        if len(self.lines) > self._most_lines:
            self._thin()
        return True

    @property
    def line(self) -> Line:
        """The newest line; empty before the first."""
        return self.lines[-1] if self.lines else {}

    @property
    def step(self) -> int | None:
        """The step of the newest line."""
        return self.lines[-1]["step"] if self.lines else None

    @property
    def has_restarted(self) -> bool:
        """Whether the worker went back to an earlier step, or a counter was reset."""
        return bool(self.restarts or self._base)

    def series(self, key: str) -> list[SeriesPoint]:
        """One point for each line that has `key`.

        A line without the key does not make a gap: a worker that did not train in a round logs no loss for it.
        """
        return [SeriesPoint(line["step"], line["time_s"], as_finite(line[key])) for line in self.lines if key in line]

    def newest(self, key: str) -> float | None:
        """The value of `key` in the newest line; None if this is not a finite number."""
        return as_finite(self.line.get(key))

    def last(self, key: str) -> float | None:
        """The newest finite value of `key`, of any line."""
        nearest = self._nearest(key, range(len(self.lines) - 1, -1, -1))
        return None if nearest is None else nearest[1]

    def sums(self, recent: int | None = None) -> dict[str, Sum]:
        """The sums over the `recent` lines, or all, including those removed by thinning: `wait_s`, `behind.3`."""
        return _add_sums(self.lines[-recent:], {}) if recent else _add_sums(self.lines, self._left_out)

    def seconds_at(self, step: float) -> float | None:
        """The time at which the worker reached `step`; linear interpolation between its lines."""
        before, after = self._neighbours("time_s", step)
        if after is not None:
            return _interpolate(before or (0, 0.0), after, step)
        if before is None:
            return None
        return step * before[1] / before[0] if before[0] else None

    def count_at(self, key: str, step: float) -> float | None:
        """The counter `key` at `step`, interpolated linearly up to the last line; None if it was never logged."""
        before, after = self._neighbours(key, step)
        if after is None:
            return None if before is None else before[1]
        before = before or (self.start_before(after[0]), 0.0)
        return _interpolate(before, after, step) if step > before[0] else before[1]

    def start_before(self, first_step: int) -> int:
        """The step at which counting began, one logging interval before `first_step`: 0, or when the worker joined."""
        steps = [line["step"] for line in self.lines[: thinning.KEEP_FIRST]]
        # Use the largest interval, because a run's last line may follow its predecessor sooner.
        distance = max((high - low for low, high in itertools.pairwise(steps)), default=0) if len(steps) > 2 else 0
        return first_step - distance if 0 < distance < first_step else 0

    def _rewind_to(self, step: int) -> None:
        """Forget the lines from `step` on, because the worker trains these steps again."""
        newest = self.step
        if newest is None or step > newest:
            return
        del self.lines[self._index_of(step) :]
        for growths in self.growths.values():
            while growths and growths[-1].step >= step:
                growths.pop()
        self._counts = {key: value for key in self._counts if (value := self.last(key)) is not None}
        self.incarnation = min(self.incarnation, len(self.lines))
        if step < newest:
            self.restarts.append((newest, step))
            self.incarnation = len(self.lines)
        if self._index_of(self._thinned_to + 1) == len(self.lines) and self._thinned_to >= 0:
            self.is_exact = False

    def _update_counters(self, line: Line) -> None:
        """Adjust a new line's counters for resets, and record increases of the fault counters."""
        counts, base, before = self._counts, self._base, self.line
        alone_before = counts.get("alone_steps", 0)
        clock_base = base.get("time_s")
        sent_base = base.get("sent_bytes")
        for key in COUNTERS:
            if key in line:
                value = line[key] = as_finite(line[key])
                if value is not None:
                    line[key] = counts[key] = _adjust_for_reset(value, counts.get(key), key, base)
        if base.get("time_s") != clock_base:
            # The worker's clock has restarted.
            self.incarnation = len(self.lines)
        if before and base.get("sent_bytes") != sent_base:
            self.ends.add(before["step"])

        dropped_before = sum(self.dropped.values())
        if line.get("dropped"):
            for reason, count in finite_values(line["dropped"]).items():
                self.dropped[reason] = _adjust_for_reset(count, self.dropped.get(reason), reason, self._dropped_base)

        self._record_increase("alone_steps", line, counts.get("alone_steps", 0) - alone_before)
        if before:
            self._record_increase("dropped", line, sum(self.dropped.values()) - dropped_before)
        if before and line.get("offences") != before.get("offences"):
            now, earlier = (sum(finite_values(each.get("offences")).values()) for each in (line, before))
            self._record_increase("offences", line, now - earlier)

    def _record_increase(self, key: str, line: Line, by: float) -> None:
        if by >= 1:
            self.growths[key].append(CounterIncrease(self.step or 0, line["step"], line["time_s"], int(by)))

    def _thin(self) -> None:
        first_discarded = min(
            (self._index_of(to) for _, to in self.foreseen[len(self.restarts) :]), default=len(self.lines)
        )
        end = max(0, first_discarded - thinning.KEEP_NEWEST)
        start_step = self.lines[self.incarnation]["step"]
        kept, left_out = thinning.split(self.lines[:end], wanted={start_step, *(to for _, to in self.restarts)})
        if left_out:
            self._thinned_to = max(self._thinned_to, left_out[-1]["step"])
            self._left_out = _add_sums(left_out, self._left_out)
            self.lines[:end] = kept
            self.incarnation = self._index_of(start_step)
        # If few lines can be dropped, the next attempt comes later, which keeps the total time linear.
        self._most_lines = max(thinning.MAX_LINES, len(self.lines) * 5 // 4)

    def _index_of(self, step: float) -> int:
        """The index in `lines` of the first line at or after `step`."""
        return bisect.bisect_left(self.lines, step, key=itemgetter("step"))

    def _neighbours(self, key: str, step: float) -> tuple[tuple[int, float] | None, tuple[int, float] | None]:
        """The nearest (step, value) before `step`, and the nearest at or after `step`."""
        if key in COUNTERS and self._counts and key not in self._counts:
            return None, None
        at = self._index_of(step)
        return self._nearest(key, range(at - 1, -1, -1)), self._nearest(key, range(at, len(self.lines)))

    def _nearest(self, key: str, indices: range) -> tuple[int, float] | None:
        """(step, value) of the first of these lines with a finite number."""
        for index in indices:
            value = as_finite(self.lines[index].get(key))
            if value is not None:
                return self.lines[index]["step"], value
        return None


@dataclass
class Records:
    """The statistics and metrics of all workers.

    `measures` holds metrics.jsonl: metric -> worker -> step -> value; `lists` the same for metrics whose value is a
    list, such as one number for each class. `details` has the newest line of each metric by worker, and `best_steps`
    the round that each worker has chosen on validation data. If one worker `evaluates_once` for all, its values replace
    those of a worker that did so before.
    """

    workers: dict[int, WorkerRecord] = field(default_factory=dict)
    measures: dict[str, dict[int, dict[int, float | None]]] = field(default_factory=dict)
    lists: dict[str, dict[int, dict[int, list[float | None]]]] = field(default_factory=dict)
    details: dict[str, dict[int, Line]] = field(default_factory=dict)
    best_steps: dict[int, int] = field(default_factory=dict)
    evaluates_once: bool = False

    def is_replaced(self, name: str, step: int) -> bool:
        """Whether the workers' shared generator has a later value of a metric."""
        return self.evaluates_once and any(step < max(steps) for steps in self.measures.get(name, {}).values())

    def add_metric(self, line: Line) -> bool:
        """Add a line of metrics.jsonl; False if the line has no step."""
        step = as_count(line.get("step"))
        worker = as_count(line.get("worker"))
        name = line.get("metric")
        if step is None:
            return False
        if worker is not None and isinstance(name, str):
            name = metrics.name_from_record(line)
            value = line.get("value")
            self.workers.setdefault(worker, WorkerRecord(worker))
            self.details.setdefault(name, {})[worker] = line
            if (best := as_count(line.get("best_step"))) is not None:
                self.best_steps[worker] = best
            if isinstance(value, list):
                _put(self.lists.setdefault(name, {}).setdefault(worker, {}), step, [as_finite(each) for each in value])
            else:
                _put(self.measures.setdefault(name, {}).setdefault(worker, {}), step, as_finite(value))
        return True

    def measured(self, name: str) -> dict[int, list[SeriesPoint]]:
        """The series of a metric by worker, each by ascending step."""
        return {
            worker: [
                SeriesPoint(step, self.workers[worker].seconds_at(step), value)
                for step, value in sorted(by_step.items())
            ]
            for worker, by_step in sorted(self.measures.get(name, {}).items())
        }


def _put[Value](series: dict[int, Value], step: int, value: Value) -> None:
    """A worker that measures an earlier step has gone back, and has given up the later ones."""
    while series and next(reversed(series)) > step:
        series.popitem()
    series[step] = value


def as_finite(value: object) -> float | None:
    """`value` as a float; None if it is not a number, not finite, or too large to be drawn (beyond 1e30)."""
    if (type(value) is int or isinstance(value, float)) and -1e30 <= value <= 1e30:
        return float(value)
    return None


def as_count(value: object) -> int | None:
    """`value` as a count; None unless it is a non-negative integer."""
    count = as_finite(value)
    return int(count) if count is not None and count >= 0 and count.is_integer() else None


def finite_values(value: object) -> dict[str, float]:
    """The finite numbers of a map; empty if `value` is not a dict."""
    if not isinstance(value, dict):
        return {}
    return {key: finite for key, each in value.items() if (finite := as_finite(each)) is not None}


def _add_sums(lines: list[Line], earlier: dict[str, Sum]) -> dict[str, Sum]:
    values = {key: [value for line in lines if (value := as_finite(line.get(key))) is not None] for key in SUMMED_KEYS}
    for line, key in itertools.product(lines, SUMMED_MAPS):
        for name, each in finite_values(line.get(key)).items():
            values.setdefault(f"{key}.{name}", []).append(each)
    sums = dict(earlier)
    for key, added in values.items():
        total, count = earlier.get(key, Sum())
        if added:
            sums[key] = Sum(total + sum(added), count + len(added))
    return sums


def _adjust_for_reset(value: float, before: float | None, key: str, base: dict[str, float]) -> float:
    """Adjust a counter for resets: if it decreased, it was reset, so its earlier value is added."""
    if before is not None and value + base.get(key, 0.0) < before:
        base[key] = before
    return value + base.get(key, 0.0)


def _interpolate(before: tuple[int, float], after: tuple[int, float], step: float) -> float:
    """Interpolate linearly at `step` between two points."""
    fraction = (step - before[0]) / (after[0] - before[0]) if after[0] > before[0] else 1.0
    return before[1] + fraction * (after[1] - before[1])


def planned_steps(lines: Iterable[Line]) -> int | None:
    """The last step of a run with a budget, by the furthest of the workers' newest lines; None for any other run."""
    furthest = max(lines, key=lambda line: as_count(line.get("step")) or 0, default={})
    return as_count(furthest.get(PLANNED_STEPS))
