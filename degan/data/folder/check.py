"""Scans every image before the first step: always its size and header, and its full content if necessary.

Each file is opened once, to hash samples of its bytes and to read its header. It is also decoded if it is in the test
set, may lose its colour, has values without a fixed range, or lacks its format's end marker and so may be truncated.

The metadata is cached in `$DEGAN_CACHE` (default `~/.cache/degan`), keyed by path, size, inode and timestamps, so the
next start opens only new and changed files. One process scans while the others on its machine wait, and then read the
cache. Each decoding (`degan.data.folder.reading`) has its own cache.
"""

import contextlib
import hashlib
import logging
import os
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

import msgspec
import numpy as np
import PIL
from PIL import Image

from degan.data.archives.member import on_disk, open_file
from degan.data.base import sha256_of
from degan.data.colour_profiles import ProfileError, transform_of
from degan.data.discarded import BAD_PROFILE, losses_of
from degan.data.extras import BY_CODE
from degan.data.folder.image_format import ImageMetadata, ScanRequest, ValueRange
from degan.data.folder.reading import Reading
from degan.data.folder.tree import ImageFile
from degan.data.names import error_line, shown
from degan.data.pixels import COLOUR, WIDE_KINDS, kind_of, shows_colour, upright_size
from degan.errors import CacheError, DataError
from degan.utils.advancing import counted
from degan.utils.atomic import write_atomically
from degan.utils.cache import locked
from degan.utils.paths import cache_folder

log = logging.getLogger(__name__)

VERSION = 13  # The format version of the cached metadata; increment it when that changes.

SKIP_UNREADABLE = "to leave out all unreadable images, set data.skip_unreadable: true"

_EDGE_BYTES = 32 * 1024
_BLOCK_BYTES = 4 * 1024
_BLOCKS = 16
_FULLY_HASHED_BYTES = 2 * _EDGE_BYTES + _BLOCKS * _BLOCK_BYTES
_THREADS = 16
_VOLUME_THREADS = 2
_MAX_BATCH_FILES = 16
_LOCK_TIMEOUT_S = 1800.0
_END_MARKERS = {"PNG": b"IEND\xaeB`\x82", "JPEG": b"\xff\xd9", "MPO": b"\xff\xd9", "GIF": b";"}
_ANIMATED_FORMATS = ("GIF", "PNG", "WEBP", "TIFF", "AVIF")
# As in git, a recently modified file is not cached: it could change again without changing its timestamp.
MIN_CACHE_AGE_NS = 2_000_000_000


# By normalised path.
_MetadataByKey = dict[bytes, ImageMetadata]


class ImageScanner:
    """Scans the images of one folder, and caches the results.

    Args:
        files: all images of the folder; the cache keeps their metadata.
    """

    def __init__(self, root: Path, files: Sequence[ImageFile], reading: Reading) -> None:
        self._root = root
        self._files = files
        self._reading = reading
        self._cache = cache_file(root, f"{VERSION}:{PIL.__version__}:{reading}:")
        self._metadata = read_cache(self._cache, _MetadataByKey)

    def check(self, files: Sequence[ImageFile], test: Sequence[ImageFile] = ()) -> dict[ImageFile, ImageMetadata]:
        """Return the metadata of these images, in order. Those in `test` are fully decoded.

        Raises:
            DataError: images cannot be read; the message names the first such image, and their number.
        """
        if errors := self._scan(files, test):
            raise _scan_error(self._root, errors, len(files))
        return {file: self._metadata[file.key] for file in files}

    def unreadable(self, files: Sequence[ImageFile]) -> list[ImageFile]:
        """Decode these images, and return those that fail. Raises DataError if all do."""
        errors = self._scan(files, files)
        if errors and len(errors) == len(files):
            raise _scan_error(self._root, errors, len(files))
        return [file for file, _ in errors]

    def _scan(self, files: Sequence[ImageFile], test: Sequence[ImageFile]) -> list[tuple[ImageFile, Exception]]:
        test_keys = {file.key for file in test}
        known = self._metadata
        if not (new := _uncached(files, test_keys, known)):
            return []
        with cache_lock(self._cache):
            # Another process may have scanned them in the meantime.
            cached = read_cache(self._cache, _MetadataByKey)
            known |= {file.key: cached[file.key] for file in new if file.key in cached}
            errors = _scan_files(self._root, _uncached(new, test_keys, known), test_keys, known, self._reading)
            write_cache(self._cache, {file: known[file.key] for file in self._files if file.key in known})
        return errors

    def is_scanned(self, file: ImageFile) -> bool:
        """Whether a file has been read without an error."""
        return not _uncached([file], set(), self._metadata)


