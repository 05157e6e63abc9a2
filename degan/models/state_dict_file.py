"""Reads a state dict that another program has saved, without unpickling objects."""

import warnings
from pathlib import Path

import torch
from safetensors.torch import load_file

from degan.errors import WeightsError

# The first bytes of a file of `torch.save` in the format before PyTorch 1.6.
LEGACY_MAGIC = bytes.fromhex("80028a0a6cfc9c46f9206aa85019")


def read_state_dict(path: Path, expected: str) -> dict[str, torch.Tensor]:
    """Return the file's tensors by name. Raises WeightsError, with `expected` as its advice."""
    try:
        with path.open("rb") as file:
            is_legacy = file.read(len(LEGACY_MAGIC)) == LEGACY_MAGIC
    except OSError as error:
        raise WeightsError(f"{path} cannot be read: {error.strerror or error}; {expected}") from None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns of TorchScript archives; the error below has more detail
            state = load_file(path) if path.suffix == ".safetensors" else torch.load(path, "cpu", weights_only=True)
    except Exception:  # torch and safetensors raise many exception types, also OSError for a truncated file
        state = None

    if state is None and is_legacy and torch.__version__ >= "2.16":
        raise WeightsError(f"{path} has the format before PyTorch 1.6; load it and save it again with PyTorch 2.14")
    if not isinstance(state, dict) or not all(isinstance(k, str) and torch.is_tensor(v) for k, v in state.items()):
        raise WeightsError(f"{path} is not a PyTorch state dict, or is damaged; {expected}")
    # A state dict carries version metadata, with which torch would require BatchNorm counters that older files lack.
    return dict(state)
