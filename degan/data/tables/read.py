"""`degan.read_table`: the named columns of a table, as numbers or as text."""

import logging
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from itertools import filterfalse
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np

from degan.data.names import few, shown
from degan.data.tables.cells import MISSING, RECALCULATE, UNCALCULATED, to_text
from degan.data.tables.decimal_mark import DecimalMark
from degan.data.tables.headers import (
    FULL_NAME,
    SEARCH_ROWS,
    code_page_warning,
    is_inexact,
    loosely_titled,
    rough,
    titled,
)
from degan.data.tables.numbers import NotANumber, Numbers, is_word
from degan.data.tables.rows import SKIPPABLE, RowRules, check_totals
from degan.data.tables.table import Request, Table, open_table
from degan.errors import DataError, UsageError

log = logging.getLogger(__name__)

_EMPTY = "it is empty; fill it, or pass defaults"
_NO_ROWS = "expected a header and rows, found no rows; name another file"


def read_table(
    path: str | Path,
    columns: Sequence[str],
    *,
    defaults: Mapping[str, float | str] = MappingProxyType({}),
    as_text: bool = False,
    decimal: str = "",
    sheet: str | int | None = None,
    keep: Collection[str] = (),
    skip: Collection[str] = (),
) -> np.ndarray:
    """Read columns of a .csv, .tsv, .jsonl, .xlsx or .parquet file, as float32 (rows, columns).

    A text file may be compressed. A warning is logged for rows that are skipped, unless `skip` names their kind.

    Args:
        path: the file; `~` is expanded.
        columns: the headers of the columns to read. Letter case and word separators may differ from the file's. `ef`
            finds `EF%` with a warning, if no other column fits. `CD4-` never finds `CD4+`.
        defaults: by column, the value of its empty cells. Such a column may be missing.
        as_text: return strings instead.
        decimal: "." or ",", for numbers that are stored as text; by default the mark that they show.
        sheet: a workbook's sheet, by name or by index from 0; by default the only one with these columns.
        keep: the kinds of rows that are data: "comments" (they begin with #), "empty", "missing" (they have only `NA`
            or error values), "headers" or "totals".
        skip: the kinds of rows that are not data: "comments", "empty", "missing" or "headers".

    Returns:
        An array with a row for each case, and the columns in the order of `columns`.

    Raises:
        UsageError: an argument is invalid, the file cannot be read or has no rows, a column is missing or ambiguous, or
            a cell is not a number.
    """
    if isinstance(columns, str) or not all(isinstance(name, str) for name in columns) or decimal not in ("", ".", ","):
        raise UsageError('read_table: expected a list of columns, such as ["age"], and decimal="." or ","')
    if not {*keep} <= {*SKIPPABLE, "totals"} or not {*skip} <= {*SKIPPABLE} - {*keep}:
        raise UsageError(
            f"read_table: expected keep= and skip= to be disjoint lists of {list(SKIPPABLE)}, or keep=['totals']; "
            f"found {keep!r} and {skip!r}"
        )

    required = [name for name in columns if name not in defaults]
    request = Request(str(path), list(columns), required, sheet, RowRules(keep, skip, not required, as_text))
    if (table := open_table(Path(path).expanduser(), request)) is None:
        raise DataError(f"{path}: {_NO_ROWS}")
    places = [_find_column(table, name, request) for name in columns]
    table.wanted = {place: name in defaults for name, place in zip(columns, places, strict=True) if place is not None}
    if as_text:
        values = _read_text(table, places, request, defaults)
        if table.code_page and (words := set(filterfalse(str.isascii, values.flat))):
            table.warnings.append(code_page_warning(table.code_page, words))
    else:
        values = _read_numbers(table, places, request, decimal)
        _fill(values, request, defaults)
    if not len(values):
        raise DataError(f"{path}: {_NO_ROWS}")

    for warning in dict.fromkeys(table.warnings + table.row_warnings):
        log.warning("%s: %s", path, warning)
    return np.ascontiguousarray(values)


def _find_column(table: Table, name: str, request: Request) -> int | None:
    """Return the column of a name; None if it is missing and has a default. Raises DataError."""
    found = titled(table.titles, name)
    if len(found) == 1 and name in table.titles:
        return found[0]

    similar = [title for title in table.titles if rough(title) == rough(name)]
    if name not in table.titles:
        # Whoever asks for both `t` and `T` means two columns.
        found = [column for column in found if table.titles[column] not in request.names]
        if len(found) > 1:
            found = [column for column in found if _has_values(table, column)]
        loose = _loose_column(table, name, request) if len(similar) > len(found) or not found else []
        if found and loose and found != loose:
            table.warnings.append(f"the column {name} is empty; {shown(table.titles[loose[0]])} is another name")
        found = found or loose
    if len(found) == 1:
        if is_inexact(name, title := table.titles[found[0]]):
            table.warnings.append(f"the column {shown(title)} is read for {name}; {FULL_NAME}")
        return found[0]

    if not found and UNCALCULATED in table.titles:
        raise DataError(f"{request.where}, header: {RECALCULATE}")
    if found or name in request.required:
        listed = ", ".join(shown(title) for title in (similar or table.titles)[:20] if title)
        raise DataError(f"{request.where}: expected one column {name}, found {listed}; correct columns= or the header")
    if similar:
        table.warnings.append(
            f"the column {name} is missing and gets its default; to read a similar column ({few(similar)}), give its "
            "full name"
        )
    return None


