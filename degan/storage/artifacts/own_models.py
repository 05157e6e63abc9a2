"""The models that stay at a worker: its lone one and its personal one.

Each is a checkpoint without an optimiser, in `wN/alone/STEP` or `wN/personal/STEP`. It has the values of the final
checkpoint and the checksum of its weights, so a run that has trained on is never shown beside an outdated one.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import safe_open

from degan.storage.artifacts.checkpoints import MODEL, Checkpoint, Checkpoints, read_manifest
from degan.training.protocol import State

Own = Literal["alone", "personal"]
# Among the values: the checksum of the final checkpoint's weights, and the candidate that the personal model is.
OF_JOINT, CHOSEN = "of_joint", "chosen"


def save(home: Path, name: Own, step: int, tensors: State, **values: Any) -> None:
    """Save a model in place of an earlier one.

    Args:
        home: the worker's folder, with the checkpoint of `step`.
        tensors: by their names in that checkpoint; those that it leaves out, as frozen, are left out here too.

    Raises:
        UsageError: it cannot be written.
    """
    path = Checkpoints(home / "checkpoints", keep=1).path(step)
    final = read_manifest(path)
    with safe_open(path / MODEL, "pt") as file:
        names = file.keys()
    tensors = {name: tensors[name].detach().cpu().clone(memory_format=torch.contiguous_format) for name in names}
    values = {**final["values"], OF_JOINT: final["files"][MODEL], **values}
    models = Checkpoints(home / name, keep=1, keeps_best=False)
    models.forget_after(step)
    models.save(Checkpoint(step, tensors, {}, values, final["agreed"]))


def remove(home: Path, name: Own) -> None:
    shutil.rmtree(home / name, ignore_errors=True)


def is_current(home: Path, model: Checkpoint) -> bool:
    """Whether a model belongs to the worker's newest checkpoint. Raises UsageError: that is damaged."""
    checkpoints = Checkpoints(home / "checkpoints", keep=1)
    if checkpoints.steps()[-1:] != [model.step]:
        return False
    return bool(read_manifest(checkpoints.path(model.step))["files"][MODEL] == model.values.get(OF_JOINT))
