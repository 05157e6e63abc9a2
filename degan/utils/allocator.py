"""The limits of glibc's allocator, for a process that makes many large tensors on the CPU.

glibc gives large blocks back to the system at once. The next tensor then costs a page fault for each 4 KiB, which takes
five times as long as adding two tensors.
"""

from __future__ import annotations

import ctypes
import functools
import os

# Of glibc's malloc.h.
M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD = -1, -2, -3
MOST, MOST_BEFORE_2_35 = 2**31 - 1, 32 * 2**20
# A thread has its memory in heaps of this size, and keeps an empty one only if the padding is as large.
THREAD_HEAP_BYTES = 64 * 2**20
# A user who sets one of these has decided.
VARIABLES = "MALLOC_TRIM_THRESHOLD_", "MALLOC_TOP_PAD_", "MALLOC_MMAP_THRESHOLD_"


@functools.cache
def keep_large_memory() -> None:
    """Let this process use the memory of large tensors again. It keeps up to 2 GB that it has used before."""
    change = getattr(ctypes.CDLL(None), "mallopt", None)
    if change is None or any(map(os.environ.get, VARIABLES)) or "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    # glibc up to 2.34 refuses more than 32 MiB for blocks of their own. Without this limit the next ones would give
    # each block above 128 KiB back at once.
    if change(M_MMAP_THRESHOLD, MOST) or change(M_MMAP_THRESHOLD, MOST_BEFORE_2_35):
        change(M_TRIM_THRESHOLD, MOST)
        change(M_TOP_PAD, THREAD_HEAP_BYTES)
