"""Locates the values of a binary Parquet column, so that one image can be read without its row group.

pyarrow reads a row group only from its start. But a column is a sequence of pages, each with a header in Thrift's
compact protocol, and a plain or dictionary page holds its values one after the other, each behind its length.

This module does not decode which row has which value. pyarrow does, and the two are matched by a hash. So a page that
is not understood here cannot give a wrong image; its values are merely not located.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import xxhash

from degan.data.archives.member import Block, read_block
from degan.data.names import shown
from degan.errors import DataError

# pyarrow holds a whole page in memory.
MAX_PAGE_BYTES = 2**30
# Each read decompresses its page. That is fast if the page is small, or if it has few images, which are slow to decode.
SMALL_PAGE_BYTES = 4 * 2**20
_MEDIUM_PAGE_BYTES = 32 * 2**20
_FEW_VALUES = 128

_CODECS = {"UNCOMPRESSED": "", "SNAPPY": "snappy", "GZIP": "gzip", "BROTLI": "brotli", "ZSTD": "zstd"}
# The fields of a PageHeader.
_SIZE, _STORED_SIZE, _DATA, _DICTIONARY, _DATA_V2 = 2, 3, 5, 7, 8
# The fields of the three inner headers.
_COUNT, _ENCODING = 1, 2
_V2_ENCODING, _V2_DEFINITION_BYTES, _V2_REPETITION_BYTES, _V2_IS_COMPRESSED = 4, 5, 6, 7
_PLAIN = 0
# Thrift's types.
_TRUE, _FALSE, _I16, _I32, _I64, _BINARY, _STRUCT = 1, 2, 4, 5, 6, 8, 12


class _Page(NamedTuple):
    """A page of plain values. With `has_levels`, definition levels precede them."""

    block: Block
    values: int
    has_levels: bool = False

    @property
    def is_fast(self) -> bool:
        limit = _MEDIUM_PAGE_BYTES if self.values <= _FEW_VALUES else SMALL_PAGE_BYTES
        return not self.block.codec or (self.block.codec in _CODECS.values() and self.block.size <= limit)


def digest(content: bytes) -> bytes:
    return xxhash.xxh3_128_digest(content)


def locate(path: Path, chunk: Any, is_nullable: bool) -> dict[bytes, tuple[Block, int]]:
    """Return, by `digest`, the block of each value that is fast to read, and its offset in that block.

    Args:
        chunk: pyarrow's `ColumnChunkMetaData`.
    """
    with open(path, "rb") as stream:
        pages = [page for page in _plain_pages(path, stream, chunk, is_nullable) if page.is_fast]

    places = {}
    for block, _, has_levels in pages:
        content = read_block(str(path), block)
        end = 4 + int.from_bytes(content[:4], "little") if has_levels else 0
        while (start := end + 4) <= len(content):
            size = int.from_bytes(content[end:start], "little")
            end = start + size
            place = (block, start) if block.codec else (Block(block.offset + start, size, size), 0)
            places[digest(content[start:end])] = place
    return places


def _plain_pages(path: Path, stream: BinaryIO, chunk: Any, is_nullable: bool) -> Iterator[_Page]:
    codec = _CODECS.get(chunk.compression, chunk.compression)
    position = chunk.dictionary_page_offset or chunk.data_page_offset
    end = position + chunk.total_compressed_size
    while position < end:
        stream.seek(position)
        header = _read_struct(stream)
        block = Block(stream.tell(), header.get(_STORED_SIZE, -1), header.get(_SIZE, -1), codec)
        position = block.offset + block.stored_size
        if min(block.size, block.stored_size) < 0 or position > end:
            raise ValueError("invalid page header")
        if block.size > MAX_PAGE_BYTES:
            rows = max(1, min(_FEW_VALUES, chunk.num_values * _MEDIUM_PAGE_BYTES // block.size))
            raise DataError(
                f"{shown(path)} has a page that is too large ({block.size:,} bytes; the limit is {MAX_PAGE_BYTES:,}); "
                f"write it with smaller row groups, such as row_group_size={rows}"
            )

        if inner := header.get(_DICTIONARY):
            yield _Page(block, inner[_COUNT])
        elif (inner := header.get(_DATA)) and inner[_ENCODING] == _PLAIN:
            yield _Page(block, inner[_COUNT], is_nullable)
        elif (inner := header.get(_DATA_V2)) and inner[_V2_ENCODING] == _PLAIN:
            levels = inner[_V2_DEFINITION_BYTES] + inner[_V2_REPETITION_BYTES]
            used = codec if inner.get(_V2_IS_COMPRESSED, True) and block.size > levels else ""
            values = Block(block.offset + levels, block.stored_size - levels, block.size - levels, used)
            yield _Page(values, inner[_COUNT])


def _read_struct(stream: BinaryIO) -> dict[int, Any]:
    """Read the fields of a Thrift struct by their IDs, except binary ones. Page headers have no other types."""
    fields: dict[int, Any] = {}
    field = 0
    while head := int.from_bytes(stream.read(1), "little"):
        delta, kind = divmod(head, 16)
        field = field + delta if delta else _read_signed(stream)
        if kind in (_TRUE, _FALSE):
            fields[field] = kind == _TRUE
        elif kind in (_I16, _I32, _I64):
            fields[field] = _read_signed(stream)
        elif kind == _BINARY:
            stream.seek(_read_varint(stream), 1)
        elif kind == _STRUCT:
            fields[field] = _read_struct(stream)
        else:
            raise ValueError("invalid page header")
    return fields


def _read_signed(stream: BinaryIO) -> int:
    zigzag = _read_varint(stream)
    return (zigzag >> 1) ^ -(zigzag & 1)


def _read_varint(stream: BinaryIO) -> int:
    value = 0
    for shift in range(0, 70, 7):
        byte = int.from_bytes(stream.read(1), "little")
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value
    raise ValueError("invalid page header")
