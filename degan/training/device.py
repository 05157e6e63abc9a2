"""Chooses the device of a worker or a command."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import torch

from degan.errors import UsageError

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"


def accelerators() -> list[torch.device]:
    """This host's devices of the one kind of accelerator that torch was built for: cuda, mps, xpu or a plug-in's."""
    kind = torch.accelerator.current_accelerator(check_available=True)
    return [] if kind is None else [torch.device(kind.type, index) for index in range(torch.accelerator.device_count())]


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


def _unavailable_message(name: str, key: str) -> str:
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
    make_current(device)
    return device


def make_current(device: torch.device) -> None:
    """Make this the calling thread's current device, so that `.cuda()` in user code refers to it."""
    if device.type != "cpu" and torch.accelerator.device_count() > 1:
        torch.accelerator.set_device_index(device.index)


@contextlib.contextmanager
def current_for_code(name: str, local_rank: int) -> Iterator[None]:
    """A context for running the user's file; in it and afterwards the device of `pick_device` is the current one.

    The first GPU is current by default, so for it CUDA starts only afterwards, and the file may still select GPUs.

    Raises:
        UsageError: the device does not exist, or the file chooses the GPUs too late.
    """
    visible = os.environ.get(VISIBLE_DEVICES)
    is_early = name != "cpu" and (local_rank > 0 or ":" in name) and torch.accelerator.device_count() > 1
    if is_early:
        make_current(pick_device(name, local_rank))
    yield
    if is_early and os.environ.get(VISIBLE_DEVICES) != visible:
        raise UsageError(
            f"your code sets {VISIBLE_DEVICES} after the worker has taken its GPU; set it in the shell, or set device"
        )
    make_current(pick_device(name, local_rank))


@contextlib.contextmanager
def current_restored() -> Iterator[None]:
    """A context that restores the thread's current device."""
    if torch.accelerator.device_count() < 2:
        yield
        return
    before = torch.accelerator.current_device_index()
    try:
        yield
    finally:
        torch.accelerator.set_device_index(before)


def is_cpu(name: str) -> bool:
    """Whether a setting means the CPU."""
    return name in ("auto", "cpu") and pick_device(name).type == "cpu"