def sampled_digest(stream: BinaryIO) -> tuple[str, bytes]:
    """Return a 16-digit hex digest of samples of a stream, and the stream's first and last 32 KiB.

    The samples are the size, the first and last 32 KiB, and 16 blocks of 4 KiB spread evenly between them. A stream of
    up to 128 KiB is hashed completely. In a larger one, a change that lies entirely between the blocks is missed.
    Reading a whole folder of large photographs at every start would take longer than the evaluation.
    """
    size = stream.seek(0, os.SEEK_END)
    stream.seek(0)
    content = stream.read(_EDGE_BYTES)
    last = max(_EDGE_BYTES, size - _EDGE_BYTES)
    between = last - _EDGE_BYTES
    digest = hashlib.sha256(b"%d\0" % size + content)
    if between <= _BLOCKS * _BLOCK_BYTES:
        digest.update(stream.read(between))
    else:
        for block in range(_BLOCKS):
            stream.seek(_EDGE_BYTES + block * (between - _BLOCK_BYTES) // (_BLOCKS - 1))
            digest.update(stream.read(_BLOCK_BYTES))
    stream.seek(last)
    end = stream.read(_EDGE_BYTES)
    digest.update(end)
    return digest.hexdigest()[:16], content + end


def read_metadata(path: Path, file: ImageFile, reading: Reading) -> ImageMetadata:
    """Return the metadata of one file, bypassing the cache. The decoders may raise any exception."""
    return _scan_file(path, file, reading, must_decode=False)


def read_extremes(path: Path, file: ImageFile, metadata: ImageMetadata) -> tuple[float, float]:
    """Return the lowest and the highest value of a file that has more than 8 bits, or a window in its header."""
    if metadata.kind in WIDE_KINDS and metadata.values is not None:
        return metadata.values.low, metadata.values.high
    assert file.reader is not None and file.reader.extremes is not None
    with on_disk(path, file.member) as local:
        return file.reader.extremes(local)


def unreadable_error(path: Path, error: Exception) -> DataError:
    if isinstance(error, DataError):
        return error
    if isinstance(error, OSError) and error.errno is not None:
        return DataError(
            f"{shown(path)} cannot be read ({why_unreadable(error)}); make it readable, or remove it from the data"
        )
    return DataError(
        f"{shown(path)} is not a readable image ({why_unreadable(error)}); replace or remove it, or {BY_CODE}"
    )


# --- scanning -----------------------------------------------------------------------------------


def _uncached(files: Sequence[ImageFile], test_keys: set[bytes], known: _MetadataByKey) -> list[ImageFile]:
    """Return the files that the cache does not cover. Those in `test_keys` must have been decoded."""

    def is_known(file: ImageFile, metadata: ImageMetadata | None) -> bool:
        return (
            metadata is not None
            and metadata.marks == file.marks
            and (file.key not in test_keys or metadata.values is not None)
        )

    return [file for file in files if not is_known(file, known.get(file.key))]


def _scan_files(
    root: Path, files: list[ImageFile], test_keys: set[bytes], known: _MetadataByKey, reading: Reading
) -> list[tuple[ImageFile, Exception]]:
    """Add the files' metadata to `known`, and return the unreadable files with their errors, sorted."""
    if files:
        log.info("checking %s images in %s", f"{len(files):,}", shown(root))
    errors = []

    def scan(batch: list[ImageFile]) -> None:
        for file in batch:
            try:
                known[file.key] = _scan_file(root / file.path, file, reading, file.key in test_keys)
            except Exception as error:  # The decoders raise many exception types.
                # A traceback would keep the pixels in memory.
                error.__context__ = None
                errors.append((file, error.with_traceback(None)))

    # A volume takes much memory, and its decoder holds the GIL, so more threads would not help.
    # A member of an archive is in memory as a whole, and may share a compressed page with its neighbours.
    threads = _THREADS if all(file.reader is None and file.member is None for file in files) else _VOLUME_THREADS
    files = sorted(files, key=lambda file: file.position)
    size = max(1, min(_MAX_BATCH_FILES, len(files) // threads))
    batches = [files[start : start + size] for start in range(0, len(files), size)]
    with ThreadPoolExecutor(threads, thread_name_prefix="images") as pool:
        list(counted(pool.map(scan, batches), f"checking {len(files):,} images", len(batches)))
    return sorted(errors, key=lambda each: each[0].key)


def _scan_file(path: Path, file: ImageFile, reading: Reading, must_decode: bool) -> ImageMetadata:
    with open_file(path, file.member) as stream:
        digest, content = sampled_digest(stream)
        if not content:
            raise ValueError("the file is empty")
        stream.seek(0)
        if file.reader is not None:
            with on_disk(path, file.member) as local:
                return file.reader.scan(ScanRequest(local, stream, file.marks, digest, reading, must_decode))
        with Image.open(stream) as image:
            kind = kind_of(image.mode)
            size = upright_size(image)
            losses = losses_of(image)
            try:
                has_profile = transform_of(image) is not None
            except ProfileError:
                has_profile = False
                losses += (BAD_PROFILE,)
            is_animation = image.format in _ANIMATED_FORMATS and bool(getattr(image, "is_animated", False))
            end = _END_MARKERS.get(image.format or "")
            may_be_cut = end is None or not content.rstrip(b"\0").endswith(end)
            values = _decode_range(image) if must_decode or may_be_cut or kind in WIDE_KINDS else None
        pixels = _pixel_digest(stream) if file.size <= _FULLY_HASHED_BYTES else ""
    return ImageMetadata(
        file.marks, digest, kind, size, is_animation, values, pixels=pixels, losses=losses, has_profile=has_profile
    )


def _pixel_digest(stream: BinaryIO) -> str:
    """Return the digest of an image's pixels; "" for a blank or undecodable image."""
    stream.seek(0)
    with contextlib.suppress(Exception), Image.open(stream) as image:  # The decoders raise many exception types.
        values = np.asarray(image if kind_of(image.mode) in WIDE_KINDS else image.convert("RGBA"))
        if (values != values[0, 0]).any():
            return sha256_of([repr(values.shape).encode(), values])[:16]
    return ""


def _decode_range(image: Image.Image) -> ValueRange:
    """Decode a complete image. Raises ValueError for a non-finite value."""
    image.draft(None, (64, 64))
    image.load()
    if kind_of(image.mode) in WIDE_KINDS:
        numbers = np.asarray(image)
        if not np.isfinite(numbers).all():
            raise ValueError("it has values that are not finite (NaN or infinity)")
        extrema = np.array([numbers.min(), numbers.max()])
    else:
        extrema = np.array((image.convert("RGBA") if image.mode in ("P", "PA") else image).getextrema())
    lows, highs = extrema.reshape(-1, 2).T.tolist()  # per band
    looks_grey = kind_of(image.mode) == COLOUR and not shows_colour(image)
    return ValueRange(float(min(lows)), float(max(highs)), is_constant=lows == highs, looks_grey=looks_grey)


def _scan_error(root: Path, errors: list[tuple[ImageFile, Exception]], count: int) -> DataError:
    first, error = errors[0]
    skip = f"; {SKIP_UNREADABLE}" if len(errors) < count else ""
    if first.member is not None:
        if not isinstance(error, DataError):
            error = first.member.error(f"is not a readable image ({why_unreadable(error)}); replace it")
        share = f" ({len(errors):,} of {count:,} images are unreadable)" if errors[1:] else ""
        return DataError(f"{error}{share}{skip}")
    if len(errors) == 1 or isinstance(error, DataError):
        return unreadable_error(root / first.path, error)
    others = ", ".join(shown(file.path) for file, _ in errors[1:3]) + (", ..." if len(errors) > 3 else "")
    return DataError(
        f"{shown(root / first.path)} is not a readable image ({why_unreadable(error)}), nor are "
        f"{len(errors) - 1:,} more of {count:,}, {others}; make them readable, replace or remove them, or {BY_CODE}"
        f"{skip}"
    )


def why_unreadable(error: Exception) -> str:
    """Format a decoder's error as a clause."""
    if isinstance(error, PIL.UnidentifiedImageError):
        return "Pillow does not recognise its format"
    return error.strerror if isinstance(error, OSError) and error.strerror else error_line(error)


# --- the cache ----------------------------------------------------------------------------------


def cache_file(root: Path, rules: str, folder: str = "pictures") -> Path | None:
    """Return the path of a folder's cache file for these versions; None if there is no cache folder."""
    name = hashlib.sha256(rules.encode() + os.fsencode(root.resolve())).hexdigest()[:32]
    try:
        return cache_folder(folder) / f"{name}.msgpack"
    except CacheError as error:
        log.info("%s; continuing without the cache", error)
        return None


def cache_lock(cache: Path | None) -> contextlib.ExitStack:
    """Lock a cache file. If locking fails, several processes merely scan the same images."""
    stack = contextlib.ExitStack()
    try:
        if cache is not None:
            stack.enter_context(locked(cache.with_suffix(".lock"), _LOCK_TIMEOUT_S, "checking the images"))
    except CacheError as error:
        log.info("%s; continuing without the lock", error)
    return stack


def read_cache[T](cache: Path | None, kind: type[dict[bytes, T]]) -> dict[bytes, T]:
    """Return the content of the cache; empty if the file is missing or damaged."""
    try:
        return {} if cache is None else msgspec.msgpack.decode(cache.read_bytes(), type=kind)
    except OSError, msgspec.MsgspecError:
        return {}


def write_cache(cache: Path | None, known: Mapping[ImageFile, object]) -> None:
    """Cache what is known of the files that were not modified just now."""
    if cache is None:
        return
    cutoff_ns = time.time_ns() - MIN_CACHE_AGE_NS
    cacheable = {file.key: value for file, value in known.items() if file.mtime_ns < cutoff_ns}
    try:
        write_atomically(cache, msgspec.msgpack.encode(cacheable))
    except OSError as error:
        log.info("cannot write %s (%s); continuing without the cache", cache, error.strerror or error)
