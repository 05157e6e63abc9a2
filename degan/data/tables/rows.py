"""Tells the cases of a table from comments, spacers, repeated headers and totals.

None of these can be recognised with certainty. So each is reported, unless the user says what it is.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from degan.data.names import few, shown
from degan.data.tables.cells import MISSING, UNCALCULATED, Block, to_text, trimmed
from degan.data.tables.numbers import is_number, is_word
from degan.errors import DataError

SKIPPABLE = {
    "comments": "begin with #",
    "empty": "are empty",
    "missing": "have only missing or error values",
    "formulas": "have only formulas, below the typed data",
    "headers": "repeat the header",
}
_NO_VALUE = MISSING | {UNCALCULATED}
_NA_WORDS = {text for text in MISSING if text[:1] not in ("", "#")}
# A line that begins with an ID, as `#17,59` does, is data without a warning.
_ID_LINE = re.compile(r"#[^\s;,]+[\t;,].*\d")
_TOTAL = re.compile(
    r"\b((sub)?tota+l\w{0,2}|totaux|sum|sums|summ?[ae]|somm?[ae]|\w*summe|\w*gesamt\w*|ergebnis|alle?|overall|razem"
    r"|celkem|toplam|yhteensä|итого|всего|σ)\b|合計|合计|总计|總計|総計|합계|∑",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class RowRules:
    """The kinds of rows that the user keeps and skips, whether `defaults` can fill an empty row, and `as_text`."""

    keep: Collection[str]
    skip: Collection[str]
    can_fill: bool
    as_text: bool


def numeric_columns(rows: Iterable[Sequence[Any]]) -> set[int]:
    """Return the columns that hold more numbers than words, in those rows that do not begin with #."""
    cells = [one for row in map(trimmed, rows) if row and not row[0].startswith("#") for one in enumerate(row)]
    numbers = Counter(column for column, cell in cells if is_number(cell))
    return set(numbers - Counter(column for column, cell in cells if is_word(cell)))


def is_comment(cells: Sequence[str], width: int, numeric: Collection[int]) -> bool:
    """Whether a row that begins with # is a note, unlike `#17,59` or `#1 Oak Lane,20`."""
    first, *others = cells
    if first in MISSING or (" " not in first and re.search(r"\d", "".join(others))):
        return False
    if re.match(r"#+ (?!\d+\w? )", first):
        return True
    if width == 1:
        return 0 in numeric
    if len(cells) > width or (len(cells) < width and not any(map(is_number, others))):
        return True
    # A spreadsheet pads a note with empty cells.
    if not any(others):
        return not re.match(r"#\d", first)

    # A note with commas has words where the other rows have numbers.
    expected_numbers = [cell for column, cell in enumerate(cells) if cell and column in numeric]
    return bool(expected_numbers) and all(map(is_word, expected_numbers)) and all(map(is_word, filter(None, others)))


@dataclass(frozen=True)
class RowFormat:
    """What a file's format says about its rows.

    Attributes:
        separator, numeric: those of a CSV file, and its `numeric_columns`. Other formats have no comments.
        has_records: whether a program has written each row as a case, as in JSON Lines.
        filled_down: the indices of the last rows of a sheet, which is one block, that have only formulas.
    """

    separator: str = ""
    numeric: Collection[int] = ()
    has_records: bool = False
    filled_down: Collection[int] = ()


