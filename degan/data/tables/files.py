"""Reads the files that hold tables: text, which may be compressed, JSON Lines, workbooks and Parquet."""

import importlib
import warnings
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from degan.data.names import error_line, few
from degan.data.tables.cells import UNCALCULATED
from degan.errors import DataError
from degan.utils import text_files
from degan.utils.installing import install_command

PARQUET = (".parquet", ".pq")
# By suffix, the module that opens it. Python may be built without some of them.
_COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zip": "zipfile"}


class Sheet(NamedTuple):
    """A sheet's values, and the (row, column) indices of those that come from formulas."""

    rows: list[list[Any]]
    formulas: set[tuple[int, int]]


def format_of(path: Path, where: str) -> str:
    """Return the suffix that names a file's format. Raises DataError for a format that degan does not read."""
    suffix = (path.with_suffix("") if path.suffix.lower() in _COMPRESSIONS else path).suffix.lower()
    if suffix in (".xls", ".ods"):
        raise DataError(f"{where}: degan does not read this format; save the list as .xlsx or .csv")
    return suffix


def read_text(path: Path, where: str) -> tuple[str, str]:
    """Return a file's text, and the code page in which it was read; "" for ASCII and Unicode. Raises UsageError."""
    import chardet  # Most workers read no table.

    is_compressed = path.suffix.lower() in _COMPRESSIONS and path.is_file()
    content = _decompress(path, where) if is_compressed else text_files.read_bytes(path, where)
    encoding = chardet.detect(content, max_bytes=len(content) + 1, compat_names=False)["encoding"] or "utf-8"
    return text_files.decode_text(content, where, encoding), "" if encoding.startswith(("ascii", "utf")) else encoding


def _decompress(path: Path, where: str) -> bytes:
    try:
        if path.suffix.lower() != ".zip":
            with importlib.import_module(_COMPRESSIONS[path.suffix.lower()]).open(path, "rb") as stream:
                return bytes(stream.read())
        with zipfile.ZipFile(path) as archive:
            names = [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX/" not in name]
            if len(names) == 1:
                return archive.read(names[0])
    except Exception as error:  # each library has its own exception types
        raise DataError(f"{where} cannot be decompressed ({error_line(error)}); copy or save it again") from None
    raise DataError(f"{where}: expected one file in the archive, found {few(names) or 'none'}; extract the table")


def json_rows(text: str, where: str) -> list[list[Any]]:
    """Return the keys of JSON Lines, and then the values of each line. Raises DataError."""
    decode = msgspec.json.Decoder(dict[str, Any]).decode
    try:
        lines = [decode(line) for line in text.split("\n") if line.strip()]
    except msgspec.MsgspecError as error:
        raise DataError(
            f"{where} is not a label list or a table ({error_line(error)}); correct it, or move it away"
        ) from None
    keys = list(dict.fromkeys(key for line in lines for key in line))
    return [keys, *(list(map(line.get, keys)) for line in lines)]


def parquet_columns(path: Path, where: str, is_wanted: Callable[[str], bool]) -> tuple[list[str], list[np.ndarray]]:
    """Return all titles and columns of a Parquet file. Unwanted columns are not read, and hold NaN."""
    parquet = import_library("pyarrow.parquet", "parquet", where)
    try:
        with parquet.ParquetFile(path.absolute()) as file:
            titles = file.schema_arrow.names
            table = file.read(list(filter(is_wanted, titles)))
            unread = np.broadcast_to(np.nan, file.metadata.num_rows)
        return titles, [_to_array(table[title]) if is_wanted(title) else unread for title in titles]
    except Exception as error:  # pyarrow raises many exception types
        raise DataError(f"{where} is not a readable Parquet file ({error_line(error)}); save it again") from None


def _to_array(column: Any) -> np.ndarray:
    types = importlib.import_module("pyarrow.types")
    if types.is_floating(column.type) or types.is_integer(column.type) or types.is_boolean(column.type):
        values = np.asarray(column)
        # With nulls, integers become floats, which would round a long ID.
        if not (types.is_integer(column.type) and column.null_count and (np.abs(values) >= 2**53).any()):
            return values
    return np.fromiter(column.to_pylist(), object)


def sheets(path: Path, where: str, sheet: str | int | None = None) -> dict[str, Sheet]:
    """Return each visible sheet by its name, or only `sheet`. Raises DataError."""
    pages = _workbook(path, where, data_only=False).worksheets
    if sheet is None:
        chosen = [page for page in pages if page.sheet_state == "visible"]
    elif not (chosen := [page for index, page in enumerate(pages) if sheet in (page.title, index)]):
        names = ", ".join(repr(page.title) for page in pages)
        raise DataError(f"{where} has no sheet {sheet!r}; pass sheet= with one of {names}")

    # openpyxl gives either the formulas or their stored values.
    formulas = [cell for page in chosen for row in page.iter_rows() for cell in row if cell.data_type == "f"]
    if formulas:
        book = _workbook(path, where, data_only=True)
        for cell in formulas:
            stored = book[cell.parent.title][cell.coordinate]
            # A stored empty string is None too, but has another type.
            cell.value = UNCALCULATED if stored.value is None and stored.data_type == "n" else stored.value

    found = {page.title: Sheet(_sheet_rows(page), set()) for page in chosen}
    for cell in formulas:
        found[cell.parent.title].formulas.add((cell.row - 1, cell.column - 1))
    return found


def _workbook(path: Path, where: str, data_only: bool) -> Any:
    openpyxl = import_library("openpyxl", "medical", where)
    try:
        # It warns of styles and extensions that it drops.
        with warnings.catch_warnings(), open(path, "rb") as stream:
            warnings.simplefilter("ignore")
            return openpyxl.load_workbook(stream, data_only=data_only)
    except Exception as error:  # openpyxl raises many exception types
        raise DataError(f"{where} is not a readable workbook ({error_line(error)}); save it again as .xlsx") from None


def _sheet_rows(sheet: Any) -> list[list[Any]]:
    """Return a sheet's cells. Vertically merged cells all get the displayed value."""
    rows = list(map(list, sheet.iter_rows(min_row=1, min_col=1, values_only=True)))
    for merged in sheet.merged_cells.ranges:
        for row in rows[merged.min_row : merged.max_row]:
            row[merged.min_col - 1] = rows[merged.min_row - 1][merged.min_col - 1]
    return rows


def import_library(module: str, extra: str, where: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError:
        raise DataError(f"{where} needs {module}; install it with {install_command(extra)}") from None
