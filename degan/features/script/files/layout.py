"""Where a worker keeps the files of its script. No torch.

    RUN/claims/HASH          the worker that has written a shared path first, and so writes it in place
    RUN/published.json       after the run, whose files are at which places
    RUN/wN/mirror/A/B        during a run, the working folder that stands for the start folder /A/B
    RUN/wN/files             then a link to that folder; after the run, what remains of it
    RUN/wN/elsewhere/C/f     the worker's version of a shared path /C/f that another worker has claimed

A file's *place* is the absolute path at which the plain script would have written it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path
from typing import NamedTuple

MIRROR, FILES, ELSEWHERE, CLAIMS = "mirror", "files", "elsewhere", "claims"
PUBLISHED = "published.json"


def under(root: Path, place: Path) -> Path:
    """The path that stands for a place in a folder that stands for `/`."""
    return root / place.relative_to(place.anchor)


def place_of(path: Path, root: Path) -> Path:
    """The inverse of `under`."""
    return Path(path.anchor) / path.relative_to(root)


def is_published(place: Path) -> bool:
    """Whether this is a link by which a launcher shows a file of a working folder."""
    return place.is_symlink() and os.readlink(place).endswith(f"/{MIRROR}{place}")


class WorkerFiles(NamedTuple):
    """The folders of one worker; `run` is the real path of the run folder."""

    run: Path
    worker: int

    @property
    def home(self) -> Path:
        return self.run / f"w{self.worker}"

    @property
    def mirror(self) -> Path:
        return self.home / MIRROR

    @property
    def files(self) -> Path:
        return self.home / FILES

    @property
    def elsewhere(self) -> Path:
        return self.home / ELSEWHERE

    def start_folder(self) -> Path | None:
        """The folder that the working folder stands for; None unless a launcher has made one."""
        return place_of(self.home / os.readlink(self.files), self.mirror) if self.files.is_symlink() else None

    def is_input(self, path: Path) -> bool:
        """Whether a path of the mirror is degan's link to its place, or to another worker's file of that place."""
        if not path.is_symlink():
            return False
        place, target = str(place_of(path, self.mirror)), os.readlink(path)
        return target == place or target.endswith(f"/{MIRROR}{place}")


class Claims:
    """Which worker writes a shared path in place. A claim is a file with the worker's number."""

    def __init__(self, run: Path):
        self._folder = run / CLAIMS

    def owner(self, place: Path) -> int | None:
        """The worker that has claimed a place; -1 while it is writing its claim."""
        try:
            return int(self._path(place).read_bytes() or -1)
        except (OSError, ValueError):
            return None

    def claim(self, place: Path, worker: int) -> bool:
        """Claim a place unless another worker has; returns whether `worker` may write it."""
        with contextlib.suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            with self._path(place).open("x") as file:
                file.write(str(worker))
        return self.owner(place) in (worker, None)

    def release(self, place: Path) -> None:
        self._path(place).unlink(missing_ok=True)

    def _path(self, place: Path) -> Path:
        return self._folder / hashlib.sha256(os.fsencode(place)).hexdigest()[:32]
