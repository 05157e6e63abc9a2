"""A working folder for a script: it has links to the inputs, so whatever library writes a new file there is safe."""

from __future__ import annotations

import contextlib
import functools
import math
import os
from collections.abc import Callable, Collection
from pathlib import Path

from degan.storage.runs.folder import SETTINGS

# A folder with more entries is linked as a whole.
MAX_FOLDER_LINKS = 1000
CACHE = "__pycache__"


def mirror(
    source: Path,
    target: Path,
    since_s: float,
    inputs: Collection[Path],
    *hidden: Path,
    levels: int = 1,
    max_links: int = 0,
) -> None:
    """Make `target` look as `source` did at a given time. The files that `target` has already are kept.

    Args:
        since_s: that time (seconds since 1970); newer files are left out.
        inputs: folders that are linked whatever their age.
        hidden: folders that are left out.
        levels: how many parents of `target` get links to the entries of those of `source`, for paths like `../data`.
        max_links: how many links to spend on making small folders real ones, in which new files are safe too.

    Raises:
        OSError: `target` cannot be written.
    """
    above_hidden = {parent for folder in hidden for parent in folder.parents}

    @functools.cache
    def entries(folder: Path) -> list[os.DirEntry[str]]:
        with contextlib.suppress(OSError), os.scandir(folder) as scan:
            return sorted(scan, key=lambda entry: entry.name)
        return []

    def is_input(entry: os.DirEntry[str]) -> bool:
        path = Path(entry.path)
        try:
            if path in inputs or entry.name == CACHE:
                return True
            is_old = entry.stat(follow_symlinks=False).st_mtime < since_s
            if not entry.is_dir(follow_symlinks=False):
                return is_old
            if entry.name.startswith("."):
                return True
            is_plain = is_old and path not in hidden and path not in above_hidden
            return is_plain and (since_s == math.inf or all(map(is_input, entries(path))))
        except OSError:
            return False

    def take_links(entry: os.DirEntry[str]) -> bool:
        """Whether a folder is small enough to become a real one, with all that it contains."""
        nonlocal max_links
        if not max_links or entry.name.startswith(".") or entry.name == CACHE:
            return False
        limit = min(max_links, MAX_FOLDER_LINKS)
        count = _count_entries(entry.path, limit)
        max_links -= count * (count <= limit)
        return count <= limit

    def link(folder: Path, copy: Path, is_small: bool) -> None:
        for entry in entries(folder):
            path, own = Path(entry.path), copy / entry.name
            is_folder = entry.is_dir(follow_symlinks=False)
            if path in hidden or os.path.lexists(own) and not (is_folder and is_real_folder(own)):
                continue
            # All or nothing, because `os.walk` enters a link only if it starts there.
            is_whole = is_folder and path not in above_hidden and not _is_run(path) and (is_small or take_links(entry))
            if is_whole or is_folder and (own.exists() or not is_input(entry)):
                own.mkdir(exist_ok=True)
                link(path, own, is_whole)
            elif is_input(entry):
                own.symlink_to(path)

    target.mkdir(parents=True, exist_ok=True)
    link(source, target, is_small=False)
    for parent, copy in list(zip(source.parents, target.parents, strict=False))[:levels]:
        for entry in entries(parent):
            with contextlib.suppress(FileExistsError):
                (copy / entry.name).symlink_to(entry.path)


def _is_run(folder: Path) -> bool:
    """Whether this is another run's folder, which may change at any time."""
    return os.path.isfile(folder / SETTINGS) and os.path.isdir(folder / "w0")


def is_real_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _count_entries(folder: str, limit: int) -> int:
    """The number of entries at any depth; more than `limit` if there are more, or some cannot be read."""
    count, waiting = 0, [folder]
    try:
        while waiting:
            with os.scandir(waiting.pop()) as scan:
                for entry in scan:
                    count += 1
                    if count > limit:
                        return count
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
    except OSError:
        return limit + 1
    return count


def unlink_inputs(folder: Path, is_input: Callable[[Path], bool] = Path.is_symlink) -> None:
    """Leave only what the script has written, so that a copy of the run folder contains no data."""
    for home, folders, files in os.walk(folder, topdown=False):
        for path in (Path(home, name) for name in (*folders, *files)):
            with contextlib.suppress(OSError):
                path.unlink() if is_input(path) else path.rmdir()
