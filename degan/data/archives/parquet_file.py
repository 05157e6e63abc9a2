"""Lists the images of a Parquet file, with its other columns.

Hugging Face stores an image as a struct of `bytes` and `path`, and the names of a `ClassLabel` in the schema's
metadata. A plain binary column works too. The member of row 7 is called `row7/NAME`, or `row7` if it has no path.
"""

import importlib
import json
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from degan.data.archives import parquet_pages
from degan.data.archives.member import MAX_MEMBER_BYTES, NOT_SCALAR, Copy, Listing, Member, to_cell
from degan.data.names import few, shown
from degan.data.tables.files import import_library
from degan.errors import DataError

_BATCH_ROWS = 16
_CELL_BATCH_ROWS = 1024
_BUFFER_BYTES = 2**20
_BINARY_TYPES = ("binary", "large_binary", "binary_view")


def read(path: Path, copy: Copy, image_column: str | None) -> Listing:
    """List no members if no column has images. pyarrow may raise any exception for a damaged file."""
    parquet = import_library("pyarrow.parquet", "parquet", shown(path))
    # With the default options, pyarrow loads a whole row group.
    options = {"buffer_size": _BUFFER_BYTES, "pre_buffer": False, "page_checksum_verification": True}
    with open(path, "rb") as stream, parquet.ParquetFile(stream, **options) as file:
        schema = file.schema_arrow
        features = _features(schema)
        binary = [field.name for field in schema if _holds_bytes(field.type)]
        declared = [title for title in binary if features.get(title, {}).get("_type") == "Image"]
        if not binary:
            return Listing([], {title: [] for title in schema.names})
        if image_column is None and len(declared or binary) == 1:
            (image_column,) = declared or binary
        if image_column is None or image_column not in binary:
            problem = "several image columns" if image_column is None else f"no image column {image_column!r}"
            raise DataError(f"{shown(path)} has {problem}; set data.file_column to one of {few(binary)}")

        members = list(_members(path, file, image_column, copy))
        names = {title: one.get("names") for title, one in features.items() if one.get("_type") == "ClassLabel"}
        columns = {one.name: _cells(file, one, names.get(one.name)) for one in schema if one.name not in binary}
    importlib.import_module("pyarrow").default_memory_pool().release_unused()
    return Listing(members, columns, [title for title in columns if title in names])


def _features(schema: Any) -> dict[str, dict[str, Any]]:
    metadata = json.loads((schema.metadata or {}).get(b"huggingface", b"{}"))
    features = metadata.get("info", {}).get("features") or {}
    return {title: feature for title, feature in features.items() if isinstance(feature, dict)}


def _holds_bytes(kind: Any) -> bool:
    return str(kind) in _BINARY_TYPES or any(kind.field(index).name == "bytes" for index in range(kind.num_fields))


def _members(path: Path, file: Any, title: str, copy: Copy) -> Iterator[Member]:
    leaves = [file.schema.column(index) for index in range(file.metadata.num_columns)]
    leaf = next(index for index, one in enumerate(leaves) if one.path in (title, f"{title}.bytes"))
    row = 0
    for group in range(file.num_row_groups):
        metadata = file.metadata.row_group(group)
        if not metadata.num_rows:
            continue
        places = parquet_pages.locate(path, metadata.column(leaf), leaves[leaf].max_definition_level > 0)
        batches = file.iter_batches(_BATCH_ROWS, [group], [title], use_threads=False)
        for value in (value for batch in batches for value in batch.column(0).to_pylist()):
            content, source = (value["bytes"], value.get("path")) if isinstance(value, dict) else (value, None)
            base_name = (source or "").replace("\\", "/").rpartition("/")[2]
            name = f"row{row}/{base_name}".rstrip("/").encode()
            if content is None and source:
                yield Member(name, link=source)
            elif not content:
                yield Member(name, problem="has no image; remove the row")
            elif len(content) > MAX_MEMBER_BYTES:
                sizes = f"{len(content):,} bytes; the limit is {MAX_MEMBER_BYTES:,}"
                yield Member(name, problem=f"is too large ({sizes}); remove the row")
            else:
                block, start = places.get(parquet_pages.digest(content)) or (copy(content), 0)
                yield Member(name, len(content), zlib.crc32(content), block, start)
            row += 1
    if row != file.metadata.num_rows:
        raise ValueError(f"expected {file.metadata.num_rows:,} rows, found {row:,}")


def _cells(file: Any, field: Any, names: list[str] | None) -> list[str]:
    """Read a column. A `ClassLabel` has `names`, and is negative in a row without a label."""
    rows: int = file.metadata.num_rows
    if field.type.num_fields or str(field.type).startswith("extension<datasets") or not rows:
        return [NOT_SCALAR] * rows

    cells = []
    for batch in file.iter_batches(_CELL_BATCH_ROWS, columns=[field.name], use_threads=False):
        for value in batch.column(0).to_pylist():
            if names and isinstance(value, int):
                if value >= len(names):
                    raise ValueError(f"the column {field.name} has the label {value}, but only {len(names)} names")
                cells.append(str(names[value]) if value >= 0 else "")
            else:
                cells.append(to_cell(value))
    if len(cells) != rows:
        raise ValueError(f"expected {rows:,} rows in the column {field.name}, found {len(cells):,}")
    return cells
