"""Locates the weights file that `init_from` refers to, and a run's own copy of it."""

import re
from pathlib import Path

from degan.errors import UsageError, os_errors
from degan.utils.paths import expand

_MODEL = "model.safetensors"
# In a worker's folder: the weights with which it began.
COPY = "init_from.safetensors"


def has_checkpoint(home: Path) -> bool:
    return any(home.glob("checkpoints/[0-9]*"))


def copy_in(home: Path) -> Path | None:
    """A worker's copy. Before its first checkpoint none counts, because the next start may name other weights."""
    if (home / COPY).is_file() and has_checkpoint(home):
        return home / COPY
    return None


def frozen_files(weights: Path) -> list[Path]:
    """The files with the frozen parameters of a checkpoint's weights; a worker saves them once, in its folder."""
    return sorted(weights.parent.parent.parent.glob("frozen-*.safetensors"))


def locate(given: str | Path, worker: int | None = None) -> Path:
    """Find the weights file, given a run folder, a worker's folder, a checkpoint or the file itself.

    For a run, this is the newest checkpoint, from the lowest-numbered worker that has one at that step.

    Args:
        worker: the worker whose newest checkpoint is preferred, if the run has one.

    Raises:
        UsageError: there are no weights.
    """
    path = expand(str(given), "init_from")
    with os_errors(f"init_from: cannot read {path}"):
        for file in (path, path / _MODEL):
            if file.is_file():
                return file
        if not path.is_dir():
            raise UsageError(f"init_from: there is no {path}; name a run folder, a checkpoint or its {_MODEL}")

        for pattern in (f"w{worker}/checkpoints/*", "w*/checkpoints/*", "checkpoints/*", "*"):
            files = [file for file in path.glob(f"{pattern}/{_MODEL}") if re.fullmatch("[0-9]+", file.parent.name)]
            if files:
                return min(files, key=lambda file: (-int(file.parent.name), len(str(file)), file))
    raise UsageError(f"init_from: {path} holds no checkpoint; name a run that has saved one")
