"""A vector outside the host's memory, such as on a GPU. An exchange copies only the parts that leave and arrive."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

import numpy as np

from peers.types import Slice
from peers.vectors.reduce import add_to


class Remote(Protocol):
    """float32 (size,). No method waits, and all take effect in the order of the calls; no array is kept."""

    size: int

    def read(self, part: Slice) -> Callable[[], np.ndarray]:
        """Begin to copy a part as it is now; returns the function with which another thread awaits the copy."""

    def write(self, part: Slice, values: np.ndarray) -> None:
        """Set a part."""

    def add(self, part: Slice, values: np.ndarray) -> None:
        """Add to a part."""

    def clear(self, part: Slice) -> None:
        """Set a part to zero."""

    def divide(self, divisor: int) -> None:
        """Divide all values."""

    def accumulate(self, other: Remote) -> None:
        """Add another vector in the same memory."""

    def beside(self, values: np.ndarray) -> Remote:
        """A new vector in the same memory, with these values."""


Vector = TypeVar("Vector", bound=np.ndarray | Remote)


def write(vector: np.ndarray | Remote, part: Slice, values: np.ndarray) -> None:
    """Set a part of a vector of either kind."""
    if isinstance(vector, np.ndarray):
        vector[part.start : part.stop] = values
    else:
        vector.write(part, values)


def add(vector: np.ndarray | Remote, part: Slice, values: np.ndarray) -> None:
    """Add to a part of a vector of either kind."""
    if isinstance(vector, np.ndarray):
        add_to(vector[part.start : part.stop], values)
    else:
        vector.add(part, values)
