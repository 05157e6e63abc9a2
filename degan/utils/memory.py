"""Checks the available memory before a large allocation, because the OOM killer gives no message."""

from __future__ import annotations

import math
import mmap
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from degan.errors import UsageError

HOST, CGROUP_FILE, CGROUP_ROOT = Path("/proc/meminfo"), Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def free_bytes() -> int | None:
    """The smaller of the host's available memory and this process's cgroup v2 limit; None if unknown."""
    bounds = []
    try:
        lines = HOST.read_text(encoding="ascii").splitlines()
        bounds += [1024 * int(line.split()[1]) for line in lines if line.startswith("MemAvailable:")]
        cgroup = next((line[3:] for line in CGROUP_FILE.read_text().splitlines() if line.startswith("0::")), "/")
        folder = CGROUP_ROOT / cgroup.strip("/")
        limits = [each / "memory.max" for each in (folder, *folder.parents) if each.is_relative_to(CGROUP_ROOT)]
        bounds += [int(text) for file in limits if file.is_file() and (text := file.read_text().strip()).isdigit()]
    except OSError, ValueError, IndexError:
        pass
    return min(bounds, default=None)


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
    if free is not None and needed_bytes > free:
        raise UsageError(
            f"{what} need {needed_bytes / 1e9:,.1f} GB of memory, and this host has {free / 1e9:,.1f}; {fix}"
        )
