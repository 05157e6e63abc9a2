"""From which checkpoints a launcher's ranks resume, and with which worker numbers. No I/O.

A launcher may number its nodes differently at each start, and a checkpoint cannot leave its disk. So a worker's number
follows the disk, and not the rank. `launch.placement` covers a run whose checkpoints are all in one folder.

Invariants: the newest checkpoint on each disk is continued. No saved worker is continued twice.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from launch.placement import SavedWorker


class Seat(NamedTuple):
    number: int
    saved: SavedWorker | None


def assign(disks: Sequence[int], saved: Mapping[int, Sequence[SavedWorker]], follows_ranks: bool) -> list[Seat]:
    """Return the seat of each rank, given the disk of each rank and the workers on each disk.

    Args:
        follows_ranks: whether a setting has a value for each worker, so that the number must be the rank.
    """
    continued: dict[int, SavedWorker] = {}
    for disk, workers in saved.items():
        ranks = [rank for rank, one in enumerate(disks) if one == disk]
        best = sorted(workers, key=_progress, reverse=True)[: len(ranks)]
        continued |= zip(ranks, sorted(best, key=lambda one: one.number), strict=False)

    numbers: dict[int, int] = {}
    for rank, one in (
        [] if follows_ranks else sorted(continued.items(), key=lambda pair: _progress(pair[1]), reverse=True)
    ):
        if one.number < len(disks) and one.number not in numbers.values():
            numbers[rank] = one.number
    free = [number for number in range(len(disks)) if number not in numbers.values()]
    return [Seat(numbers[rank] if rank in numbers else free.pop(0), continued.get(rank)) for rank in range(len(disks))]


def _progress(worker: SavedWorker) -> tuple[int, int]:
    return worker.steps[-1], -worker.number
