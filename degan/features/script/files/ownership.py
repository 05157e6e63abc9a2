"""Whose files a run has put at their places, so that a resume gives them back to their workers. No torch.

Otherwise they would be inputs of all workers, and one worker could replace or delete another's checkpoint.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import msgspec

from degan.features.script.files.layout import PUBLISHED


class _Entry(msgspec.Struct, frozen=True):
    """A file at its place. Paths are bytes, because they need not be UTF-8; `versions` are relative to the run."""

    place: bytes
    size: int
    written_ns: int
    versions: list[bytes]
    is_shared: bool


class _Record(msgspec.Struct):
    files: list[_Entry] = []
    folders: list[bytes] = []


class Ownership:
    """The record of one run; `run` is the real path of its folder."""

    def __init__(self, run: Path):
        self._run = run
        self._record = _Record()

    def add_file(self, place: Path, versions: Iterable[Path], is_shared: bool) -> None:
        """Note that a place has the contents of these versions. A shared one stays there, for its claim's owner."""
        if place.is_file() and not place.is_symlink():
            status, paths = place.stat(), [os.fsencode(path.relative_to(self._run)) for path in versions]
            self._record.files.append(_Entry(os.fsencode(place), status.st_size, status.st_mtime_ns, paths, is_shared))

    def add_folder(self, place: Path) -> None:
        """Note a folder that a worker has made; parents come first."""
        self._record.folders.append(os.fsencode(place))

    def has_folder(self, place: Path) -> bool:
        return os.fsencode(place) in self._record.folders

    def save(self) -> None:
        if self._record.files:
            with contextlib.suppress(OSError):
                (self._run / PUBLISHED).write_bytes(msgspec.json.encode(self._record))
        self._record = _Record()

    def give_back(self) -> None:
        """Undo the saved moves, except those of files that have changed since. Raises OSError."""
        try:
            record = msgspec.json.decode((self._run / PUBLISHED).read_bytes(), type=_Record)
        except (OSError, msgspec.DecodeError):
            return
        for entry in record.files:
            self._give_back(entry)
        for folder in reversed(record.folders):
            with contextlib.suppress(OSError):
                os.rmdir(folder)
        (self._run / PUBLISHED).unlink()

    def _give_back(self, entry: _Entry) -> None:
        place = Path(os.fsdecode(entry.place))
        status = place.lstat() if place.is_file() else None
        if status is None or (status.st_size, status.st_mtime_ns) != (entry.size, entry.written_ns):
            return
        versions = [self._run / os.fsdecode(one) for one in entry.versions]
        missing = [path for path in versions if not os.path.lexists(path)]
        for path in missing:
            path.parent.mkdir(parents=True, exist_ok=True)
            (shutil.move if path == missing[-1] and not entry.is_shared else shutil.copy2)(place, path)
        if not entry.is_shared:
            place.unlink(missing_ok=True)
