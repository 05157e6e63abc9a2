"""A worker's snapshots, the generators behind its sample grids: which it has, and which it keeps under a limit.

At the limit a worker removes the snapshot whose neighbours are nearest to each other, so the others cover the whole
run about evenly. `degan.storage.artifacts.snapshot_file` has the format.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from pathlib import Path

from degan.utils.atomic import write_atomically

FOLDER, SUFFIX = "snapshots", ".safetensors"


def snapshots_of(home: Path) -> dict[int, Path]:
    """The snapshots in a worker's folder by step, oldest first."""
    files = (one for one in home.glob(f"{FOLDER}/*{SUFFIX}") if one.stem.isdecimal())
    return dict(sorted((int(one.stem), one) for one in files))


def most_redundant(steps: Iterable[int], newest: int) -> int:
    """The step whose removal leaves the shortest gap between step 0 and `newest`; of equal ones the earliest."""
    bounds = [0, *sorted(steps), newest]
    gaps = ((after - before, step) for before, step, after in zip(bounds, bounds[1:], bounds[2:], strict=False))
    return min(gaps)[1]


class Snapshots:
    """Writes and removes one worker's snapshots. Not thread-safe."""

    def __init__(self, home: Path, limit_bytes: int):
        self.folder = home / FOLDER
        self.limit_bytes = limit_bytes
        self._sizes: dict[int, int] = {}
        for step, path in snapshots_of(home).items():
            with contextlib.suppress(OSError):
                self._sizes[step] = path.stat().st_size

    def add(self, step: int, size_bytes: int, write: Callable[[Path], object]) -> None:
        """Make room, and write the newest snapshot, which must itself be within the limit. Raises OSError."""
        self._sizes.pop(step, None)
        while self._sizes and sum(self._sizes.values()) + size_bytes > self.limit_bytes:
            self._remove(most_redundant(self._sizes, step))
        self.folder.mkdir(exist_ok=True)
        write_atomically(self._path(step), write)
        self._sizes[step] = size_bytes

    def forget_after(self, step: int) -> None:
        """Remove the later snapshots, whose steps the worker trains again, and what a killed process has left."""
        for later in [one for one in self._sizes if one > step]:
            self._remove(later)
        for leftover in self.folder.glob(".[0-9]*"):
            with contextlib.suppress(OSError):
                leftover.unlink()

    def _remove(self, step: int) -> None:
        del self._sizes[step]
        with contextlib.suppress(OSError):
            self._path(step).unlink()

    def _path(self, step: int) -> Path:
        return self.folder / f"{step:06d}{SUFFIX}"
