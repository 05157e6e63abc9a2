"""Tells the cases of a table from comments, spacers, repeated headers and totals.

None of these can be recognised with certainty. So each is reported, unless the user says what it is.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from degan.data.names import few
from degan.data.tables.blocks import Block, Cells, Lines, distinct_characters
from degan.data.tables.cells import MISSING, to_text, trimmed
from degan.data.tables.numbers import is_number, is_word
from degan.errors import DataError

SKIPPABLE = {"comments": "begin with #", "empty": "are empty", "headers": "repeat the header"}
_TOTAL = re.compile(
    r"\b((sub)?tota+l\w{0,2}|totaux|sum|sums|summ?[ae]|somm?[ae]|\w*summe|\w*gesamt\w*|ergebnis|alle?|overall|razem"
    r"|celkem|toplam|yhteensä|итого|всего|σ)\b|合計|合计|总计|總計|総計|합계|∑",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class RowRules:
    """The kinds of rows that the user keeps and skips, and whether `defaults` can fill an empty row."""

    keep: Collection[str]
    skip: Collection[str]
    can_fill: bool


def numeric_columns(rows: Iterable[Sequence[Any]]) -> set[int]:
    """Return the columns that hold more numbers than words, in those rows that do not begin with #."""
    cells = [one for row in map(trimmed, rows) if row and not row[0].startswith("#") for one in enumerate(row)]
    numbers = Counter(column for column, cell in cells if is_number(cell))
    return set(numbers - Counter(column for column, cell in cells if is_word(cell)))


def is_comment(cells: Sequence[str], width: int, numeric: Collection[int]) -> bool:
    """Whether a row that begins with # is a note, unlike `#17,59` or `#1 Oak Lane,20`."""
    first, *others = cells
    if first in MISSING or " " not in first and re.search(r"\d", "".join(others)):
        return False
    if re.match(r"#+ (?!\d+\w? )", first):
        return True
    if width == 1:
        return 0 in numeric
    if len(cells) > width or len(cells) < width and not any(map(is_number, others)):
        return True
    # A spreadsheet pads a note with empty cells.
    if not any(others):
        return not re.match(r"#\d", first)

    # A note with commas has words where the other rows have numbers.
    expected_numbers = [cell for column, cell in enumerate(cells) if cell and column in numeric]
    return bool(expected_numbers) and all(map(is_word, expected_numbers)) and all(map(is_word, filter(None, others)))


