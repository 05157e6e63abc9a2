"""The conditions of a simulated world: each worker's speed, bandwidth and delay, and its outages.

Invariants: all random draws depend only on the seed, so all algorithms get the same machines and the same failures.
"""

import bisect
import math
import re
from pathlib import Path
from typing import NamedTuple

import numpy as np

from degan.errors import UsageError
from degan.utils import text_files
from degan.utils.seeds import spawn_seed

# Workers die between these fractions of the run.
DEATH_WINDOW = 0.1, 0.6
# `1,500` and `1.500`: the mark may be a decimal point or a thousands separator.
AMBIGUOUS_NUMBER = re.compile(r"\+?(?!0)\d{1,3}[.,]\d{3}")
# The thousands separators that are never a decimal point: blanks and apostrophes.
GROUPED_NUMBER = re.compile(r"[1-9]\d{0,2}(?:[\s'’]\d{3})+(?:[.,]\d+)?")
BOOLEANS = {"true": "1", "false": "0"}


class Range(NamedTuple):
    """A value for each worker, drawn from a range: log-uniform, or uniform if the range starts at zero."""

    low: float
    high: float

    def at(self, share: float) -> float:
        """The value at a fraction of the way from low to high."""
        if self.low == self.high:
            return self.low
        return float(self.low * (self.high / self.low) ** share) if self.low else self.high * share

    def __str__(self) -> str:
        return f"{self.low:g}" if self.low == self.high else f"{self.low:g} to {self.high:g}"


class SimulatedMachine(NamedTuple):
    """A worker's machine at one time.

    Attributes:
        speed: batches per second.
        bandwidth: Mbit/s, in each direction.
        delay: milliseconds until its messages arrive.
        up: 0 during an outage, else 1.
    """

    speed: float
    bandwidth: float
    delay: float
    up: float = 1.0


class TraceChange(NamedTuple):
    """A row of a trace: from this time on, a worker's machine has these values."""

    time_s: float
    worker: int
    values: dict[str, float]


class Conditions(NamedTuple):
    """The conditions that the user has asked for.

    Attributes:
        speed, bandwidth, delay: see `SimulatedMachine`.
        deaths: the fraction of the workers that die.
        away: the fraction of the run after which a dead worker returns; 1 for never.
        trace: changes in the order of their times.
    """

    speed: Range = Range(100, 100)
    bandwidth: Range = Range(100, 100)
    delay: Range = Range(10, 10)
    deaths: float = 0.0
    away: float = 1.0
    trace: tuple[TraceChange, ...] = ()

    def death_count(self, workers: int) -> int:
        """How many workers die: at least one if `deaths` is set, and never all."""
        return min(workers - 1, max(1, round(self.deaths * workers))) if self.deaths else 0


class MachineTimeline:
    def __init__(self, machine: SimulatedMachine):
        self._times_s, self._machines = [0.0], [machine]
        # The fractions of the run between which the worker is dead.
        self.dead = math.inf, math.inf

    def add(self, change: TraceChange) -> None:
        self._times_s.append(change.time_s)
        self._machines.append(self._machines[-1]._replace(**change.values))

    def at(self, time_s: float) -> SimulatedMachine:
        return self._machines[bisect.bisect_right(self._times_s, time_s) - 1]

    def is_up(self, time_s: float, progress: float) -> bool:
        """Whether the worker is up at `time_s`, when the fraction `progress` of the run is complete."""
        return bool(self.at(time_s).up) and not self.dead[0] <= progress < self.dead[1]

    @property
    def has_outage(self) -> bool:
        """Whether the worker is ever down."""
        return math.isfinite(self.dead[0]) or not all(machine.up for machine in self._machines)


def sample_timelines(conditions: Conditions, workers: int, seed: int) -> list[MachineTimeline]:
    """Sample each worker's machine and outages."""
    random = np.random.default_rng(spawn_seed(seed, "arena"))
    timelines = [
        MachineTimeline(
            SimulatedMachine(conditions.speed.at(speed), conditions.bandwidth.at(bandwidth), conditions.delay.at(delay))
        )
        for speed, bandwidth, delay in random.random((workers, 3)).tolist()
    ]
    for worker in random.permutation(workers)[: conditions.death_count(workers)]:
        death = random.uniform(*DEATH_WINDOW)
        timelines[worker].dead = death, death + conditions.away
    for change in conditions.trace:
        timelines[change.worker].add(change)
    return timelines