def _loose_column(table: Table, name: str, request: Request) -> list[int]:
    """Return the result of `loosely_titled`, unless another requested name may mean that column."""
    found = loosely_titled(table.titles, name, lambda column: _has_values(table, column))
    titles = [table.titles[column] for column in found]
    return [] if any(loosely_titled(titles, other) for other in request.names if other != name) else found


def _has_values(table: Table, column: int) -> bool:
    return any(to_text(cell) not in MISSING for block in table.blocks() for cell in block.columns[column])


def _cell_error(request: Request, row: int, name: str, problem: str) -> DataError:
    return DataError(f"{request.where}, row {row + 1} below the header, column {name}: {problem}")


def _read_text(
    table: Table, places: list[int | None], request: Request, defaults: Mapping[str, float | str]
) -> np.ndarray:
    parts = [np.empty((0, len(places)), str)]
    start = 0
    for block in table.blocks():
        count = len(block)
        columns = []
        for name, place in zip(request.names, places, strict=True):
            texts = [""] * count if place is None else _texts(block.columns[place], is_typed=not table.separator)
            if UNCALCULATED in texts:
                raise _cell_error(request, start + texts.index(UNCALCULATED), name, RECALCULATE)

            for row in [row for row, text in enumerate(texts) if text in MISSING]:
                if defaults.get(name) is not None:
                    texts[row] = str(defaults[name])
                # A format with types has its own null, so its NA may be Namibia. #N/A is an error value.
                elif table.separator or texts[row][:1] in ("", "#"):
                    raise _cell_error(request, start + row, name, _EMPTY)
            columns.append(texts)
        parts.append(np.array(columns, str).reshape(len(places), count).T)
        start += count
    return np.concatenate(parts)


def _texts(cells: np.ndarray, is_typed: bool) -> list[str]:
    def typed_text(cell: Any) -> str:
        if isinstance(cell, float | np.floating):
            # A column of integers with gaps is stored as floats.
            return "" if np.isnan(cell) else str(cell).removesuffix(".0")
        return to_text(cell)

    return list(map(typed_text if is_typed else to_text, cells))


def _read_numbers(table: Table, places: list[int | None], request: Request, decimal: str) -> np.ndarray:
    """Return float32 (rows, columns), with NaN for missing cells."""
    parts: list[tuple[slice, int, Numbers]] = []
    present = {column: place for column, place in enumerate(places) if place is not None}
    decimal_mark = DecimalMark(table, decimal)
    last_rows: deque[Sequence[Any]] = deque(maxlen=SEARCH_ROWS)
    count = 0
    for block in table.blocks():
        rows = slice(count, count + len(block))
        for column, place in present.items():
            numbers = Numbers(block.columns[place])
            decimal_mark.observe(numbers)
            parts.append((rows, column, numbers))
        last_rows.extend(block.last_rows(SEARCH_ROWS))
        count = rows.stop

    mark, warnings = decimal_mark.decide(request.where)
    table.warnings += warnings
    values = np.full((count, len(places)), np.nan, np.float32, order="F")
    for rows, column, numbers in parts:
        name = request.names[column]
        try:
            with np.errstate(over="raise"):
                values[rows, column] = numbers.values(mark)
        except FloatingPointError:
            raise DataError(f"{request.where}, column {name}: a value is too large for float32; rescale it") from None
        except NotANumber as error:
            row, cell = error.args
            notation = "" if is_word(cell) else f' with decimal="{mark}"'
            problem = RECALCULATE if cell == UNCALCULATED else f"{shown(cell)} is not a number{notation}; correct it"
            raise _cell_error(request, rows.start + row, name, problem) from None

    if infinite := [name for name, column in zip(request.names, values.T, strict=True) if np.isinf(column).any()]:
        table.warnings.append(f"{few(infinite)}: has infinite values, which no training can use; replace them")
    if "totals" not in request.rules.keep:
        table.warnings += check_totals(values, list(last_rows), request.where)
    return values


def _fill(values: np.ndarray, request: Request, defaults: Mapping[str, float | str]) -> None:
    for name, column in zip(request.names, values.T, strict=True):
        if (is_missing := np.isnan(column)).any():
            if defaults.get(name) is None:
                raise _cell_error(request, int(is_missing.argmax()), name, _EMPTY)
            try:
                column[is_missing] = float(defaults[name])
            except TypeError, ValueError:
                raise UsageError(f"read_table: defaults has {defaults[name]!r} for {name}; give a number") from None