class RowFilter:
    """Selects the cases among the rows below a header.

    Args:
        header: the header row, with its trailing empty cells.
        numeric: the `numeric_columns` of a CSV file; None for a sheet, which has no comments.
    """

    def __init__(self, header: Sequence[Any], numeric: set[int] | None, rules: RowRules, where: str) -> None:
        self._titles = trimmed(header)
        self._width = len(header)
        self._numeric = numeric
        self._rules = rules
        self._where = where
        # pandas numbers unnamed columns, and a case may well be 0,1. NA is also sodium.
        self._may_be_case = all(re.fullmatch(r"\d{0,3}", title) or title in MISSING for title in self._titles)
        self._cases = 0
        # Whether a row begins with #, and looks like data.
        self._has_marked_cases = False
        self._pending_empty = 0
        self._counts: Counter[tuple[str, str]] = Counter()
        self._first: dict[tuple[str, str], int] = {}

    def cases(self, blocks: Iterable[Lines | list[list[Any]]]) -> Iterator[Block]:
        """Yield the cases of each block. Raises DataError for an overlong row."""
        for block in blocks:
            if isinstance(block, Lines) and self._is_plain(block):
                self._cases += len(block)
                yield block
            elif rows := self._select(block.rows(range(len(block))) if isinstance(block, Lines) else block):
                yield Cells.of(rows, self._width)
        # Spreadsheets leave empty rows below a table.
        self._note("empty", "skipped", self._pending_empty)

    def warnings(self) -> Iterator[str]:
        """Describe the decisions that the user has not made."""
        for (kind, action), count in self._counts.items():
            if kind == "comments" and self._has_marked_cases and kind not in self._rules.skip:
                yield (
                    f"skipped notes that begin with # ({count}), and read other such rows as data; delete the notes, "
                    'because skip=["comments"] would skip both'
                )
            elif kind not in self._rules.skip:
                yield (
                    f"{action} rows that {SKIPPABLE[kind]} ({count}, the first after {self._first[kind, action]} "
                    f'rows of data); pass keep=["{kind}"] if they are data, or skip=["{kind}"] if not'
                )

    def _is_plain(self, block: Lines) -> bool:
        """Whether all rows are cases. Only those are examined that begin with #, an empty cell or the first title."""
        if block.initials.shape[1] != self._width or self._pending_empty:
            return False
        title = self._titles[0]
        initials = block.initials[:, 0]
        distinct = distinct_characters(initials)
        is_doubtful = np.zeros(len(block), bool)
        for character in distinct:
            if to_text(character) in ("", "#"):
                is_doubtful |= initials == character
        if title and title[0] in distinct:
            is_doubtful |= np.array([to_text(cell) == title for cell in block.columns([0])[0]])
        return not any(map(self._kind, block.rows(np.flatnonzero(is_doubtful).tolist())))

    def _select(self, rows: list[list[Any]]) -> list[list[Any]]:
        cases: list[list[Any]] = []
        for row in rows:
            kind = self._kind(row)
            if kind == "empty" and len(row) < 2 <= self._width:  # a blank line
                continue
            if not kind or kind in self._rules.keep:
                if self._pending_empty:
                    self._note("empty", "kept", self._pending_empty)
                    cases += [[""] * self._width] * self._pending_empty
                cases.append(row if len(row) == self._width else self._fitted(row))
                self._cases += 1 + self._pending_empty
                self._pending_empty = 0
            elif kind == "empty" and row and self._rules.can_fill and kind not in self._rules.skip:
                self._pending_empty += 1
            else:
                self._note(kind, "skipped", 1)
        return cases

    def _kind(self, row: list[Any]) -> str:
        """Return a key of `SKIPPABLE`, or "" for a case."""
        first = to_text(row[0]) if row else ""
        if not first and not any(map(to_text, row)):
            # pandas quotes a missing value if it is the only cell of its row.
            return "" if row == [""] and self._width == 1 and "empty" not in self._rules.skip else "empty"
        if first == self._titles[0] and trimmed(row) == self._titles:
            return "" if self._may_be_case and "headers" not in self._rules.skip else "headers"
        if not first.startswith("#") or first in MISSING:
            return ""
        is_note = self._numeric is not None and is_comment([first, *row[1:]], self._width, self._numeric)
        self._has_marked_cases |= not is_note
        return "comments" if is_note or "comments" in self._rules.skip else ""

    def _fitted(self, row: list[Any]) -> list[Any]:
        if len(row) > self._width and not MISSING.issuperset(map(to_text, row[len(self._titles) :])):
            raise DataError(
                f"{self._where}: the row {few(trimmed(row))} is longer than the header; quote cells with a separator"
            )
        return (row + [""] * self._width)[: self._width]

    def _note(self, kind: str, action: str, count: int) -> None:
        if count:
            self._counts[kind, action] += count
            self._first.setdefault((kind, action), self._cases)


def check_totals(values: np.ndarray, last_rows: Sequence[Sequence[Any]], where: str) -> list[str]:
    """Refuse a row near the end that is labelled as a total and adds up. Return warnings if only one of these holds.

    Args:
        values: (rows, columns), with NaN for missing cells.
        last_rows: all cells of the last rows.
    """
    words = [{cell for cell in trimmed(row) if is_word(cell)} for row in last_rows]
    warnings = []
    # A mean or a count may follow a total.
    for row in range(max(2, len(values) - 3), len(values)):
        place = row - len(values)
        # A word that other rows have too is a category, as ALL is a leukaemia.
        own_words = words[place].difference(*words[:place])
        adds_up = bool(own_words) and _adds_up(values[:row], values[row])
        advice = 'delete such rows, or pass keep=["totals"] if they are data'
        if adds_up and any(map(_TOTAL.search, own_words)):
            raise DataError(f"{where}: row {row + 1} below the header is the total of those above; {advice}")
        if adds_up or any(map(_TOTAL.fullmatch, own_words)):
            warnings.append(f"row {row + 1} below the header is read, but may be a total; {advice}")
    return warnings


def _adds_up(above: np.ndarray, row: np.ndarray) -> bool:
    """Whether each value is the sum or the mean of its column, and one exceeds all others of its column."""
    exceeds = False
    for column, value in zip(above.T, row, strict=True):
        known = column[np.isfinite(column)].astype(float)
        if known.size and not np.isnan(value):
            if not np.isclose([known.sum(), known.mean()], value, rtol=1e-4).any():
                return False
            exceeds |= bool(value > known.max())
    return exceeds
