"""The memory of this host, asked before something large is made.

The system ends a process that has none left, without a word.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from degan.errors import UsageError

HOST, GROUP, LIMITS = Path("/proc/meminfo"), Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def free_bytes() -> int | None:
    """The memory that this process can have at most: free on the host, and allowed to its control group (version 2).

    Returns:
        None where the system does not tell.
    """
    bounds = []
    try:
        lines = HOST.read_text(encoding="ascii").splitlines()
        bounds += [1024 * int(line.split()[1]) for line in lines if line.startswith("MemAvailable:")]
        own = next((line[3:] for line in GROUP.read_text().splitlines() if line.startswith("0::")), "/")
        folder = LIMITS / own.strip("/")
        limits = [each / "memory.max" for each in (folder, *folder.parents) if each.is_relative_to(LIMITS)]
        bounds += [int(text) for file in limits if file.is_file() and (text := file.read_text().strip()).isdigit()]
    except (OSError, ValueError, IndexError):
        pass
    return min(bounds, default=None)


def shared_bytes(shape: Sequence[int]) -> np.ndarray:
    """Zeros, uint8, that this process and its later forks have in common. A page takes memory once it is used."""
    size = math.prod(shape)
    return np.frombuffer(mmap.mmap(-1, max(1, size)), np.uint8, size).reshape(shape)


def check(needed_bytes: int, what: str, fix: str) -> None:
    """Refuse something that is larger than the free memory.

    Args:
        what: the thing, with its size: `60,000 images of 1024 x 1024`.
        fix: how it becomes smaller.

    Raises:
        UsageError: there is less memory.
    """
    free = free_bytes()
    if free is not None and needed_bytes > free:
        raise UsageError(
            f"{what} need {needed_bytes / 1e9:,.1f} GB of memory, and this host has {free / 1e9:,.1f}; {fix}"
        )
