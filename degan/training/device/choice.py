"""Chooses and names the device of a worker or a command. Except for `is_cpu`, these functions start the driver."""

import contextlib
import os
from collections.abc import Iterator

import torch

from degan.errors import UsageError
from degan.utils import device_backend
from degan.utils.device_backend import VISIBLE_DEVICES

DRIVER_FIX = "install a torch that fits the GPU and its driver"


def accelerators() -> list[torch.device]:
    """This host's devices of the one kind of accelerator that torch was built for: cuda, mps, xpu or a plug-in's."""
    return [torch.device(f"{device_backend.kind()}:{index}") for index in range(device_backend.usable())]


def pick_device(name: str, local_rank: int = 0) -> torch.device:
    """Resolve a `device` setting; `auto` is a CUDA GPU if there is one, else the CPU.

    Other accelerators lack operations that the CPU has, such as those in float64, so the user must select them
    explicitly.

    Args:
        local_rank: the worker's index on this host. GPUs are assigned round-robin unless the setting has an index.

    Raises:
        UsageError: the device does not exist.
    """
    if name == "cpu":
        return torch.device(name)

    available = accelerators()
    kind, _, index = ("cuda" if name == "auto" else name).partition(":")
    matching = [one for one in available if one.type == kind and (not index or one.index == int(index))]
    if matching:
        return matching[local_rank % len(matching)]
    if name == "auto":
        return torch.device("cpu")
    raise UsageError(_unavailable_message(name, "device:"))


def fallback_warning(name: str) -> str:
    """The warning if `auto` means the CPU although this host lists a GPU; else ""."""
    cause = device_backend.why_unusable() if name == "auto" else ""
    return cause and (
        f"torch {torch.__version__} cannot use this host's GPU, so the CPU is used: {cause}; {DRIVER_FIX}"
    )


def _unavailable_message(name: str, key: str) -> str:
    if cause := device_backend.why_unusable():
        return f"{key} {name} is not available to torch {torch.__version__}: {cause}; {DRIVER_FIX}, or use {key} cpu"
    available = ", ".join(map(str, accelerators())) or "no accelerator"
    return f"{key} {name} is not available (torch {torch.__version__} finds {available}); use {key} auto or cpu"


def pick_for_command(option: str | None, of_run: str = "auto") -> torch.device:
    """Pick the device for a command that uses a trained model: `--device`, else the run's if available, else auto.

    Raises:
        UsageError: the device given with `--device` does not exist.
    """
    try:
        device = pick_device(option or of_run)
    except UsageError:
        if option:
            raise UsageError(_unavailable_message(option, "--device")) from None
        device = pick_device("auto")
    make_current(device, "--device")
    return device


def make_current(device: torch.device, key: str = "device:") -> None:
    """Make this the calling thread's current device, so that `.cuda()` in user code refers to it.

    Args:
        key: the setting or option that the error suggests.

    Raises:
        UsageError: the GPU runs no kernel: it is taken or full, or torch has none for its architecture.
    """
    if device.type == "cpu":
        return
    try:
        if device_backend.listed() > 1:
            device_backend.set_index(device.index)
        if device.type == "cuda" and torch.cuda.is_initialized():
            torch.ones(1, device=device).cpu()
    except RuntimeError as error:
        cause = device_backend.cause_of(error)
        raise UsageError(
            f"torch {torch.__version__} cannot use {device}: {cause}; check that no other process has taken it and "
            f"that this torch supports it, or use {key} cpu"
        ) from None


def take_device(name: str, local_rank: int = 0) -> torch.device:
    """`pick_device` and `make_current`. Raises as both."""
    device = pick_device(name, local_rank)
    make_current(device)
    return device


def name_of(device: torch.device) -> str:
    """A device for logs and reports, such as `cuda:0 (NVIDIA A100, GPU 2 of the host)`."""
    backend = torch.get_device_module(device)
    if not hasattr(backend, "get_device_name"):
        return str(device)
    visible = os.environ.get(VISIBLE_DEVICES, "").split(",") if device.type == "cuda" else []
    on_host = "".join(visible[device.index : device.index + 1]).strip()
    place = f", GPU {on_host} of the host" if on_host.isdigit() else ""
    return f"{device} ({backend.get_device_name(device)}{place})"


@contextlib.contextmanager
def current_for_code(name: str, local_rank: int) -> Iterator[None]:
    """A context for running the user's file; in it and afterwards the device of `pick_device` is the current one.

    The first GPU is current by default, so for it CUDA starts only afterwards, and the file may still select GPUs.

    Raises:
        UsageError: the device does not exist, or the file chooses the GPUs too late.
    """
    visible = os.environ.get(VISIBLE_DEVICES)
    is_early = name != "cpu" and (local_rank > 0 or ":" in name) and device_backend.listed() > 1
    if is_early:
        take_device(name, local_rank)
    yield
    if is_early and os.environ.get(VISIBLE_DEVICES) != visible:
        raise UsageError(
            f"your code sets {VISIBLE_DEVICES} after the worker has taken its GPU; set it in the shell, or set device"
        )
    take_device(name, local_rank)


@contextlib.contextmanager
def current_restored() -> Iterator[None]:
    """A context that restores the thread's current device."""
    if device_backend.usable() < 2:
        yield
        return
    before = device_backend.current_index()
    try:
        yield
    finally:
        device_backend.set_index(before)


def is_cpu(name: str) -> bool:
    """Whether a setting certainly means the CPU."""
    return name == "cpu" or (
        name == "auto" and not (device_backend.kind() == "cuda" and device_backend.may_have_devices())
    )
