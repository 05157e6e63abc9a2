"""Checks the available memory before a large allocation, because the OOM killer gives no message."""

import math
import mmap
from collections.abc import Sequence

import numpy as np
import psutil

from degan.errors import UsageError
from degan.utils import cgroups


def free_bytes() -> int:
    """The host's available memory, or the limit of this process's container or job if that is lower."""
    return min([psutil.virtual_memory().available, *_limits_bytes()])


def total_bytes() -> int:
    """The host's memory, or the limit of this process's container or job if that is lower."""
    return min([psutil.virtual_memory().total, *_limits_bytes()])


def _limits_bytes() -> list[int]:
    return [limit for (limit,) in cgroups.limits("memory", "memory.max", "memory.limit_in_bytes")]


def shared_bytes(shape: Sequence[int]) -> np.ndarray:
    """A uint8 array of zeros that this process shares with its later forks. Pages are allocated on first use."""
    size = math.prod(shape)
    return np.frombuffer(mmap.mmap(-1, max(1, size)), np.uint8, size).reshape(shape)


def check(needed_bytes: int, what: str, fix: str) -> None:
    """Refuse an allocation that is larger than the free memory.

    Args:
        what: what is allocated, with its size: `60,000 images of 1024 x 1024`.
        fix: how to make it smaller.

    Raises:
        UsageError: there is not enough memory.
    """
    free = free_bytes()
    if needed_bytes > free:
        raise UsageError(
            f"{what} need {needed_bytes / 1e9:,.1f} GB of memory, and this host has {free / 1e9:,.1f}; {fix}"
        )
