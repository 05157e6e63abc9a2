"""A vector outside host memory, such as on a GPU. An exchange copies only the parts that it sends and receives."""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

import numpy as np

from peers.types import Slice
from peers.vectors.reduce import add_to


class Remote(Protocol):
    """A float32 (size,) vector. Methods are asynchronous, take effect in call order, and keep no array argument."""

    size: int

    def read(self, part: Slice) -> Callable[[], np.ndarray]:
        """Start copying a part to the host, and return a function that waits for the copy on another thread."""

    def write(self, part: Slice, values: np.ndarray) -> None:
        """Set a part."""

    def add(self, part: Slice, values: np.ndarray) -> None:
        """Add to a part."""

    def clear(self, part: Slice) -> None:
        """Set a part to zero."""

    def divide(self, divisor: int) -> None:
        """Divide all values."""

    def accumulate(self, other: Remote) -> None:
        """Add another vector on the same device."""

    def beside(self, values: np.ndarray) -> Remote:
        """Return a new vector with these values on the same device."""


@runtime_checkable
class Gathered(Protocol):
    """A `Remote` in host memory, whose parts can be copied at once."""

    def gather(self, part: Slice, out: np.ndarray) -> np.ndarray:
        """Copy a part into `out`, float32 (part.size,), and return `out`."""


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


def clear(vector: np.ndarray | Remote) -> None:
    """Set a vector of either kind to zero."""
    if isinstance(vector, np.ndarray):
        vector[:] = 0
    else:
        vector.clear(Slice(0, vector.size))