def parse_range(name: str, given: str) -> Range:
    """Parse the value of an option such as `--speed 10..100`. Raises UsageError."""
    bounds = [_parse_number(name, part, f"--{name} {given}") for part in given.split("..", 1)]
    if bounds[0] > bounds[-1] or bounds[0] < bounds[-1] == math.inf:
        raise UsageError(f"--{name} {given}: expected two finite numbers, the lower one first, as 10..100")
    return Range(bounds[0], bounds[-1])


def read_trace(path: Path, workers: int) -> tuple[TraceChange, ...]:
    """Read a trace from a table with a header line; an empty cell changes nothing. Raises UsageError."""
    content = text_files.read(path, str(path))
    rows = [(line, cells) for line, cells in text_files.rows(content, str(path)) if cells]
    columns = [column.lower() for column in rows[0][1]] if rows else []
    optional = ("time", *SimulatedMachine._fields)
    if "worker" not in columns or not set(columns) <= {"worker", *optional} or len(set(columns)) < len(columns):
        raise UsageError(f"{path}: the first line must name the columns: worker, and any of {', '.join(optional)}")
    marks = {mark for _, cells in rows[1:] for cell in cells if (mark := _decimal_mark(cell))}
    # Only a comma as the delimiter proves that the decimal mark is not a comma.
    has_commas = "," in content.split("\n")[rows[0][0] - 1]
    changes = []
    for line, cells in rows[1:]:
        where = f"{path}, line {line}"
        if len(cells) > len(columns):
            raise UsageError(f"{where}: {len(cells)} cells for {len(columns)} columns; remove the extra cells")
        values = {
            column: _parse_number(
                column, _normalise_number(cell, marks, has_commas, f"{where}: {column}"), f"{where}: {column} {cell}"
            )
            for column, cell in zip(columns, cells, strict=False)
            if cell
        }
        worker = values.pop("worker", -1.0)
        if not worker.is_integer() or not 0 <= worker < workers:
            raise UsageError(f"{where}: expected a worker from 0 to {workers - 1}; correct it, or raise --workers")
        changes.append(TraceChange(values.pop("time", 0.0), int(worker), values))
    return tuple(sorted(changes, key=lambda change: change.time_s))


def _decimal_mark(cell: str) -> str:
    """The decimal mark of a file, as far as this number reveals it; "" if it does not."""
    marks = re.findall("[.,]", cell)
    if not marks or AMBIGUOUS_NUMBER.fullmatch(cell):
        return ""
    if marks.count(marks[-1]) > 1:
        return "." if marks[-1] == "," else ","
    return str(marks[-1])


def _normalise_number(cell: str, marks: set[str], has_commas: bool, where: str) -> str:
    """Normalise a cell for `float`, given the file's decimal `marks`. Raises UsageError if it is ambiguous."""
    if GROUPED_NUMBER.fullmatch(cell):
        return re.sub(r"[\s'’]", "", cell).replace(",", ".")
    point = _decimal_mark(cell) or "."
    if AMBIGUOUS_NUMBER.fullmatch(cell):
        if len(marks) == 1:
            (point,) = marks
        elif "," in cell or marks or not has_commas:
            as_integer = re.sub("[.,]", "", cell)
            as_decimal = cell.replace(",", ".")
            raise UsageError(
                f"{where} {cell}: may be {as_integer} or {float(as_decimal):g}; write {as_integer} or {as_decimal}0"
            )
    separator = "," if point == "." else "."
    if re.fullmatch(rf"\+?(?!0)\d{{1,3}}(?:[{separator}]\d{{3}})+(?:[{point}]\d+)?", cell):
        cell = cell.replace(separator, "")
    return BOOLEANS.get(cell.lower(), cell.replace(point, "."))


def _parse_number(name: str, text: str, where: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if name in ("speed", "bandwidth") and not value > 0:
        raise UsageError(f"{where}: expected a number above 0, without a unit")
    if name == "up" and value not in (0, 1):
        raise UsageError(f"{where}: expected 1 or true while the worker is there, and 0 or false while it is away")
    if name != "bandwidth" and not 0 <= value < math.inf:
        raise UsageError(f"{where}: expected a finite number of at least 0, without a unit")
    return value
