"""The file of a snapshot: the part of a checkpoint that generates samples, as one safetensors file.

It has the tensors `ema.*` or `mixture.*`, and in its metadata the checkpoint's values that describe the network.
"""

import json
from pathlib import Path

from safetensors import SafetensorError, safe_open

from degan.errors import DamagedError
from degan.storage.artifacts.checkpoints import Checkpoint
from degan.storage.artifacts.tensor_file import file_size, write_tensors

VALUES_KEY = "values"


def size_bytes(snapshot: Checkpoint) -> int:
    return file_size(snapshot.model, _metadata(snapshot))


def write(snapshot: Checkpoint, path: Path) -> None:
    """Raises OSError."""
    write_tensors(path, snapshot.model, _metadata(snapshot))


def _metadata(snapshot: Checkpoint) -> dict[str, str]:
    return {VALUES_KEY: json.dumps(snapshot.values)}


def read(path: Path) -> Checkpoint:
    """Read a snapshot in a worker's folder. Raises DamagedError."""
    try:
        with safe_open(path, "pt") as file:
            values = dict(json.loads(file.metadata()[VALUES_KEY]))
            # Clone, so that the tensors stay valid if the worker removes the file.
            tensors = {name: file.get_tensor(name).clone() for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError, KeyError, TypeError, ValueError) as error:
        raise DamagedError(f"{path} is not a complete snapshot ({error}); choose another step") from None
    return Checkpoint(int(path.stem), tensors, {}, values, {}, home=path.parent.parent)
