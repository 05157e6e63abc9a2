"""Computes the `ContentDigests` of a dataset from its sources, and those of a script from its data folder."""

import os
import platform
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import torch
import xxhash

from degan.data.base import UNREAD, Source, as_digests
from degan.settings.loading import FILE as SETTINGS
from degan.utils.content_digests import ContentDigests, PartDigests, PartName, short_digest

# Limits the pass over a script's data, because the other workers wait for it.
MAX_FILES, MAX_BYTES = 100_000, 500 * 10**6
_BLOCK_BYTES = 2**20
_IMAGE_LIBRARIES = ("numpy", "torch", "PIL", "cv2")


def of_sources(name: str, sources: Mapping[PartName, Source]) -> ContentDigests:
    """The digests of the dataset `name`, whose parts are `sources`; a missing part is empty."""
    rows: dict[PartName, np.ndarray] = dict.fromkeys(("train", "valid", "test"), np.empty((0, 2), np.uint64))
    # The labels of a raw dataset are inside its items; those of its source only serve to split it.
    is_raw = not sources["train"].sample_shape
    for part, source in sources.items():
        names = as_digests(b"" if is_raw else one.encode() for one in source.classes)
        rows[part] = np.stack([source.sample_digests(), names[source.labels]], axis=1)
    rows["all"] = np.concatenate(list(rows.values()))

    is_unread = rows["all"][:, 0] == UNREAD
    coverage = "none" if is_unread.all() else "some" if is_unread.any() else "all"
    return ContentDigests(
        method=f"{name}, {coverage} {'items' if is_raw else 'samples'}",
        classes=short_digest(repr(list(sources["train"].class_names)).encode()),
        parts={
            part: PartDigests(_unordered(one[:, :1]), "" if is_raw else _unordered(one)) for part, one in rows.items()
        },
        is_partial=bool(is_unread.any()),
    )


def comparable(contents: ContentDigests | None) -> tuple[str, str] | None:
    """The digest of the training samples, and that of all that may change how custom code computes them."""
    if contents is None or "train" not in contents.parts:
        return None
    libraries = [str(getattr(sys.modules.get(name), "__version__", "")) for name in _IMAGE_LIBRARIES]
    processor = sys.platform, platform.machine(), torch.backends.cpu.get_cpu_capability(), os.cpu_count()
    return contents.parts["train"].samples, short_digest(repr([contents.method, libraries, processor]).encode())


def _unordered(rows: np.ndarray) -> str:
    """The digest of uint64 `(n, k)` that does not depend on the order of the rows."""
    return short_digest(rows[np.lexsort(rows.T)].astype("<u8").tobytes())


def of_folder(root: Path) -> ContentDigests | None:
    """The digests of a file, or of the files in a folder with their paths, which may be their labels.

    Hidden files, Python's caches and run folders are left out. None if there are no files, too many, or unreadable
    ones. Beyond `MAX_BYTES` in all, only the start of each file is read.
    """
    try:
        sizes = {}
        for path in _files(root):
            sizes[path] = path.stat().st_size
            if len(sizes) > MAX_FILES:
                return None
        is_partial = sum(sizes.values()) > MAX_BYTES
        limit_bytes = MAX_BYTES // len(sizes) if is_partial else MAX_BYTES
        digests = as_digests(
            b"%b\0%d\0%b" % (os.fsencode(path.relative_to(root)), size, _file_digest(path, limit_bytes))
            for path, size in sizes.items()
        )
    except OSError:
        return None
    parts: dict[PartName, PartDigests] = {"all": PartDigests(_unordered(digests[:, None]))}
    return ContentDigests(f"files, {'some' if is_partial else 'all'} bytes", "", parts, is_partial) if sizes else None


def _files(root: Path) -> Iterator[Path]:
    if root.is_file():
        yield root
    visited = set()
    for folder, folders, files in os.walk(root, followlinks=True):
        is_run = SETTINGS in files and Path(folder) != root
        if is_run or (real := os.path.realpath(folder)) in visited:
            folders.clear()
            continue
        visited.add(real)
        folders[:] = sorted(name for name in folders if not name.startswith(".") and name != "__pycache__")
        yield from (path for name in files if not name.startswith(".") and (path := Path(folder, name)).is_file())


def _file_digest(path: Path, limit_bytes: int) -> bytes:
    digest = xxhash.xxh3_64()
    with path.open("rb") as file:
        while block := file.read(min(_BLOCK_BYTES, limit_bytes - file.tell())):
            digest.update(block)
    return digest.digest()
