"""Parses the header and rows of a label list or another table, as saved by various programs."""

from __future__ import annotations

import re
import unicodedata
import warnings
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec
import numpy as np

from degan.data.extras import import_extra
from degan.data.folder.tree import has_file_suffix
from degan.data.names import error_line, few, shown
from degan.errors import DataError, UsageError
from degan.utils import text_files

# How a spreadsheet, R or pandas writes an empty cell.
_EMPTY = re.compile(r"#(N/A|NV|REF!|VALUE!|NAME\?|DIV/0!|NUM!|NULL!)|N/A|n/a|NA|NaN|nan|NULL|\?")
_INTEGER = re.compile(r"(-?[0-9]+)(?:[.,]0{1,2})?")
_SCIENTIFIC = re.compile(r"-?[0-9](?:[.,][0-9]+)?[eE]\+0[0-4]")
# By decimal mark, a number with optional groups of thousands.
_NUMBERS = {
    mark: re.compile(rf"[-+]?(?=\{mark}?\d)(\d*|[1-9]\d{{0,2}}([{group}' ]\d{{3}})+)(\{mark}\d*)?([eE][-+]?\d+)?")
    for mark, group in (".,", ",.")
}
# The header is searched for in this many rows.
_HEADER_SEARCH_ROWS = 30


@dataclass(frozen=True)
class LabelTable:
    """A parsed label list.

    Attributes:
        where: the prefix of messages about it.
        titles: the column headers.
        rows: the cells of each row, as long as `titles`; "" is an empty cell.
        undecoded: the decoding error, if the file is not UTF-8 and was read as Windows-1252.
        overlong: the first row with more cells than `titles`.
        has_points: whether its format suggests decimal points: it has no separator but commas.
    """

    where: str
    titles: list[str]
    rows: list[list[str]]
    undecoded: UsageError | None = None
    overlong: Sequence[str] = ()
    has_points: bool = False

    def named(self, names: Sequence[str]) -> list[int]:
        """Return the non-empty columns that have one of these normalised headers, in the order of `names`."""
        titles = list(map(normalise_header, self.titles))
        columns = [column for name in dict.fromkeys(names) for column, title in enumerate(titles) if title == name]
        return [column for column in columns if self.values(column)]

    def values(self, column: int) -> set[str]:
        """Return the distinct non-empty values of a column."""
        return {row[column] for row in self.rows} - {""}

    def listed(self, columns: Sequence[int] | None = None) -> str:
        """Format the headers of the given columns, or of all columns, for a message."""
        chosen = range(len(self.titles)) if columns is None else columns
        return ", ".join(shown(self.titles[column]) for column in chosen[:20] if self.titles[column])


def normalise_header(title: str) -> str:
    """Normalise a header: lower case, without spaces and punctuation."""
    return re.sub(r"[\W_]", "", title.casefold())


def read_table(
    path: str | Path,
    columns: Sequence[str],
    *,
    defaults: Mapping[str, float | str] = MappingProxyType({}),
    as_text: bool = False,
    decimal: str = "",
) -> np.ndarray:
    """Read columns of a .csv, .tsv, .jsonl or .xlsx file, as float32 (rows, columns).

    Args:
        columns: their headers; letter case, spaces and punctuation may differ.
        defaults: by column, the value of its empty cells. Such a column may be missing.
        as_text: return strings instead.
        decimal: "." or ","; by default the mark that the numbers show.

    Raises:
        UsageError: the file cannot be read, a column is missing or ambiguous, or a cell is not a number.
    """
    if isinstance(columns, str) or decimal not in ("", *_NUMBERS):
        raise UsageError('read_table: expected a list of columns, such as ["age"], and decimal="." or ","')
    table = read(Path(path).expanduser(), str(path), columns, has_ids=True)
    if table is None or not table.rows:
        raise DataError(f"{path}: expected a header and rows, found no rows; name another file")
    if table.overlong:
        raise DataError(
            f"{path}: the row {few(table.overlong)} is longer than the header; quote cells with a separator"
        )

    cells = np.full((len(table.rows), len(columns)), "", object)
    for place, name in enumerate(columns):
        exact = [column for column, title in enumerate(table.titles) if title == name]
        found = exact or table.named([normalise_header(name)])
        if len(found) > 1 or not found and name not in defaults:
            raise DataError(f"{path}: expected one column {name}, found {table.listed()}; correct the header")
        cells[:, place] = [row[found[0]] for row in table.rows] if found else ""
    if as_text and table.undecoded and not all(map(str.isascii, cells.flat)):
        raise table.undecoded

    mark = "" if as_text else decimal or _decimal_mark(table, {*cells.flat})
    for (row, place), cell in np.ndenumerate(cells):
        cells[row, place] = defaults.get(columns[place]) if not cell else cell if as_text else _number(cell, mark)
        if cells[row, place] is None:
            problem = f"{shown(cell)} is not a number; correct it" if cell else "it is empty; fill it, or pass defaults"
            raise DataError(f"{path}, row {row + 1} below the header, column {columns[place]}: {problem}")
    # A mean or a count may follow a total.
    for row in () if as_text else range(max(2, len(cells) - 3), len(cells)):
        *others, last = cells[: row + 1].astype(float)
        fits = np.isclose([np.sum(others, 0), np.mean(others, 0)], last, rtol=1e-4, equal_nan=True)
        is_total = fits.any(0).all() and (last > np.max(others, 0)).any()
        if is_total and any(map(str.isalpha, "".join(table.rows[row]))):
            raise DataError(f"{path}: row {row + 1} below the header is the total of those above; delete such rows")
    return cells.astype(str if as_text else np.float32)