class RowFilter:
    """Selects the cases among the rows below a header.

    Args:
        header: the header row, with its trailing empty cells.
        wanted: the requested columns, and whether each has a default.
    """

    def __init__(
        self, header: Sequence[Any], wanted: dict[int, bool], row_format: RowFormat, rules: RowRules, where: str
    ) -> None:
        self._titles = trimmed(header)
        # A header that is written as a comment may be repeated without its #.
        self._first_titles = {one for title in self._titles[:1] for one in (title, title.removeprefix("# "))}
        self._width = len(header)
        self._wanted = wanted
        self._format = row_format
        self._rules = rules
        self._where = where
        # A format with types has its own null, so its NA may be Namibia.
        self._na_is_text = rules.as_text and not row_format.separator
        # pandas numbers unnamed columns, and a case may well be 0,1. NA is also sodium.
        self._may_be_case = all(re.fullmatch(r"\d{0,3}", title) or title in MISSING for title in self._titles)
        self._cases = 0
        # Whether a row begins with #, and looks like data.
        self._has_marked_cases = False
        # The first cell of the first such row that may also have been commented out.
        self._doubtful_case = ""
        # The rows without values, each with its kind. They are cases only if another case follows.
        self._pending: list[tuple[str, list[Any]]] = []
        self._counts: Counter[tuple[str, str]] = Counter()
        self._first: dict[tuple[str, str], int] = {}

    def cases(self, blocks: Iterable[Sequence[list[Any]]]) -> Iterator[Block]:
        """Yield the cases of each block. Raises DataError for an overlong row."""
        for block in blocks:
            if rows := self._select(block):
                yield Block.of(rows, self._width)
        # Spreadsheets leave empty rows and filled-down formulas below a table.
        for kind, _ in self._pending:
            self._note(kind, "skipped")

    def warnings(self) -> Iterator[str]:
        """Describe the decisions that the user has not made."""
        if self._doubtful_case and "comments" not in (*self._rules.keep, *self._rules.skip):
            yield (
                f"kept rows that begin with # (the first is {shown(self._doubtful_case)}); "
                'pass keep=["comments"] if they are data, or skip=["comments"] if not'
            )
        for (kind, action), count in self._counts.items():
            if kind == "comments" and self._has_marked_cases:
                yield (
                    f"skipped notes that begin with # ({count}), and read other such rows as data; delete the notes, "
                    'because skip=["comments"] would skip both'
                )
            else:
                yield (
                    f"{action} rows that {SKIPPABLE[kind]} ({count}, the first after {self._first[kind, action]} "
                    f'rows of data); pass keep=["{kind}"] if they are data, or skip=["{kind}"] if not'
                )

    def _select(self, rows: Sequence[list[Any]]) -> list[list[Any]]:
        cases: list[list[Any]] = []
        for index, row in enumerate(rows):
            kind = self._kind(row)
            if not kind and index in self._format.filled_down:
                kind = "formulas"
            if kind == "empty" and len(row) < 2 <= self._width:  # a blank line
                continue
            if not kind or kind in self._rules.keep:
                cases += self._accept("", row)
            elif kind in self._rules.skip:
                continue
            elif kind == "missing" and self._is_written_case(row):
                cases += self._accept(kind, row)
            elif (kind == "empty" and row and self._rules.can_fill) or (kind == "missing" and self._can_read(row)):
                self._pending.append((kind, row))
            else:
                self._note(kind, "skipped")
        return cases

    def _accept(self, kind: str, row: list[Any]) -> list[list[Any]]:
        """Return the pending rows and this one as cases, and note those that have a kind."""
        if not kind and not self._pending and len(row) == self._width:
            self._cases += 1
            return [row]

        cases = []
        for one_kind, one in (*self._pending, (kind, row)):
            if one_kind:
                self._note(one_kind, "kept")
            cases.append(one if len(one) == self._width else self._fitted(one))
            self._cases += 1
        self._pending.clear()
        return cases

    def _is_written_case(self, row: list[Any]) -> bool:
        """Whether a row without values is a case even at the end of the table, as `NA,NA` is, unlike `,#DIV/0!`."""
        cells = [to_text(cell) for cell, title in zip(row, self._titles, strict=False) if title]
        if "empty" in self._rules.keep or set(cells) == {UNCALCULATED}:
            return True
        if len(self._titles) == 1 and not to_text(row[0]).startswith("#"):
            return True
        is_named = self._na_is_text and any(to_text(row[column]) in _NA_WORDS for column in self._wanted)
        return (self._format.has_records or is_named or _NA_WORDS.issuperset(cells)) and self._can_read(row)

    def _can_read(self, row: list[Any]) -> bool:
        """Whether each requested cell has a value of the requested type, or gets a default."""
        for column, has_default in self._wanted.items():
            cell = to_text(row[column]) if column < len(row) else ""
            if cell in _NO_VALUE:
                is_valid = has_default or (self._na_is_text and cell in _NA_WORDS)
            else:
                is_valid = self._rules.as_text or not is_word(cell)
            if not is_valid:
                return False
        return True

    def _kind(self, row: list[Any]) -> str:
        """Return a key of `SKIPPABLE`, or "" for a case."""
        first = to_text(row[0]) if row else ""
        has_no_value = first in _NO_VALUE and _NO_VALUE.issuperset(map(to_text, row))
        if self._format.has_records:
            return "missing" if has_no_value else ""
        if not first and not any(map(to_text, row)):
            # pandas quotes a missing value if it is the only cell of its row.
            return "missing" if row == [""] and self._width == 1 and "empty" not in self._rules.skip else "empty"
        if first in self._first_titles and trimmed(row)[1:] == self._titles[1:]:
            return "" if self._may_be_case and "headers" not in self._rules.skip else "headers"
        if has_no_value:
            return "missing"
        if not first.startswith("#") or first in MISSING:
            return ""

        separator = self._format.separator
        is_note = bool(separator) and is_comment([first, *row[1:]], self._width, self._format.numeric)
        if separator and not is_note and not _ID_LINE.match(separator.join(row)):
            is_note = not self._can_read(row)
            if not is_note and not self._doubtful_case:
                self._doubtful_case = first
        self._has_marked_cases |= not is_note
        return "comments" if is_note or "comments" in self._rules.skip else ""

    def _fitted(self, row: list[Any]) -> list[Any]:
        if len(row) > self._width and not MISSING.issuperset(map(to_text, row[len(self._titles) :])):
            raise DataError(
                f"{self._where}: the row {few(trimmed(row))} is longer than the header; quote cells with a separator"
            )
        return (row + [""] * self._width)[: self._width]

    def _note(self, kind: str, action: str) -> None:
        self._counts[kind, action] += 1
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
