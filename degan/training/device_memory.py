"""Accelerator memory: out-of-memory errors that name a setting, and releasing cached memory."""

from __future__ import annotations

import contextlib
import copy
import functools
import gc
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import torch
from torch import nn

from degan.errors import DeviceMemoryError, UsageError
from degan.models.evaluating import device_of

SHARED_GPU_HINT = "if several workers share the GPU, start fewer"
BUILDING_HINT = f"use a smaller model, freeze a part of it, or set device: cpu; {SHARED_GPU_HINT}"
TRAINING_HINT = (
    "lower data.batch_size (and raise optimiser.accumulate by the same factor), or set optimiser.mixed_precision; "
    + SHARED_GPU_HINT
)
EVALUATING_HINT = "lower run.evaluate_batch_size"

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def oom_cause(error: BaseException) -> str:
    """The start of torch's message if the error is a device running out of memory, even in user code; else ""."""
    if isinstance(error, DeviceMemoryError):
        return ""
    original = error.__context__ if isinstance(error, UsageError) else error
    # Not every backend raises torch.OutOfMemoryError.
    if not isinstance(original, RuntimeError) or "out of memory" not in str(original):
        return ""
    return ". ".join(str(original).splitlines()[0].split(". ")[:3]).rstrip(".")


def explain_oom(activity: str, fix: str) -> Callable[[Callable[Arguments, Result]], Callable[Arguments, Result]]:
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
    """Release unused device memory; does nothing in a process that has used no device."""
    kind = torch.accelerator.current_accelerator()
    module = None if kind is None else torch.get_device_module(kind)
    if module is not None and getattr(module, "is_initialized", module.is_available)():
        # Learners have reference cycles.
        gc.collect()
        # A plug-in may have no caching allocator, and then nothing to release.
        with contextlib.nullcontext() if hasattr(module, "empty_cache") else contextlib.suppress(RuntimeError):
            getattr(module, "empty_cache", torch.accelerator.empty_cache)()
