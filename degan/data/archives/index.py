"""Lists an archive, and caches the listing in `$DEGAN_CACHE/archives` until the file changes.

Members without fast random access are copied into one file beside the listing. One process lists an archive while the
others on its machine wait.
"""

import contextlib
import logging
import os
import re
import time
from pathlib import Path
from typing import BinaryIO

import msgspec

from degan.data.archives import parquet_file, tar_file, zip_file
from degan.data.archives.member import (
    DOWNLOAD_AGAIN,
    MAX_MEMBER_BYTES,
    Block,
    Copy,
    Listing,
    ListingOptions,
    Member,
    oversized,
)
from degan.data.folder.check import MIN_CACHE_AGE_NS, cache_file, cache_lock
from degan.data.names import error_line, shown
from degan.errors import CacheError, DataError, UsageError, os_errors
from degan.utils.atomic import PRIVATE, temporary_path, write_atomically

log = logging.getLogger(__name__)

VERSION = 2  # The format version of the cached listings.
ZIP, TAR, PARQUET = "zip", "tar", "Parquet"
SUFFIX = re.compile(r"\.(?:(?P<zip>zip)|(?P<tar>tar(?:\.gz|\.bz2|\.xz)?|tgz)|(?P<Parquet>parquet|pq))$", re.IGNORECASE)
_LFS_POINTER = b"version https://git-lfs"
_CACHE_FIX = "set DEGAN_CACHE to a writable folder with enough space"


class _Cached(msgspec.Struct):
    marks: tuple[int, ...]
    listing: Listing
    copied_bytes: int


def format_of(name: str) -> str | None:
    """Return ZIP, TAR or PARQUET; None for the name of any other file."""
    match = SUFFIX.search(name)
    return match.lastgroup if match else None


def read(path: Path, options: ListingOptions) -> tuple[Listing, os.stat_result]:
    """Return an archive's listing and status. Raises UsageError if it is unreadable or damaged."""
    with os_errors(f"{shown(path)} cannot be read", "restore it, or add it to data.exclude", DataError):
        status = path.stat()
        with open(path, "rb") as stream:
            start = stream.read(len(_LFS_POINTER))
    if start == _LFS_POINTER:
        raise DataError(f"{shown(path)} is a Git LFS pointer, not the data; run git lfs pull in its repository")

    marks = status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino
    variants = {PARQUET: options.image_column, ZIP: options.zip_encoding}
    cache = cache_file(path, f"{VERSION}:{variants.get(format_of(path.name) or TAR)}:", "archives")
    copy_path = cache.with_suffix(".bin") if cache else None
    with cache_lock(cache):
        listing = _load(cache, marks) if cache else None
        if listing is None:
            is_settled = status.st_mtime_ns < time.time_ns() - MIN_CACHE_AGE_NS
            with contextlib.closing(_CopyWriter(path, copy_path)) as writer:
                listing = _list(path, writer.add, options)
                writer.commit()
            if cache and is_settled:
                _save(cache, _Cached(marks, listing, writer.size))

    archive = str(path)
    copy = str(copy_path)
    listing.members = [
        _follow_link(one, archive)
        if one.link
        else msgspec.structs.replace(one, archive=archive, file=copy if one.block.is_copy else archive)
        for one in listing.members
    ]
    return listing, status


def _follow_link(member: Member, archive: str) -> Member:
    """Locate a linked image. A relative path starts at the archive's folder or, as in `datasets`, the current one."""
    file = next(filter(os.path.isfile, [os.path.join(os.path.dirname(archive), member.link), member.link]), None)
    if file is None:
        problem = (
            f"has only the path of its image, and there is no {shown(member.link)}; restore it, write the dataset as "
            "dataset.with_format('arrow').map(datasets.table.embed_table_storage, batched=True)"
        )
        return Member(member.raw_name, problem=problem, archive=archive)
    if (size := os.path.getsize(file)) > MAX_MEMBER_BYTES:
        return msgspec.structs.replace(oversized(member.raw_name, size), archive=archive)
    return msgspec.structs.replace(member, size=size, block=Block(0, size, size), archive=archive, file=file)


def _list(path: Path, copy: Copy, options: ListingOptions) -> Listing:
    log.info("listing %s", shown(path))
    kind = format_of(path.name)
    try:
        if kind == PARQUET:
            return parquet_file.read(path, copy, options.image_column)
        return zip_file.read(path, options) if kind == ZIP else tar_file.read(path, copy)
    except UsageError:
        raise
    except Exception as error:  # Each library has its own exception types.
        raise DataError(
            f"{shown(path)} is damaged, incomplete or not a {kind} file ({error_line(error)}); {DOWNLOAD_AGAIN}"
        ) from None


def _load(cache: Path, marks: tuple[int, ...]) -> Listing | None:
    with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
        cached = msgspec.msgpack.decode(cache.read_bytes(), type=_Cached)
        has_copy = not cached.copied_bytes or cache.with_suffix(".bin").stat().st_size == cached.copied_bytes
        if cached.marks == marks and has_copy:
            return cached.listing
    return None


def _save(cache: Path, cached: _Cached) -> None:
    try:
        # The columns may identify patients.
        write_atomically(cache, msgspec.msgpack.encode(cached), mode=PRIVATE)
    except OSError as error:
        log.info("cannot write %s (%s); continuing without the cache", cache, error.strerror or error)


class _CopyWriter:
    """Writes the copied members of an archive atomically. Most archives have none, and need no cache folder."""

    def __init__(self, archive: Path, path: Path | None) -> None:
        self.size = 0
        self._path = path
        self._failure = f"{shown(archive)} has no random access, and cannot be copied to the cache"
        self._stream: BinaryIO | None = None

    def add(self, content: bytes) -> Block:
        if self._path is None:
            raise CacheError(f"{self._failure}; {_CACHE_FIX}")
        with os_errors(self._failure, _CACHE_FIX, CacheError):
            if self._stream is None:
                temporary = temporary_path(self._path)
                temporary.touch(PRIVATE)
                self._stream = temporary.open("wb")
            self._stream.write(content)
        self.size += len(content)
        return Block(self.size - len(content), len(content), len(content), is_copy=True)

    def commit(self) -> None:
        if self._stream is not None and self._path is not None:
            with os_errors(self._failure, _CACHE_FIX, CacheError):
                self._stream.close()
                os.replace(self._stream.name, self._path)

    def close(self) -> None:
        if self._stream is not None:
            with contextlib.suppress(OSError):
                self._stream.close()
            Path(self._stream.name).unlink(missing_ok=True)
