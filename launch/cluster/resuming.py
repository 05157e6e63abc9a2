"""From which checkpoints a launcher's ranks resume, and with which worker numbers. No I/O.

A launcher may number its nodes differently at each start, and a checkpoint cannot leave its disk. So a worker's number
follows the disk, and not the rank. `launch.placement` covers a run whose checkpoints are all in one folder.

Invariants: the newest checkpoint on each disk is continued. No saved worker is continued twice.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from degan.settings import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.settings.schema.modes.partial_exchange import PartialExchange
from launch.placement import SavedWorker


def with_joiners(settings: Experiment) -> Experiment:
    """Only with `bus.begin_with` do workers start without a common checkpoint."""
    return replace(settings, bus=replace(settings.bus, begin_with=settings.bus.begin_with or settings.workers))


def needs_joiners(settings: Experiment, held: Sequence[Sequence[int]]) -> bool:
    """Whether workers with these checkpoints should continue from the newest, instead of from a common one.

    They should if some have trained on after a worker's death. A crash of all leaves at most one save incomplete.
    """
    mode = settings.mode
    # A private run accounts for each step, so no worker may skip one.
    if settings.has_epsilon or settings.privacy.has_secure_sum or mode.traits.has_noise:
        return False
    is_unbounded = isinstance(mode, PartialExchange | Gossip | Cellular) and mode.slack is None
    if isinstance(mode, Local | AtTheEnd) or is_unbounded and all(map(any, held)):
        # Each worker continues from its own step.
        return False
    newest = max(steps[-1] for steps in held)
    return not {newest, newest - (settings.run.checkpoint_every or 0)}.intersection(*held)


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
