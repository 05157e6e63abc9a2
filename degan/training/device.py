"""The device of the computations."""

from __future__ import annotations

import ctypes
import functools

import torch

from degan.errors import UsageError

# Of glibc's malloc.h.
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
MOST, MOST_BEFORE_2_35 = 2**31 - 1, 32 * 2**20


def accelerators() -> list[torch.device]:
    """This host's devices of the one kind of accelerator that torch was built for: cuda, mps, xpu or a plug-in's."""
    kind = torch.accelerator.current_accelerator(check_available=True)
    return [] if kind is None else [torch.device(kind.type, index) for index in range(torch.accelerator.device_count())]


def pick_device(name: str, place: int = 0) -> torch.device:
    """The device of a setting; `auto` is a CUDA GPU if there is one, else the CPU.

    Other accelerators lack operations that the CPU has, such as those in float64, so the user has to name them.

    Args:
        place: of the worker among those of this host. The GPUs are dealt to them in turn, where the setting has none.

    Raises:
        UsageError: the device does not exist.
    """
    if name == "cpu":
        return torch.device(name)

    found = accelerators()
    kind, _, index = ("cuda" if name == "auto" else name).partition(":")
    fitting = [one for one in found if one.type == kind and (not index or one.index == int(index))]
    if fitting:
        return fitting[place % len(fitting)]
    if name == "auto":
        return torch.device("cpu")
    has = ", ".join(map(str, found)) or "no accelerator"
    raise UsageError(
        f"device: {name} is not available (torch {torch.__version__} finds {has}); use device: auto or cpu"
    )


def is_cpu(name: str) -> bool:
    """Whether a setting means the CPU."""
    return name in ("auto", "cpu") and pick_device(name).type == "cpu"


@functools.cache
def keep_large_memory() -> None:
    """Let this process use the memory of large tensors again, for work that makes many of them. It keeps up to 2 GB.

    glibc gives every block above 32 MB back to the system at once. The next tensor then costs a page fault for each
    4 KiB, which takes five times as long as adding two tensors.
    """
    change = getattr(ctypes.CDLL(None), "mallopt", None)
    if change is None:
        return
    # glibc up to 2.34 refuses more than 32 MiB for blocks of their own. Without this limit the next one would give each
    # block above 128 KiB back at once.
    if change(M_MMAP_THRESHOLD, MOST) or change(M_MMAP_THRESHOLD, MOST_BEFORE_2_35):
        change(M_TRIM_THRESHOLD, MOST)
