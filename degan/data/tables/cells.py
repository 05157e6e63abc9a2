"""The text of one cell of a table, whether it is missing, and a block of such cells."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

# How a spreadsheet, R or pandas writes an empty cell.
_ERRORS = ("#N/A", "#NV", "#REF!", "#VALUE!", "#NAME?", "#DIV/0!", "#NUM!", "#NULL!")
MISSING = frozenset(("", "N/A", "n/a", "NA", "NaN", "nan", "NULL", "?", *_ERRORS))
# Stands for a formula whose value the workbook does not store. It is not a missing value.
UNCALCULATED = "#UNCALCULATED!"
RECALCULATE = "a formula has no stored value; open the workbook in a spreadsheet program, and save it"


def to_text(cell: Any) -> str:
    """Return a cell as text, without surrounding and invisible spaces."""
    return "" if cell is None else str(cell).replace("\u200b", "").replace("\u00a0", " ").strip()


def trimmed(row: Sequence[Any]) -> list[str]:
    """Return a row as text, without its trailing empty cells."""
    cells = list(map(to_text, row))
    while cells and not cells[-1]:
        cells.pop()
    return cells


@dataclass(frozen=True)
class Block:
    """Consecutive rows of a table, as one array for each column."""

    columns: list[np.ndarray]

    @classmethod
    def of(cls, rows: Sequence[Sequence[Any]], width: int) -> Block:
        # `np.array` would unpack a cell that is a list.
        return cls(list(np.fromiter(chain.from_iterable(rows), object, len(rows) * width).reshape(-1, width).T))

    def __len__(self) -> int:
        return len(self.columns[0])

    def last_rows(self, count: int) -> list[tuple[Any, ...]]:
        return list(zip(*(column[-count:] for column in self.columns), strict=True))
