"""The files as one worker's script sees them: its own versions, over those that all workers share.

| the script | in its working folder | elsewhere |
| --- | --- | --- |
| writes a file | gets its own, in place of a link | writes in place if it is the first, else in `elsewhere` |
| appends to a file that is not its own | appends to the shared one | the same |
| reads | its own version, else the shared one | the same |
| removes or renames | its own version and the shared one, unless another worker has written that | the same |
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path
from typing import Any

from degan.features.script.files.layout import Claims, WorkerFiles, is_published, place_of, under
from degan.features.script.files.mirroring import CACHE, is_real_folder
from degan.features.script.files.patches import Access

SYSTEM_PREFIXES = ("/proc/", "/sys/", "/dev/fd/", "/dev/std")


class FileView:
    """Decides which path a call of the script uses.

    Args:
        exempt_prefixes: the beginnings of the paths that are left alone.

    Attributes:
        own, others, claims: the folders of this worker and of the others, and the run's claims.
        written: if not None, collects each file that the script writes, by its place.
    """

    def __init__(self, own: WorkerFiles, workers: int, exempt_prefixes: tuple[str, ...]):
        self.own = own
        self.others = [WorkerFiles(own.run, number) for number in range(workers) if number != own.worker]
        self.claims = Claims(own.run)
        self.written: dict[Path, Path] | None = None
        self._exempt_prefixes = (*SYSTEM_PREFIXES, *exempt_prefixes)

    def locate(self, file: Any, follows_link: bool = True) -> tuple[Path, bool] | None:
        """The place of a file, and whether it is in a working folder; None for a file that needs no guard."""
        raw = Path(os.fsdecode(file))
        path = Path(os.path.realpath(raw if raw.name in ("", "..") else raw.parent))
        path = path if raw.name in ("", "..") else path / raw.name
        is_ours = self.own.is_input(path) if path.is_relative_to(self.own.mirror) else is_published(path)
        if is_ours and not path.is_relative_to(self.own.mirror):
            return path, True
        if follows_link and not is_ours and not str(path).startswith(SYSTEM_PREFIXES):
            path = Path(os.path.realpath(path))

        for worker in (self.own, *self.others):
            if path.is_relative_to(worker.mirror):
                return place_of(path, worker.mirror), True
            if path.is_relative_to(worker.home):
                return None
        return None if str(path).startswith(self._exempt_prefixes) or CACHE in path.parts else (path, False)

    def in_mirror(self, place: Path) -> Path | None:
        """The path of a place in a working folder; None if that has only a link to one of its parents."""
        path = under(self.own.mirror, place)
        return path if os.path.realpath(path.parent) == str(path.parent) else None

    def own_version(self, place: Path) -> Path | None:
        if os.path.isfile(path := under(self.own.elsewhere, place)):
            return path
        path = under(self.own.mirror, place)
        return path if os.path.isfile(path) and os.path.realpath(path) == str(path) else None

    def others_version(self, place: Path) -> Path | None:
        paths = (under(worker.mirror, place) for worker in self.others)
        return next((path for path in paths if os.path.isfile(path) and os.path.realpath(path) == str(path)), None)

    def find(self, place: Path, is_wanted: bool) -> Path | None:
        """Link a file that has appeared since the working folder was made; another worker's only if `is_wanted`."""
        is_shared = os.path.isfile(place) and not is_published(place)
        is_of_run = place.is_relative_to(self.own.run) and os.path.exists(place)
        source = place if is_shared or is_of_run else self.others_version(place) if is_wanted else None
        if source is not None:
            self._link_input(place, source)
        return source

    def _link_input(self, place: Path, source: Path) -> None:
        if (path := self.in_mirror(place)) is not None:
            with contextlib.suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.symlink_to(source)

    def resolve(self, file: Any, access: Access, follows_link: bool = True) -> Path | None:
        """The path that a call must use; None if it is `file`."""
        if (located := self.locate(file, follows_link)) is None:
            return None
        place, is_mirrored = located
        path = self.own_version(place)
        if path is None and access is Access.READ:
            return self.find(place, is_wanted=True) if is_mirrored and not os.path.exists(file) else None
        if path is None and (os.path.exists(file) and not os.path.isfile(file)):
            return None
        if path is None and access is Access.APPEND:
            return self._shared_log(file, place) if is_mirrored else None
        if path is None and access is Access.CREATE and os.path.exists(file):
            return None

        if path is None:
            path = self._new_version(file, place, is_mirrored, is_kept=access is Access.UPDATE)
        if self.written is not None and access is not Access.READ:
            self.written[place] = path
        return None if path == place else path

    def _shared_log(self, file: Any, place: Path) -> Path | None:
        if not os.path.exists(file) and os.path.isdir(os.path.dirname(file) or "."):
            source = self.others_version(place) or place
            with contextlib.suppress(OSError):
                place.parent.mkdir(parents=True, exist_ok=True)
            if os.access(source.parent, os.W_OK):
                self._link_input(place, source)
        return None

    def _new_version(self, file: Any, place: Path, is_mirrored: bool, is_kept: bool) -> Path:
        """Choose where this worker writes a file of which it has no version yet."""
        folder = under(self.own.mirror, place.parent)
        if not place.parent.is_dir() and not is_real_folder(folder):
            # The call fails, unless the other workers have removed or renamed the folder.
            if not under(self.own.elsewhere, place.parent).is_dir():
                return place
            is_mirrored = False
        elif is_real_folder(folder) and not is_mirrored:
            # The script has made the folder by a relative path.
            place.parent.mkdir(parents=True, exist_ok=True)

        path = self.in_mirror(place) if is_mirrored else None
        if path is None and place.parent.is_dir() and not is_published(place) and self.claim(place):
            return place
        path = path or under(self.own.elsewhere, place)
        source = os.path.realpath(file)
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.is_symlink():
            path.unlink()
        if is_kept and os.path.isfile(source):
            shutil.copy(source, path)
        return path

    def claim(self, place: Path) -> bool:
        return self.claims.claim(place, self.own.worker)

    def is_others(self, place: Path) -> bool:
        """Whether another worker has written the file at this place."""
        is_claimed = self.claims.owner(place) not in (None, self.own.worker)
        return (is_claimed or is_published(place)) and os.path.isfile(place)

    def is_input(self, file: Any) -> bool:
        """Whether this is one of the links that degan has put into the working folder."""
        path = Path(os.path.realpath(Path(file).parent), Path(file).name)
        return path.is_relative_to(self.own.mirror) and self.own.is_input(path)

    def forget(self, place: Path) -> bool:
        """Remove this worker's versions of a file, and the shared one if it may; returns whether there was any."""
        paths = [under(self.own.elsewhere, place), self.in_mirror(place), place]
        existing = [path for path in paths if path and os.path.lexists(path) and not is_real_folder(path)]
        for path in existing:
            if path != place or not self.is_others(place):
                path.unlink(missing_ok=True)
        return bool(existing)
