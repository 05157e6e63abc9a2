"""A vector on an accelerator, with the interface through which `peers` reads and modifies it."""

from collections.abc import Callable

import numpy as np
import torch

from degan.training.device.transfers import to_host_async, vector_to_device
from peers.rules.remote import Remote
from peers.types import Slice
from peers.vectors.reduce import norm


class DeviceVector:
    """See `peers.rules.remote.Remote`.

    Args:
        values: float32 (size,); changed in place.
        bound: an upper bound on the values' magnitude. Updates maintain the bound, so that checking it needs no
            synchronisation. None to not track it.
    """

    def __init__(self, values: torch.Tensor, bound: float | None = None):
        self.values = values
        self.size = len(values)
        self.bound = bound

    def read(self, part: Slice) -> Callable[[], np.ndarray]:
        return to_host_async(self.values[part.start : part.stop].clone())

    def write(self, part: Slice, values: np.ndarray) -> None:
        self.values[part.start : part.stop].copy_(self._upload(values))

    def add(self, part: Slice, values: np.ndarray) -> None:
        self.values[part.start : part.stop].add_(self._upload(values))

    def _upload(self, values: np.ndarray) -> torch.Tensor:
        if self.bound is not None:
            self.bound += norm(values)
        return vector_to_device(values, self.values.device)

    def clear(self, part: Slice) -> None:
        self.values[part.start : part.stop].zero_()
        if self.bound is not None and part.size == self.size:
            self.bound = 0.0

    def divide(self, divisor: int) -> None:
        # CUDA would multiply by the reciprocal of a Python scalar, which rounds differently from a peer's CPU.
        self.values.div_(self.values.new_full((), divisor))

    def accumulate(self, other: Remote) -> None:
        assert isinstance(other, DeviceVector), "both are in the same memory"
        self.values.add_(other.values)

    def beside(self, values: np.ndarray) -> DeviceVector:
        return DeviceVector(vector_to_device(values, self.values.device))
