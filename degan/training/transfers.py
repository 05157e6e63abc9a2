"""Copies between the host and an accelerator for which the training thread does not wait."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch


def has_streams(device: torch.device) -> bool:
    """Whether a device copies beside its computations, from pinned memory. Apple's shares the memory of the host."""
    return device.type not in ("cpu", "mps")


def to_device(values: torch.Tensor, device: torch.device) -> torch.Tensor:
    """A tensor on the device; the caller may change or drop its own at once, unless that is pinned."""
    if values.device.type != "cpu" or not has_streams(device):
        return values.to(device)
    return values.pin_memory().to(device, non_blocking=True)


def to_host_later(values: torch.Tensor) -> Callable[[], np.ndarray]:
    """Begin to copy a tensor that nobody changes any more; returns the function with which any thread awaits it."""
    if not has_streams(values.device):
        host = values.cpu().numpy()
        return lambda: host
    ready = torch.Event(values.device)
    ready.record(torch.accelerator.current_stream(values.device))

    def fetch() -> np.ndarray:
        # On the stream of the computations the copy would wait for the next step, and then delay the one after it.
        with torch.Stream(values.device) as stream:
            ready.wait(stream)
            return values.cpu().numpy()

    return fetch
