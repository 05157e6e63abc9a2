"""Gives the script workers of a host different GPUs.

A script names its device itself: `cuda`, `cuda:0`, or whatever a Trainer takes first. So the worker rotates
`CUDA_VISIBLE_DEVICES` until its own GPU is the first. No GPU is hidden and the driver is not started, so every index
stays valid, and the script may still set the variable or fork.
"""

import os
from collections.abc import Iterable

import torch
from torch import nn

from degan.features.script import environment
from degan.utils import device_backend
from degan.utils.device_backend import VISIBLE_DEVICES
from degan.utils.forking import count_devices_in_fork

# ROCm prefers this variable.
HIP_DEVICES = "HIP_VISIBLE_DEVICES"
# The order that `put_own_first` has set.
ROTATED = "DEGAN_ROTATED_GPUS"


def put_own_first(local_rank: int, ranks: int) -> None:
    """Rotate the GPUs past those of the host's earlier workers, each of which has `ranks` processes."""
    if not local_rank or device_backend.kind() != "cuda":
        return
    if environment.is_under_torchrun():
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    variable = _variable()
    names = os.environ[variable].split(",") if variable in os.environ else None
    # CUDA ignores the names from the first invalid one on. Of several slices it may count only the first.
    if names is None or not names[0].startswith("MIG-"):
        count = count_devices_in_fork()
        names = list(map(str, range(count))) if names is None else names[:count]
    if names and (first := local_rank * ranks % len(names)):
        os.environ[variable] = os.environ[ROTATED] = ",".join(names[first:] + names[:first])


def _variable() -> str:
    return HIP_DEVICES if torch.version.hip and HIP_DEVICES in os.environ else VISIBLE_DEVICES


def warnings(networks: Iterable[nn.Module]) -> list[str]:
    devices = {one.device for network in networks for one in network.parameters()}
    if all(one.type == "cpu" for one in devices):
        cause = device_backend.why_unusable()
        return [f"warning: torch {torch.__version__} cannot use this host's GPU: {cause}"] if cause else []
    order = os.environ.get(ROTATED)
    if order and order == os.environ.get(_variable()) and torch.device("cuda:0") not in devices:
        return [
            f"warning: this worker sees the GPUs in the order {order}, and its own is cuda:0, which the script does "
            f"not use; use cuda without an index, or set {_variable()} at the top of the script"
        ]
    return []
