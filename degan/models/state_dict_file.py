"""Reads a state dict that another program has saved. Only a file with a known digest may unpickle objects."""

import hashlib
import io
import warnings
from pathlib import Path

import torch
from safetensors.torch import load

from degan.errors import WeightsError

# The first bytes of a file of `torch.save` in the format before PyTorch 1.6.
LEGACY_MAGIC = bytes.fromhex("80028a0a6cfc9c46f9206aa85019")


def read_state_dict(path: Path, expected: str, trusted_sha256: str | None = None) -> dict[str, torch.Tensor]:
    """Return the file's tensors by name. Raises WeightsError, with `expected` as its advice.

    Args:
        trusted_sha256: the digest of a published file. PyTorch 2.16 reads its format before 1.6 only by unpickling
            without restriction, which is safe for this content alone.
    """
    try:
        # Read once, so that the file cannot change between the digest and the load.
        content = path.read_bytes()
    except OSError as error:
        raise WeightsError(f"{path} cannot be read: {error.strerror or error}; {expected}") from None
    is_trusted = hashlib.sha256(content).hexdigest() == trusted_sha256
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns of TorchScript archives; the error below has more detail
            if path.suffix == ".safetensors":
                state = load(content)
            else:
                state = torch.load(io.BytesIO(content), "cpu", weights_only=not is_trusted)
    except Exception:  # torch and safetensors raise many exception types, also OSError for a truncated file
        state = None

    if state is None and content.startswith(LEGACY_MAGIC) and torch.__version__ >= "2.16":
        mismatch = "it is not the published file, so download that again, or " if trusted_sha256 else ""
        raise WeightsError(
            f"{path} has the format before PyTorch 1.6, which can run code when it is loaded; {mismatch}if you trust "
            "it, convert it: torch.save(torch.load(OLD, 'cpu', weights_only=False), NEW)"
        )
    if not isinstance(state, dict) or not all(isinstance(k, str) and torch.is_tensor(v) for k, v in state.items()):
        raise WeightsError(f"{path} is not a PyTorch state dict, or is damaged; {expected}")
    # A state dict carries version metadata, with which torch would require BatchNorm counters that older files lack.
    return dict(state)
