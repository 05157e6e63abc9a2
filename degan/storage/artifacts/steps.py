"""The steps of which a run still has a model, as a checkpoint or as a snapshot."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

from degan.errors import DamagedError, UsageError
from degan.storage.artifacts import snapshot_file
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs.folder import worker_folders
from degan.storage.runs.snapshots import snapshots_of

# A longer list has the steps around the wrong one.
MAX_LISTED = 60


def read_step(run: Path, worker: int | None, step: int, ignored: Collection[int] = ()) -> tuple[int, Checkpoint]:
    """The first worker that has an intact model of a step, and that model. `ignored` workers do not count.

    Raises:
        UsageError: there is none; the message lists the steps.
    """
    homes = {number: home for number, home in worker_folders(run).items() if number not in ignored}
    chosen = {number: home for number, home in homes.items() if worker in (None, number)}
    damage = None
    for number, home in chosen.items():
        # A checkpoint comes first, because it has checksums.
        try:
            if step in _checkpoints(home).steps():
                return number, _checkpoints(home).load(step)
        except DamagedError as error:
            damage = error
        try:
            if path := snapshots_of(home).get(step):
                return number, snapshot_file.read(path)
        except DamagedError as error:
            damage = error
    if damage is not None:
        raise damage

    missing = f"{run} has no model of step {step}" if worker is None else f"worker {worker} has no model of step {step}"
    if step in _steps_of(homes.values()):
        raise UsageError(f"{missing}, but another worker has; name no worker")
    if steps := _steps_of(chosen.values()):
        raise UsageError(f"{missing}; choose among {_listed(steps, step)}")
    raise UsageError(f"{missing}, nor of any other; is the run still starting?")


def _checkpoints(home: Path) -> Checkpoints:
    return Checkpoints(home / "checkpoints", keep=1)


def _steps_of(homes: Iterable[Path]) -> list[int]:
    return sorted({step for home in homes for step in (*_checkpoints(home).steps(), *snapshots_of(home))})


def _listed(steps: list[int], wanted: int) -> str:
    nearest = sorted(sorted(steps, key=lambda step: abs(step - wanted))[:MAX_LISTED])
    text = ", ".join(map(str, nearest))
    if len(steps) > MAX_LISTED:
        text += f", and {len(steps) - MAX_LISTED:,} more from {steps[0]} to {steps[-1]}"
    return text
