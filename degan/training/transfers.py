"""Copies between the host and an accelerator that do not block the training thread."""

from __future__ import annotations

import functools
from collections.abc import Callable

import numpy as np
import torch

BLOCK_VALUES = 4096


def has_streams(device: torch.device) -> bool:
    """Whether a device overlaps copies with computation. MPS shares memory with the host."""
    return device.type not in ("cpu", "mps")


@functools.cache
def pins_memory(device: torch.device) -> bool:
    """Whether copies to the device should come from pinned memory, which a plug-in may not have."""
    if not has_streams(device):
        return False
    try:
        torch.empty(1).pin_memory()
    except RuntimeError:
        return False
    return True


def to_device(values: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Move a tensor to the device; the caller may modify or free the source at once, unless it is pinned."""
    if values.device.type != "cpu" or not has_streams(device):
        return values.to(device)
    return (values.pin_memory() if pins_memory(device) else values).to(device, non_blocking=True)


def vector_to_device(values: np.ndarray, device: torch.device) -> torch.Tensor:
    """Copy a float32 vector to the device; an all-zero vector is created there without a transfer."""
    if not any_nonzero(values):
        return torch.zeros(values.shape, device=device)
    if device.type == "cpu" or not values.flags.writeable:
        values = values.copy()
    return to_device(torch.from_numpy(values), device)


def copy_into(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy into a tensor on any device, unless both tensors are the same memory."""
    if source.data_ptr() != target.data_ptr():
        # Memory that is not pinned has been read when the call returns.
        target.copy_(source, non_blocking=has_streams(target.device))


def any_nonzero(values: np.ndarray) -> bool:
    """Whether any value is nonzero; usually the first block decides."""
    return any(values[start : start + BLOCK_VALUES].any() for start in range(0, values.size, BLOCK_VALUES))


def to_host_async(values: torch.Tensor) -> Callable[[], np.ndarray]:
    """Start copying a tensor that no longer changes; returns a function that awaits the copy in any thread."""
    if not has_streams(values.device):
        host = values.cpu().numpy()
        return lambda: host
    ready = torch.Event(values.device)
    ready.record(torch.accelerator.current_stream(values.device))

    def fetch() -> np.ndarray:
        # On the compute stream the copy would wait for the next step, and then delay the one after it.
        with torch.Stream(values.device) as stream:
            ready.wait(stream)
            return values.cpu().numpy()

    return fetch
