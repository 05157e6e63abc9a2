"""Replaces the shared tensors in a file, and nothing else: not its other bytes, its mode, its time or its folder's.

The new file is a copy that is patched, checked and then renamed, so a crash leaves the old file whole.
"""

import contextlib
import io
import itertools
import os
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import xxhash

from degan.features.script.files import containers, forms
from degan.features.script.files.containers import File
from degan.features.script.files.matching import Region
from degan.features.script.tensors import Tensors
from degan.utils.atomic import write_atomically


class Content(NamedTuple):
    """Identifies the bytes of a file."""

    size: int
    digest: int


class ChangedError(OSError):
    """The file is not the one in which the regions were found."""


def _digest(blocks: Iterable[bytes]) -> int:
    digest = xxhash.xxh3_128()
    for block in blocks:
        digest.update(block)
    return digest.intdigest()


def content_of(file: File) -> Content:
    size = file.seek(0, io.SEEK_END)
    return Content(size, _digest(containers.blocks(file, 0, size)))


def mend(path: str, content: Content, regions: Sequence[Region], tensors: Tensors) -> Content:
    """Give the regions of a file the values of these tensors; returns its new content. Raises OSError."""
    mended = content

    def write(temporary: Path) -> None:
        nonlocal mended
        shutil.copyfile(path, temporary)
        with temporary.open("r+b") as file:
            if content_of(file) != content:
                raise ChangedError("another program has changed it")
            _patch(file, regions, tensors)
            mended = content_of(file)
        shutil.copystat(path, temporary)

    folder = os.path.dirname(path)
    before = os.stat(folder)
    try:
        write_atomically(Path(path), write)
    finally:
        # A script may take the newest folder for its latest checkpoint. The folder may be another user's.
        with contextlib.suppress(PermissionError):
            os.utime(folder, ns=(before.st_atime_ns, before.st_mtime_ns))
    return mended


def _patch(file: File, regions: Sequence[Region], tensors: Tensors) -> None:
    digests = {}
    for form, group in itertools.groupby(regions, key=lambda one: one.form):
        data = forms.payload(tensors[form.name], form).data
        for region in group:
            file.seek(region.start)
            file.write(piece := data[region.first : region.first + region.size])
            digests[region] = xxhash.xxh3_128_intdigest(piece)
    containers.renew_checksums(file, (one.start for one in regions))

    for region, digest in digests.items():
        if _digest(containers.blocks(file, region.start, region.size)) != digest:
            raise OSError(f"{region.form.name} was not written correctly")
