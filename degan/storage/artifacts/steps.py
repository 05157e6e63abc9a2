"""Reads the model of an earlier step, from a checkpoint or from a snapshot."""

from pathlib import Path

from degan.errors import DamagedError, UsageError
from degan.storage.artifacts import snapshot_file
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs.model_steps import homes_of, steps_in
from degan.storage.runs.snapshots import snapshots_of

# A longer list has the steps around the wrong one.
MAX_LISTED = 60


def read_step(run: Path, worker: int | None, step: int) -> tuple[int, Checkpoint]:
    """The first worker that has an intact model of a step, and that model.

    Raises:
        UsageError: there is none; the message lists the steps.
    """
    damage = None
    for number, home in homes_of(run, worker):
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
    if step in steps_in(run):
        raise UsageError(f"{missing}, but another worker has; name no worker")
    if steps := steps_in(run, worker):
        raise UsageError(f"{missing}; choose among {_listed(steps, step)}")
    raise UsageError(f"{missing}, nor of any other; is the run still starting?")


def _checkpoints(home: Path) -> Checkpoints:
    return Checkpoints(home / "checkpoints", keep=1)


def _listed(steps: list[int], wanted: int) -> str:
    nearest = sorted(sorted(steps, key=lambda step: abs(step - wanted))[:MAX_LISTED])
    text = ", ".join(map(str, nearest))
    if len(steps) > MAX_LISTED:
        text += f", and {len(steps) - MAX_LISTED:,} more from {steps[0]} to {steps[-1]}"
    return text