def _decimal_mark(table: LabelTable, wanted: set[str]) -> str:
    """The mark with which more of the wanted cells are numbers, or else more of all cells. Raises DataError."""
    for cells in (wanted, {cell for row in table.rows for cell in row}):
        if lead := sum((_number(cell, ",") is None) - (_number(cell, ".") is None) for cell in cells):
            return "." if lead > 0 else ","
    unclear = sorted(cell for cell in wanted if _number(cell, ".") != _number(cell, ","))
    if any("," in cell or not table.has_points for cell in unclear):
        raise DataError(f'{table.where}: the decimal mark of {few(unclear)} is unclear; pass decimal="." or ","')
    return "."


def _number(cell: str, mark: str) -> float | None:
    text = unicodedata.normalize("NFKC", cell).replace("\u2212", "-").replace("\u2019", "'")
    return float(re.sub(rf"[^-+\deE{mark}]", "", text).replace(",", ".")) if _NUMBERS[mark].fullmatch(text) else None


def read(
    path: Path, where: str, wanted: Collection[str], labels: Collection[str] = (), has_ids: bool = False
) -> LabelTable | None:
    """Read the table in a .csv, .tsv, .jsonl or .xlsx file; None if it has no rows.

    Args:
        wanted: column headers that identify the header row.
        labels: the declared labels; such a cell does not count as empty, even if it reads `NA`.
        has_ids: whether a row that begins like `#17,` or `#NV,` is data, and no comment.

    Raises:
        UsageError: the file cannot be read, or is damaged.
    """
    known = set(map(normalise_header, wanted))
    undecoded, text = None, ""
    if path.suffix.lower() in (".xls", ".ods"):
        raise DataError(f"{where}: degan does not read this format; save the list as .xlsx or .csv")
    if path.suffix.lower() == ".xlsx":
        rows = _workbook_rows(path, where, known)
    else:
        try:
            text = text_files.read(path, where)
        except UsageError as error:
            text = _read_cp1252(path, error)
            undecoded = error
        if has_ids:
            # `_to_text` removes the zero-width space.
            text = re.sub(r'(?m)^("?)(?=#[^\s;,]+[\t;,].*\d)', "\\1\u200b", text)
        rows = raw_rows(text, path, where) if path.suffix.lower() == ".jsonl" else _csv_rows(text, where, known)
    rows = [cells for row in rows if any(cells := [_normalise_cell(value, labels) for value in row])]
    if not rows:
        return None

    header_row = _find_header_row(rows, known)
    titles = ["file", "label"] if header_row is None else rows[header_row]
    body = [row for row in rows[0 if header_row is None else header_row + 1 :] if row != titles]
    overlong = next((row for row in body if any(row[len(titles) :])), ())
    has_points = not re.search("[;\t|]", text)
    return LabelTable(
        where, titles, [(row + [""] * len(titles))[: len(titles)] for row in body], undecoded, overlong, has_points
    )


def raw_rows(text: str, path: Path, where: str) -> list[list[Any]]:
    """Return the rows of a text file, including the header. Raises UsageError if it is damaged."""
    if path.suffix.lower() != ".jsonl":
        return [row for _, row in text_files.rows(text, where)]
    try:
        lines = [msgspec.json.decode(line, type=dict[str, Any]) for line in text.split("\n") if line.strip()]
    except msgspec.MsgspecError as error:
        raise DataError(
            f"{where} is not a label list or a table ({error_line(error)}); correct it, or move it away"
        ) from None
    keys = list(dict.fromkeys(key for line in lines for key in line))
    return [keys, *([line.get(key) for key in keys] for line in lines)]


