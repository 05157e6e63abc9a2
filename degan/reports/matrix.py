"""Heat maps as HTML tables: the larger a value, the darker its cell.

A small matrix prints its values. A large one shows them as tooltips, and a very large one merges adjacent cells.
"""

import itertools
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from degan.reports.blocks import Cell, Row, Table
from degan.reports.text import DASH, short

# With more than MAX_NUMBERED_COLUMNS columns, cells have no room for a number, and only MAX_TITLES titles are shown.
MAX_NUMBERED_COLUMNS, MAX_TITLES = 16, 4
# With more columns, a row does not fit a narrow screen, and wraps there.
MAX_NARROW_COLUMNS = 5
# Beyond this many rows or columns, adjacent ones are merged.
MAX_SIZE = 100


@dataclass(frozen=True)
class Matrix:
    """Values by row and column.

    Attributes:
        values: by (row, column); a cell without a value is empty. Infinity is the darkest.
        text: formats a value.
        darkest: the value of the darkest colour; None for the largest value.
        tips: tooltips that replace the default ones.
        merge: reduces the values of cells that are shown as one.
    """

    rows: Sequence[str]
    columns: Sequence[str]
    values: Mapping[tuple[int, int], float]
    text: Callable[[float], str] = short
    darkest: float | None = None
    tips: Mapping[tuple[int, int], str] = field(default_factory=dict)
    merge: Callable[[Sequence[float]], float] = statistics.fmean

    def table(self, title: str, aside: str = "") -> Table | None:
        """Render the matrix; None if it has no values."""
        if not self.values:
            return None
        if len(self.rows) > MAX_SIZE or len(self.columns) > MAX_SIZE:
            return self._downsample().table(title, f"{aside} Neighbours share a field.".strip())

        darkest = self.darkest or max(filter(math.isfinite, self.values.values()), default=0.0) or 1.0
        rows: list[Row] = [
            [name, *(self._cell(row, column, darkest) for column in range(len(self.columns)))]
            for row, name in enumerate(self.rows)
        ]
        if self._shows_values:
            css = "matrix stacked" if len(self.columns) > MAX_NARROW_COLUMNS else "matrix"
            return Table(["", *self.columns], rows, title, aside, css)

        every = math.ceil(len(self.columns) / MAX_TITLES)
        head = [Cell(names[0], span=len(names)) for names in itertools.batched(self.columns, every, strict=False)]
        return Table(["", *head], rows, title, f"{aside} The darkest: {self.text(darkest)}.".strip(), "matrix fine")

    @property
    def _shows_values(self) -> bool:
        return len(self.columns) <= MAX_NUMBERED_COLUMNS

    def _cell(self, row: int, column: int, darkest: float) -> Cell:
        value = self.values.get((row, column))
        tip = self.tips.get((row, column), "")
        if value is None:
            return Cell(DASH if self._shows_values else "", tip=tip)
        share = min(1.0, max(0.0, value / darkest))
        tip = tip or f"{self.rows[row]}, {self.columns[column]}: {self.text(value)}"
        return Cell(self.text(value) if self._shows_values else "", share=share, tip=tip)

    def _downsample(self) -> Matrix:
        row_factor, column_factor = math.ceil(len(self.rows) / MAX_SIZE), math.ceil(len(self.columns) / MAX_SIZE)
        cells: dict[tuple[int, int], list[float]] = {}
        for (row, column), value in self.values.items():
            cells.setdefault((row // row_factor, column // column_factor), []).append(value)
        return Matrix(
            [_range_label(names) for names in itertools.batched(self.rows, row_factor, strict=False)],
            [_range_label(names) for names in itertools.batched(self.columns, column_factor, strict=False)],
            {position: self.merge(values) for position, values in cells.items()},
            self.text,
            self.darkest,
        )


def by_position(rows: Sequence[Sequence[float | None]]) -> dict[tuple[int, int], float]:
    """Convert rows of values to `Matrix.values`."""
    return {
        (row, column): value
        for row, values in enumerate(rows)
        for column, value in enumerate(values)
        if value is not None
    }


def _range_label(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}"
