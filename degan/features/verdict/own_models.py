"""Stores a worker's lone model (trained without peers) and its personal model (selected on its validation data).

Each is a checkpoint without an optimiser, in `wN/alone/STEP` or `wN/personal/STEP`. It has the values of the final
checkpoint and the checksum of its weights, so an outdated model is detected if training continues.
"""

import shutil
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import safe_open

from degan.storage.artifacts.checkpoints import MODEL, Checkpoint, Checkpoints, read_manifest
from degan.training.learner.protocol import State
from degan.training.optim.names import network_of

LocalModelName = Literal["alone", "personal"]
# Keys in a checkpoint's values: the checksum of the final weights, and the candidate chosen as the personal model.
JOINT_DIGEST_KEY, CHOSEN_KEY = "of_joint", "chosen"


def save(home: Path, name: LocalModelName, step: int, tensors: State, **values: Any) -> None:
    """Save a model and replace any earlier one.

    Args:
        home: the worker's folder, with the checkpoint of `step`.
        tensors: named as in that checkpoint. Frozen parameters that the checkpoint omits are omitted here too. A
            whole network may be missing, such as a paired run's discriminator.

    Raises:
        UsageError: it cannot be written.
    """
    path = Checkpoints(home / "checkpoints", keep=1).path(step)
    final = read_manifest(path)
    with safe_open(path / MODEL, "pt") as file:
        stored = file.keys()
    networks = set(map(network_of, tensors))
    names = [name for name in stored if network_of(name) in networks]
    tensors = {name: tensors[name].detach().cpu().clone(memory_format=torch.contiguous_format) for name in names}
    values = {**final["values"], JOINT_DIGEST_KEY: final["files"][MODEL], **values}
    models = Checkpoints(home / name, keep=1, keeps_best=False)
    models.forget_after(step)
    models.save(Checkpoint(step, tensors, {}, values, final["agreed"]))


def remove(home: Path, name: LocalModelName) -> None:
    shutil.rmtree(home / name, ignore_errors=True)


def is_current(home: Path, model: Checkpoint) -> bool:
    """Whether a model belongs to the worker's newest checkpoint. Raises UsageError if the checkpoint is damaged."""
    checkpoints = Checkpoints(home / "checkpoints", keep=1)
    if checkpoints.steps()[-1:] != [model.step]:
        return False
    return bool(read_manifest(checkpoints.path(model.step))["files"][MODEL] == model.values.get(JOINT_DIGEST_KEY))
