"""Opens a table of any format as a header and blocks of cases."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from degan.data.names import few, shown
from degan.data.tables import files
from degan.data.tables.cells import Block, to_text, trimmed
from degan.data.tables.delimited import NO_SEPARATOR, Delimited
from degan.data.tables.headers import SEARCH_ROWS, Header, as_named, find_header, loosely_titled, rough, titled
from degan.data.tables.numbers import is_word
from degan.data.tables.rows import RowFilter, RowFormat, RowRules, numeric_columns
from degan.errors import DataError, UsageError


@dataclass(frozen=True)
class Request:
    """What the user asks of a file. `where` is the prefix of messages; `required` are the names without defaults."""

    where: str
    names: Sequence[str]
    required: Collection[str]
    sheet: str | int | None
    rules: RowRules


@dataclass
class Table:
    """An open table.

    Attributes:
        blocks: iterates over the cases; each call starts again.
        separator: that of a CSV file; "" if the cells have types.
        code_page: see `files.read_text`.
        row_warnings: those of the latest complete pass over the blocks.
        wanted: the requested columns once they are found, and whether each has a default.
    """

    titles: list[str]
    blocks: Callable[[], Iterable[Block]]
    separator: str = ""
    code_page: str = ""
    warnings: list[str] = field(default_factory=list)
    row_warnings: list[str] = field(default_factory=list)
    wanted: dict[int, bool] = field(default_factory=dict)

    @property
    def has_points(self) -> bool:
        """Whether the format suggests decimal points."""
        return self.separator in ("", ",", " ", NO_SEPARATOR)


def open_table(path: Path, request: Request) -> Table | None:
    """Open a file by its suffix; None if it is empty. Raises UsageError."""
    where = request.where
    suffix = files.format_of(path, where)
    if suffix == ".xlsx":
        return _open_workbook(path, request)
    if request.sheet is not None:
        raise UsageError(f"{where}: only an .xlsx file has sheets; remove sheet=")
    if (suffix in files.PARQUET and request.rules.skip) or (suffix == ".jsonl" and {*request.rules.skip} - {"missing"}):
        raise UsageError(f"{where}: in this format every row is data; remove skip=")

    if suffix in files.PARQUET:
        wanted = set(map(rough, request.names))
        titles, columns = files.parquet_columns(path, where, lambda title: rough(to_text(title)) in wanted)
        return Table(list(map(to_text, titles)), lambda: [Block(columns)]) if columns and len(columns[0]) else None

    text, code_page = files.read_text(path, where)
    table = _open_json(text, request) if suffix == ".jsonl" else _open_csv(text, request)
    if table:
        names = set(map(rough, request.names))
        table.titles = [as_named(title, code_page, lambda one: rough(one) in names) for title in table.titles]
        table.code_page = code_page
    return table


def _open_json(text: str, request: Request) -> Table | None:
    keys, *rows = files.json_rows(text, request.where)
    header = Header(0, list(map(to_text, keys)), 0)
    return _below_header(header, [keys], lambda: [rows], RowFormat(has_records=True), request) if keys else None


def _open_csv(text: str, request: Request) -> Table | None:
    content = Delimited(text, request.where, request.names)
    if (header := content.header) is None:
        return None
    first = list(islice(content.rows(), header.row + SEARCH_ROWS))
    numeric = numeric_columns(row for row in first[header.row + 1 :] if row != first[header.row])
    table = _below_header(header, first, lambda: content.blocks(header), RowFormat(content.separator, numeric), request)
    table.separator = content.separator
    if content.separator == " ":
        rows = (row for row in islice(content.rows(), header.row, None) if row and not row[0].startswith("#"))
        if short := next((row for row in rows if len(row) < len(header.titles)), None):
            table.warnings.append(f"spaces do not show which cells the row {few(short)} lacks; write NA for them")

    # NumPy writes the header as a comment.
    title = table.titles[0]
    bare = title.lstrip("# ")
    if bare and not titled(table.titles[1:], bare) and not titled(request.names, title):
        table.titles[0] = bare
    return table


def _open_workbook(path: Path, request: Request) -> Table | None:
    """Open the only sheet that has the required columns, or else the closest one, for the error about its columns."""
    book = files.sheets(path, request.where, request.sheet)
    sheets = {name: sheet.rows for name, sheet in book.items()}
    headers = {name: header for name, rows in sheets.items() if (header := find_header(rows, request.names))}
    if not headers:
        return None

    def fit(name: str) -> tuple[bool, ...]:
        row, titles, matches = headers[name]
        has_rows = any(map(trimmed, sheets[name][row + 1 :]))
        inexact = [one for one in request.required if not titled(titles, one)]
        return matches > 0, all(loosely_titled(titles, one) for one in inexact), has_rows, not inexact

    def is_notes(name: str) -> bool:
        rows = (list(filter(None, trimmed(row))) for row in sheets[name])
        return all(len(cells) < 2 and all(map(is_word, cells)) for cells in rows)

    best = max(map(fit, headers))
    fitting = [name for name in headers if fit(name) == best]
    name, *others = [name for name in fitting if not is_notes(name)] or fitting
    if others:
        problem = "several sheets" if all(best[:3]) else "no sheet"
        raise DataError(
            f"{request.where} has {problem} with data in the columns {few(request.names)}; "
            f"pass sheet= with one of {few(fitting)}"
        )

    header = headers[name]
    row_format = RowFormat(filled_down=_filled_down(book[name], header))
    table = _below_header(header, sheets[name], lambda: [sheets[name][header.row + 1 :]], row_format, request)
    if len(fitting) > 1:
        table.warnings.append(f"of the sheets {few(fitting)}, only {shown(name)} is read; pass sheet= to choose")
    return table


def _filled_down(sheet: files.Sheet, header: Header) -> range:
    """Return the rows at the end that have only formulas, counted from the first row below the header.

    Formulas are data if they fill every column, as in a series from a typed first row, or if few rows have typed cells.
    """
    start = header.row + 1
    rows = sheet.rows[start:]
    formulas = {(row - start, column) for row, column in sheet.formulas if row >= start}
    if not formulas:
        return range(0)

    cells = {(index, column) for index, row in enumerate(rows) for column, cell in enumerate(row) if to_text(cell)}
    typed = cells - formulas
    inputs = {column for _, column in typed if column < len(header.titles)} - {column for _, column in formulas}
    typed_rows = {row for row, _ in typed}
    end = max(typed_rows, default=0) + 1
    is_mostly_typed = 2 * len(typed_rows) > len({row for row, _ in cells if row < end})
    return range(end, len(rows)) if inputs and is_mostly_typed else range(0)


def _below_header(
    header: Header,
    first_rows: list[list[Any]],
    rows: Callable[[], Iterable[Sequence[list[Any]]]],
    row_format: RowFormat,
    request: Request,
) -> Table:
    """Return the table of a format whose rows are not all cases."""
    warnings = []
    above = trimmed(first_rows[header.row - 1]) if header.row else []
    if len(above) >= len(header.titles) and all(above[1:]) and not above[0].startswith("#"):
        warnings.append(f"the row {few(header.titles)} is taken as the header, and the rows above it are skipped")

    def blocks() -> Iterator[Block]:
        selection = RowFilter(first_rows[header.row], table.wanted, row_format, request.rules, request.where)
        yield from selection.cases(rows())
        table.row_warnings = list(selection.warnings())

    table = Table(list(header.titles), blocks, warnings=warnings)
    return table