def _csv_rows(text: str, where: str, known: set[str]) -> list[list[str]]:
    """Parse a CSV file. The separator is the one that occurs in most lines, since one cell may have many commas."""
    # `#` is also the header of a column that numbers the rows, and NumPy writes the header as a comment.
    text = re.sub(r"(?m)^#(?=[\t;,][^\t;,\n])", '"no."', text, count=1)
    first, second, *_ = [re.split("[\t;,]", line) for line in (*text.split("\n", 2)[:2], "")]
    is_list = normalise_header(first[0]) in known and any(map(has_file_suffix, second))
    if text.startswith("#") and (is_list or len(first) > 1 and all(map(_NUMBERS["."].fullmatch, second))):
        text = text.lstrip("# ")

    lines = [line for line in re.sub('"[^"]*"', "", text[:100_000]).split("\n") if not line.startswith("#")]
    counts = {separator: sum(separator in line for line in lines) for separator in "\t;,"}
    separators = "".join(separator for separator, count in counts.items() if count == max(counts.values()))
    return [row for _, row in text_files.rows(text, where, separators if any(counts.values()) else "| ")]


def _find_header_row(rows: list[list[str]], known: set[str]) -> int | None:
    """Return the index of the header row; None for two columns without a header."""
    first = rows[:_HEADER_SEARCH_ROWS]
    widths = [sum(map(bool, row)) for row in first]
    wide = [number for number, width in enumerate(widths) if width >= min(2, max(widths))]
    titled = [number for number in wide if not any(map(has_file_suffix, first[number]))]
    if (not titled or titled[0] > wide[0]) and widths[wide[0]] == 2 and has_file_suffix(first[wide[0]][0]):
        return None
    scores = {
        number: (len(known.intersection(map(normalise_header, first[number]))), widths[number]) for number in titled
    }
    return max(scores, key=scores.__getitem__, default=wide[0])


def _to_text(value: Any) -> str:
    return "" if value is None else " ".join(str(value).replace("\u200b", "").split("\u00a0")).strip()


def _normalise_cell(value: Any, labels: Collection[str]) -> str:
    """Normalise a cell to text. An integer is the same whether it was saved as 1, 1.0, 1,00 or 1E+00."""
    text = _to_text(value)
    if _EMPTY.fullmatch(text) and text not in labels:
        return ""
    number = unicodedata.normalize("NFKC", text)
    if _SCIENTIFIC.fullmatch(number) and (value := float(number.replace(",", "."))).is_integer():
        return str(int(value))
    integer = _INTEGER.fullmatch(number)
    return integer[1] if integer else text


def _read_cp1252(path: Path, error: UsageError) -> str:
    """Decode a file as Windows-1252, Excel's Western default. Raises `error` if it is not text."""
    try:
        content = path.read_bytes() if path.is_file() else b"\0"
    except OSError:
        raise error from None
    if b"\0" in content:
        raise error
    return content.decode("cp1252", "replace").replace("\r\n", "\n").replace("\r", "\n")


def _workbook_rows(path: Path, where: str, known: set[str]) -> list[list[Any]]:
    """Return the rows of the only visible sheet that holds a list. Raises DataError."""
    openpyxl = import_extra("openpyxl", "a label list in .xlsx")
    try:
        # It warns of styles and extensions that it drops.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            with open(path, "rb") as stream:
                book = openpyxl.load_workbook(stream, data_only=True)
    except Exception as error:  # openpyxl raises many exception types
        raise DataError(f"{where} is not a readable workbook ({error_line(error)}); save it again as .xlsx") from None

    sheets = {sheet.title: _sheet_rows(sheet) for sheet in book.worksheets if sheet.sheet_state == "visible"}
    lists = {name: rows for name, rows in sheets.items() if any(sum(map(bool, row)) > 1 for row in rows)}
    for is_list in (lambda cell: normalise_header(cell) in known, has_file_suffix):
        if len(lists) > 1:
            matching = {
                name: rows
                for name, rows in lists.items()
                if any(any(map(is_list, row)) for row in rows[:_HEADER_SEARCH_ROWS])
            }
            lists = matching or lists
    if len(lists) > 1:
        raise DataError(f"{where} has several sheets with lists ({few(list(lists))}); keep one of them, or merge them")
    return next(iter(lists.values()), [])


def _sheet_rows(sheet: Any) -> list[list[str]]:
    """Return a sheet's cells as text. Vertically merged cells all get the displayed value."""
    rows = [[_to_text(value) for value in row] for row in sheet.iter_rows(min_row=1, min_col=1, values_only=True)]
    for merged in sheet.merged_cells.ranges:
        for row in rows[merged.min_row : merged.max_row]:
            row[merged.min_col - 1] = rows[merged.min_row - 1][merged.min_col - 1]
    return rows
