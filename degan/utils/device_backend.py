"""The accelerator that torch was built for, on every supported torch, and which questions start its driver.

No fork can use a driver that its parent has started. `torch.cuda.is_available` starts it, and so does `device_count`
if NVML cannot count, as on a slice of a GPU. A process that will fork calls only the functions that do not "start the
driver" according to their docstrings.
"""

import contextlib
import ctypes
import functools
import os
import warnings
from collections.abc import Iterator
from typing import Any

import torch

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
# The kernels of CUDA's libraries may assume that a tensor starts at a multiple of this.
ALIGNMENT_BYTES = 16
# With "1", `torch.cuda.is_available` asks NVML, which also lists the GPUs that CUDA cannot use.
NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
# The results of `cuInit` that mean a host without GPUs: CUDA_ERROR_STUB_LIBRARY and CUDA_ERROR_NO_DEVICE.
NO_GPU_CODES = 34, 100
# On MPS, pooling and BatchNorm of channels-last maps crash, or give wrong values or gradients without an error
# (pytorch/pytorch#174345, #175189, #175190). Only some versions have the fixes, such as #181411.
WITHOUT_CHANNELS_LAST = ("mps",)
# Torch's optimisers call the first; those of other libraries may still call the second.
CAPTURE_CHECKS = "_accelerator_graph_capture_health_check", "_cuda_graph_capture_health_check"


def kind() -> str | None:
    """The type of the accelerator, such as cuda, mps or a plug-in's, whether or not this host has one."""
    device = torch.accelerator.current_accelerator()
    return None if device is None else device.type


def module() -> Any:
    """The accelerator's module, such as `torch.cuda`; None without one."""
    return (name := kind()) and torch.get_device_module(name)


@functools.cache
def _nvidia_driver() -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def may_have_devices() -> bool:
    """False if this host certainly has no accelerator for this torch."""
    if kind() != "cuda":
        return kind() is not None
    if torch.version.hip is None and _nvidia_driver() is None:
        # Without a driver there is nothing to start.
        return listed() > 0
    return os.environ.get(VISIBLE_DEVICES) not in ("", "-1")


def is_initialised() -> bool:
    """Whether torch has set up the accelerator in this process."""
    return bool(getattr(module(), "is_initialized", bool)())


def has_started_nvidia_driver() -> bool:
    """Whether any library has started NVIDIA's driver in this process; until then the driver refuses to count."""
    driver = _nvidia_driver()
    return driver is not None and driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0


@contextlib.contextmanager
def _without_driver_warning() -> Iterator[None]:
    """`why_unusable` gives the cause instead."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "CUDA initialization")
        yield


def listed() -> int:
    """The number of devices, usable or not. May start the driver."""
    return torch.accelerator.device_count()


def usable() -> int:
    """The number of devices that the driver offers. Starts the driver."""
    # Lightning sets it too. From now on it could only make torch's answers wrong.
    os.environ.pop(NVML_CHECK, None)
    if _start_cuda():
        # Afterwards torch counts by the driver, which may offer fewer GPUs than NVML lists.
        torch.cuda.init()
    return listed() if torch.accelerator.current_accelerator(check_available=True) else 0


@functools.cache
def _start_cuda() -> bool:
    with _without_driver_warning():
        return torch.cuda.is_available()


def why_unusable() -> str:
    """Why torch cannot use the GPUs that this host lists; "" if it can, or if there are none. Starts the driver."""
    if usable():
        return ""
    driver = _nvidia_driver()
    if not listed() and (driver is None or driver.cuInit(0) in NO_GPU_CODES):
        return ""
    if kind() != "cuda":
        return "this torch is built without CUDA"
    try:
        torch.cuda.init()
    except RuntimeError as error:
        return cause_of(error)
    return "the driver offers none"


def cause_of(error: BaseException) -> str:
    """The first sentence of an error of the driver, without torch's advice on debugging, but with the error's code."""
    line = str(error).strip().partition("\n")[0]
    first, _, rest = line.partition(". ")
    _, has_code, code = rest.partition(" Error ")
    return (f"error {code}" if has_code else first).rstrip(".").replace(";", ",")


def free_bytes(device: torch.device) -> int:
    """The unused memory of a device; 0 if it has none of its own, or does not say. Starts the driver."""
    ask = getattr(torch.get_device_module(device), "mem_get_info", None)
    return 0 if ask is None else int(ask(device)[0])


def image_format(device: torch.device) -> torch.memory_format:
    """Channels-last, which is faster, unless the device has faults with it."""
    return torch.contiguous_format if device.type in WITHOUT_CHANNELS_LAST else torch.channels_last


def in_image_format(maps: torch.Tensor) -> torch.Tensor:
    """Images, feature maps or kernels, in the `image_format` of their device."""
    return maps.contiguous(memory_format=image_format(maps.device))


def aligned(values: torch.Tensor) -> torch.Tensor:
    """A slice of a batch as a network may expect it: copied, unless it starts at a multiple of `ALIGNMENT_BYTES`."""
    return values.clone() if values.storage_offset() * values.element_size() % ALIGNMENT_BYTES else values


def current_index() -> int:
    """The calling thread's current device. Starts the driver."""
    return torch.accelerator.current_device_index()


def set_index(index: int) -> None:
    """Set the calling thread's current device, which opens a context on it. Starts the driver."""
    torch.accelerator.set_device_index(index)


def current(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """A context in which a device is the current one; its end opens no context on the previous one.

    Each new thread begins on device 0, where streams and pinned memory would open a context. Starts the driver.
    """
    if device.type != kind() or device.index is None or not hasattr(module(), "set_device"):
        return contextlib.nullcontext()
    return torch.accelerator.device_index(device.index)


def without_capture_check[Optimiser: torch.optim.Optimizer](optimiser: Optimiser) -> Optimiser:
    """Turn off an optimiser's check for a CUDA graph; degan captures only its own optimisers.

    The check opens a context on the current GPU even for parameters on the CPU, and fails if that GPU is taken.
    """
    for name in CAPTURE_CHECKS:
        setattr(optimiser, name, lambda: None)
    return optimiser
