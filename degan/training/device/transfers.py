"""Copies between the host and an accelerator.

Elsewhere only a plain `.to(device)` or `.cpu()` is allowed, which waits and keeps the type; a source rule checks that.
Every other copy is here:

* On MPS an asynchronous copy reads its source later, when a temporary may already be freed.
* On MPS a copy that also converts to float64 gives zeros. With torch 2.13, any conversion from a view with an offset
  gives wrong values (pytorch/pytorch#194344). So types are converted on the host.
* Pinned memory and streams open a context on the thread's current GPU, which need not be the tensor's.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from degan.utils import device_backend

BLOCK_VALUES = 4096


def has_streams(device: torch.device) -> bool:
    """Whether a device overlaps copies with computation. MPS shares memory with the host."""
    return device.type not in ("cpu", "mps")


def uses_default_stream(device: torch.device) -> bool:
    """Whether this thread's kernels on the device are ordered with those of a new thread."""
    return device.type != "cuda" or torch.cuda.current_stream(device) == torch.cuda.default_stream(device)


@functools.cache
def pins_memory(device: torch.device) -> bool:
    """Whether copies to the device should come from pinned memory, which a plug-in may not have."""
    if not has_streams(device):
        return False
    try:
        with device_backend.current(device):
            torch.empty(1).pin_memory()
    except RuntimeError:
        return False
    return True


def to_device(values: torch.Tensor, device: torch.device, dtype: torch.dtype | None = None) -> torch.Tensor:
    """Move a tensor to the device; the caller may modify or free the source at once, unless it is pinned."""
    if dtype not in (None, values.dtype):
        values = to_host(values, dtype) if values.is_cpu or device.type == "cpu" else values.to(dtype)
    if not values.is_cpu or not has_streams(device) or not _can_pin(values):
        return values.to(device)
    with device_backend.current(device):
        return (values.pin_memory() if pins_memory(device) else values).to(device, non_blocking=True)


def _can_pin(values: torch.Tensor) -> bool:
    """Sparse, nested and expanded tensors cannot be pinned."""
    return values.layout == torch.strided and not values.is_nested and (values.is_contiguous() or all(values.stride()))


def to_host(values: torch.Tensor, dtype: torch.dtype | None = None) -> torch.Tensor:
    """The values on the CPU, in `dtype` if given; they may share memory with the argument."""
    return values.cpu() if dtype is None else values.cpu().to(dtype)


def vector_to_device(values: np.ndarray, device: torch.device) -> torch.Tensor:
    """Copy a float32 vector to the device; an all-zero vector is created there without a transfer."""
    if not any_nonzero(values):
        return torch.zeros(values.shape, device=device)
    if device.type == "cpu" or not values.flags.writeable:
        values = values.copy()
    return to_device(torch.from_numpy(values), device)


def assign(target: torch.Tensor, source: torch.Tensor, is_async: bool = False) -> None:
    """As `target.copy_(source)`, but no single copy changes both the device and the type."""
    if source.dtype != target.dtype and source.device != target.device:
        source = to_host(source, None if target.is_cpu else target.dtype)
    target.copy_(source, non_blocking=is_async)


def copy_into(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy into a tensor on any device, unless both tensors are the same memory."""
    if source.data_ptr() != target.data_ptr():
        # Memory that is not pinned has been read when the call returns.
        assign(target, source, is_async=has_streams(target.device))


def upload(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy from the host into a tensor of the same type, without waiting; the caller may modify the source at once."""
    with device_backend.current(target.device):
        copy_into(target, source.pin_memory() if pins_memory(target.device) else source)


def to_host_later(values: torch.Tensor) -> Callable[[], list[float]]:
    """Queue a copy of a few values behind the device's work; returns a function that awaits only that work."""
    if not pins_memory(values.device):
        return values.clone().tolist
    with device_backend.current(values.device):
        host = torch.empty(values.shape, dtype=values.dtype).pin_memory()
    host.copy_(values, non_blocking=True)
    copied = _event_now(values.device)

    def fetch() -> list[float]:
        if not copied.query():
            copied.synchronize()
        return host.tolist()

    return fetch


def _event_now(device: torch.device) -> Any:
    """An event that happens when the device has finished the work that is queued now."""
    # A plug-in has only the generic classes. On CUDA, freeing a generic event opens a context on the current GPU.
    if device.type == "cuda":
        return device_backend.module().current_stream(device).record_event()
    event = torch.Event(device)
    event.record(torch.accelerator.current_stream(device))
    return event


def fetch_scalars(scalars: Sequence[Any]) -> list[Any]:
    """Numbers and 0-dimensional tensors of one type as numbers. The host waits once for each device."""
    numbers = list(scalars)
    for device in {one.device for one in scalars if torch.is_tensor(one)}:
        indices = [index for index, one in enumerate(scalars) if torch.is_tensor(one) and one.device == device]
        values = torch.stack([scalars[index] for index in indices]).cpu().tolist()
        for index, value in zip(indices, values, strict=True):
            numbers[index] = value
    return numbers


def any_nonzero(values: np.ndarray) -> bool:
    """Whether any value is nonzero; usually the first block decides."""
    return any(values[start : start + BLOCK_VALUES].any() for start in range(0, values.size, BLOCK_VALUES))


def to_host_async(values: torch.Tensor) -> Callable[[], np.ndarray]:
    """Start copying a tensor that no longer changes; returns a function that awaits the copy in any thread."""
    if not has_streams(values.device):
        host = values.cpu().numpy()
        return lambda: host
    device = values.device
    is_generic = device.type != "cuda"
    backend: Any = torch if is_generic else device_backend.module()
    ready = _event_now(device)

    def fetch() -> np.ndarray:
        # On the compute stream the copy would wait for the next step, and then delay the one after it.
        with device_backend.current(device):
            stream = backend.Stream(device)
            with stream if is_generic else backend.stream(stream):
                ready.wait(stream)
                return values.cpu().numpy()

    return fetch
