"""Accelerator memory: out-of-memory errors that name a setting, and releasing cached memory."""

import contextlib
import copy
import functools
import gc
from collections.abc import Callable, Iterator

import torch
from torch import nn

from degan.errors import DeviceMemoryError, UsageError
from degan.models.evaluating import device_of
from degan.utils import device_backend
from degan.utils.heap import tracked_objects

SHARED_GPU_HINT = "if several workers share the GPU, start fewer"
BUILDING_HINT = f"use a smaller model, freeze a part of it, or set device: cpu; {SHARED_GPU_HINT}"
TRAINING_HINT = (
    "lower data.batch_size (and raise optimiser.accumulate by the same factor), or set optimiser.mixed_precision; "
    + SHARED_GPU_HINT
)
EVALUATING_HINT = "lower run.evaluate_batch_size"


def oom_cause(error: BaseException) -> str:
    """The start of torch's message if the error is a device running out of memory, even in user code; else ""."""
    if isinstance(error, DeviceMemoryError):
        return ""
    original = error.__context__ if isinstance(error, UsageError) else error
    # Not every backend raises torch.OutOfMemoryError.
    if not isinstance(original, RuntimeError) or "out of memory" not in str(original):
        return ""
    return ". ".join(str(original).splitlines()[0].split(". ")[:3]).rstrip(".")


def explain_oom[**Arguments, Result](
    activity: str, fix: str
) -> Callable[[Callable[Arguments, Result]], Callable[Arguments, Result]]:
    """A decorator that turns a device's out-of-memory error into a DeviceMemoryError with the fix."""

    def decorate(function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        @functools.wraps(function)
        def call(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
            try:
                return function(*args, **kwargs)
            except (RuntimeError, UsageError) as error:
                if not (cause := oom_cause(error)):
                    raise
            # Outside the handler, so that the frames with the tensors are released.
            raise DeviceMemoryError(f"the device ran out of memory while {activity} ({cause}); {fix}")

        return call

    return decorate


in_building = explain_oom("building the networks", BUILDING_HINT)
in_training = explain_oom("training", TRAINING_HINT)
in_evaluation = explain_oom("evaluating", EVALUATING_HINT)


def offload_to_cpu(network: nn.Module) -> nn.Module | Callable[[], nn.Module]:
    """Move a network to the CPU, and return a factory of copies on its device; a CPU network is returned as is."""
    device = device_of(network)
    if device.type == "cpu":
        return network
    network.cpu()
    return lambda: copy.deepcopy(network).to(device)


def release() -> None:
    """Release unused device memory and pinned memory; does nothing in a process that has used no device."""
    module = device_backend.module()
    if module is not None and getattr(module, "is_initialized", module.is_available)():
        # Learners have reference cycles.
        gc.collect()
        # A plug-in may have no caching allocator, and then nothing to release.
        with contextlib.nullcontext() if hasattr(module, "empty_cache") else contextlib.suppress(RuntimeError):
            (module if hasattr(module, "empty_cache") else torch.accelerator).empty_cache()
        if torch.cuda.is_initialized():
            _release_pinned_memory()


def _release_pinned_memory() -> None:
    """torch caches every pinned block, rounded up to a power of two, and `empty_cache` leaves them page-locked."""
    opened = [index for index in range(device_backend.listed()) if torch._C._cuda_hasPrimaryContext(index)]
    if opened:
        # Freeing a block would open a context on the current GPU.
        with device_backend.current(torch.device("cuda", opened[0])):
            # `torch.accelerator.empty_host_cache` does the same, but is missing in torch 2.11.
            torch._C._host_emptyCache()


@contextlib.contextmanager
def vacated() -> Iterator[None]:
    """A context in which all tensors of this process are on the CPU, so that another process can fill the GPU.

    They return afterwards, since a script's `atexit` functions may use them; views then have their own memory.
    """
    gc.collect()
    homes = [(one, one.device) for one in _device_tensors()] if device_backend.may_have_devices() else []
    for tensor, _ in homes:
        _move_in_place(tensor, torch.device("cpu"))
    if torch.cuda.is_initialized():
        torch._C._cuda_clearCublasWorkspaces()
    release()
    try:
        yield
    finally:
        for tensor, device in homes:
            _move_in_place(tensor, device)


def _device_tensors() -> list[torch.Tensor]:
    """The accelerator's tensors that Python refers to, with their gradients and the bases of views."""
    kind = device_backend.kind()
    # `isinstance` would ask proxies for their class.
    waiting = [one for one in tracked_objects() if issubclass(type(one), torch.Tensor)]
    found: dict[int, torch.Tensor] = {}
    while waiting:
        tensor = waiting.pop()
        if id(tensor) not in found and tensor.device.type == kind:
            found[id(tensor)] = tensor
            waiting += [one for one in (tensor._base, tensor.grad if tensor.is_leaf else None) if one is not None]
    return list(found.values())


def _move_in_place(tensor: torch.Tensor, device: torch.device) -> None:
    # A subclass may not allow it, and a tensor that stays is no reason to fail.
    with contextlib.suppress(RuntimeError, TypeError, ValueError), torch.inference_mode(tensor.is_inference()):
        tensor.data = tensor.data.to(device)
