"""A member of an archive: the location of its bytes, and how to read them."""

import contextlib
import functools
import glob
import importlib
import io
import os
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from degan.data.guesses import as_yaml
from degan.data.names import error_line, shown
from degan.errors import DataError, os_errors

# A member is read in one piece, so this also limits what a decompression bomb can allocate.
MAX_MEMBER_BYTES = 256 * 2**20
DOWNLOAD_AGAIN = "download or write the file again"
UNPACK = "unpack the archive and set data.root to the folder"
# The cell of a list, an object or a long text, none of which can be a label or a patient ID.
NOT_SCALAR = "\0"
_MAX_CELL_CHARACTERS = 256


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A range of a file that is decompressed in one piece, to `size` bytes.

    Attributes:
        codec: "" for none, the number of a zip file's compression method, or the name of a codec of pyarrow.
        is_copy: whether the range is in the cache's copy of the archive.
    """

    offset: int
    stored_size: int
    size: int
    codec: str | int = ""
    is_copy: bool = False


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file in a zip or tar file, or an image in a Parquet file.

    Attributes:
        raw_name: its path in the archive, which may not be UTF-8.
        start: its offset in the decompressed block.
        problem: why it cannot be read, with the fix. Only a read reports that, so unused members do no harm.
        link: the path of the image, if a Parquet row stores that instead of the bytes. It has no `crc`.
        archive, file: the path of the archive, and of the file that holds the block; `index` sets them.
    """

    raw_name: bytes
    size: int = 0
    crc: int = 0
    block: Block = Block(0, 0, 0)
    start: int = 0
    problem: str = ""
    link: str = ""
    archive: str = ""
    file: str = ""

    @property
    def name(self) -> str:
        return os.fsdecode(self.raw_name)

    def read(self) -> bytes:
        """Return the content. Raises DataError."""
        if self.problem:
            raise self.error(self.problem)
        try:
            if self.size == self.block.size:
                content = read_block(self.file, self.block)
            else:
                page = _read_page(self.file, self.block, os.stat(self.file).st_ctime_ns)
                content = page[self.start : self.start + self.size]
        except ImportError as error:
            raise self.error(f"needs the module {error.name}; install it") from None
        except Exception as error:  # Each codec has its own exception types.
            if isinstance(error, OSError) and error.errno is not None:
                raise DataError(
                    f"{shown(self.file)} cannot be read ({error.strerror}); keep it readable during a run, and start "
                    "again"
                ) from None
            raise self.error(f"is damaged ({error_line(error)}); {DOWNLOAD_AGAIN}") from None
        if len(content) != self.size or (not self.link and zlib.crc32(content) != self.crc):
            raise self.error(f"is damaged, or has changed since the start (wrong checksum); {DOWNLOAD_AGAIN}")
        return content

    def error(self, problem: str) -> DataError:
        pattern = as_yaml(glob.escape(shown(f"{os.path.basename(self.archive)}/{self.name}")))
        return DataError(f"{shown(self.archive)}: {shown(self.name)} {problem}, or add {pattern} to data.exclude")


class Listing(msgspec.Struct):
    """The members of an archive.

    Attributes:
        columns: the other columns of a Parquet file, with one cell per member.
        class_columns: the titles of those that Hugging Face declares as a `ClassLabel`.
        guessed_names: the stored names of a zip file whose encoding is unknown.
    """

    members: list[Member]
    columns: dict[str, list[str]] = {}
    class_columns: list[str] = []
    guessed_names: list[bytes] = []


class ListingOptions(NamedTuple):
    """What a listing depends on, besides its archive."""

    image_column: str | None
    zip_encoding: str | None


# Stores content to which its archive gives no random access.
Copy = Callable[[bytes], Block]


def oversized(name: bytes, size: int) -> Member:
    return Member(name, problem=f"is too large ({size:,} bytes; the limit is {MAX_MEMBER_BYTES:,}); {UNPACK}")


def to_cell(value: object) -> str:
    """Convert a value of Parquet or JSON to the cell of a label list; "" if it is missing."""
    if value is None or value != value:
        return ""
    if isinstance(value, list | dict | bytes):
        return NOT_SCALAR
    text = str(int(value) if isinstance(value, float) and value.is_integer() else value).strip()
    return text if len(text) <= _MAX_CELL_CHARACTERS else NOT_SCALAR


def open_file(path: Path, member: Member | None) -> BinaryIO:
    """Open the member, or else the file at `path`."""
    return open(path, "rb") if member is None else io.BytesIO(member.read())


@contextlib.contextmanager
def on_disk(path: Path, member: Member | None) -> Iterator[Path]:
    """Yield `path`, or a temporary file with the member's content, for a reader that takes no stream."""
    if member is None:
        yield path
        return
    with contextlib.ExitStack() as stack:
        with os_errors(f"cannot write a temporary copy of {shown(path)}", "set TMPDIR to another folder", DataError):
            file = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="degan-"))) / path.name
            file.write_bytes(member.read())
        yield file


def read_block(file: str, block: Block) -> bytes:
    """Read a block, and decompress no more than it declares. The codecs may raise any exception."""
    # The default buffer would read far beyond a small image.
    with open(file, "rb", buffering=512) as stream:
        stream.seek(block.offset)
        if isinstance(block.codec, int):
            # `ZipFile.open` returns this reader, but needs the whole directory in each process.
            info = zipfile.ZipInfo()
            info.compress_type = block.codec
            info.compress_size = block.stored_size
            info.file_size = block.size
            return zipfile.ZipExtFile(stream, "r", info).read(block.size)
        stored = stream.read(block.stored_size)

    if not block.codec:
        return stored
    return bytes(importlib.import_module("pyarrow").decompress(stored, block.size, block.codec, asbytes=True))


@functools.lru_cache(maxsize=3)
def _read_page(file: str, block: Block, ctime_ns: int) -> bytes:
    """Read a block with several members. `ctime_ns` keeps the pages of a rewritten file apart."""
    return read_block(file, block)
