"""The steps of which a run folder has a model. `--step` accepts these, and the report offers them."""

from pathlib import Path

from degan.storage.runs import strays
from degan.storage.runs.folder import worker_folders
from degan.storage.runs.ranking import CHECKPOINTS, checkpoints_in
from degan.storage.runs.snapshots import snapshots_of


def homes_of(run: Path, worker: int | None = None) -> list[tuple[int, Path]]:
    """The folders with a worker's models, or with any worker's. Those of removed workers count for the first one."""
    homes = worker_folders(run)
    if worker is not None:
        return [(worker, homes[worker])] if worker in homes else []
    return [*homes.items(), *((min(homes, default=0), home) for home in strays.former_homes(run))]


def steps_in(run: Path, worker: int | None = None) -> list[int]:
    homes = [home for _, home in homes_of(run, worker)]
    return sorted({step for home in homes for step in (*checkpoints_in(home / CHECKPOINTS), *snapshots_of(home))})
