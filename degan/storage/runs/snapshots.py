"""A worker's snapshots, the generators behind its sample grids: which it has, and which it keeps under a limit.

At the limit a worker removes the snapshot whose neighbours are nearest to each other, so the others cover the whole
run about evenly. `degan.storage.artifacts.snapshot_file` has the format.
"""

import contextlib
import heapq
from collections.abc import Callable, Iterable
from pathlib import Path

from degan.utils.atomic import write_atomically

FOLDER, SUFFIX = "snapshots", ".safetensors"


def snapshots_of(home: Path) -> dict[int, Path]:
    """The snapshots in a worker's folder by step, oldest first."""
    files = (one for one in home.glob(f"{FOLDER}/*{SUFFIX}") if one.stem.isdecimal())
    return dict(sorted((int(one.stem), one) for one in files))


def by_redundancy(steps: Iterable[int]) -> list[int]:
    """The steps in the order of their removal, the newest last. Each leaves the shortest gap, and is the earliest."""
    bounds = [0, *sorted(steps)]
    # A linked list of indices; a run may have thousands of grids.
    before, after = list(range(-1, len(bounds) - 1)), list(range(1, len(bounds) + 1))
    gaps = {index: bounds[index + 1] - bounds[index - 1] for index in range(1, len(bounds) - 1)}
    heap = sorted((gap, index) for index, gap in gaps.items())
    order = []
    while heap:
        gap, index = heapq.heappop(heap)
        if gaps.get(index) != gap:
            continue
        del gaps[index]
        order.append(bounds[index])
        after[before[index]], before[after[index]] = after[index], before[index]
        for neighbour in gaps.keys() & {before[index], after[index]}:
            gaps[neighbour] = bounds[after[neighbour]] - bounds[before[neighbour]]
            heapq.heappush(heap, (gaps[neighbour], neighbour))
    return order + bounds[1:][-1:]


class Snapshots:
    """Writes one worker's snapshots under `run.keep_snapshots_mb`. Not thread-safe."""

    def __init__(self, home: Path, limit_bytes: int):
        self.folder = home / FOLDER
        self.limit_bytes = limit_bytes

    def add(self, step: int, size_bytes: int, write: Callable[[Path], object]) -> None:
        """Make room, and write the newest snapshot, which must itself be within the limit. Raises OSError."""
        # A killed process leaves its temporary file behind.
        for leftover in self.folder.glob(".[0-9]*"):
            leftover.unlink(missing_ok=True)

        sizes: dict[int, int] = {}
        paths = snapshots_of(self.folder.parent)
        for earlier in paths.keys() - {step}:
            with contextlib.suppress(OSError):
                sizes[earlier] = paths[earlier].stat().st_size
        excess_bytes = sum(sizes.values()) + size_bytes - self.limit_bytes
        for earlier in by_redundancy([*sizes, step]) if excess_bytes > 0 else ():
            if excess_bytes > 0 and earlier != step:
                paths[earlier].unlink(missing_ok=True)
                excess_bytes -= sizes[earlier]

        self.folder.mkdir(exist_ok=True)
        write_atomically(self.folder / f"{step:06d}{SUFFIX}", write)
