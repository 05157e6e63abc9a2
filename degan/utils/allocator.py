"""Tunes glibc's allocator for a process that allocates many large tensors on the CPU.

glibc returns large blocks to the system immediately. The next tensor then costs a page fault for each 4 KiB, which
takes five times as long as adding two tensors.
"""

import ctypes
import functools
import os

# From glibc's malloc.h.
M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD = -1, -2, -3
MAX_THRESHOLD_BYTES, OLD_MAX_THRESHOLD_BYTES = 2**31 - 1, 32 * 2**20
# A thread allocates from heaps of this size, and keeps an empty one only if the padding is as large.
THREAD_HEAP_BYTES = 64 * 2**20
# If the user has set one of these variables, the allocator is left alone.
VARIABLES = "MALLOC_TRIM_THRESHOLD_", "MALLOC_TOP_PAD_", "MALLOC_MMAP_THRESHOLD_"


@functools.cache
def reuse_large_blocks() -> None:
    """Make this process reuse the memory of large tensors. It retains up to 2 GB of freed memory."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None or any(map(os.environ.get, VARIABLES)) or "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    # glibc up to 2.34 refuses an mmap threshold above 32 MiB. If no threshold is set, the next two calls would make it
    # return every block above 128 KiB immediately.
    if mallopt(M_MMAP_THRESHOLD, MAX_THRESHOLD_BYTES) or mallopt(M_MMAP_THRESHOLD, OLD_MAX_THRESHOLD_BYTES):
        mallopt(M_TRIM_THRESHOLD, MAX_THRESHOLD_BYTES)
        mallopt(M_TOP_PAD, THREAD_HEAP_BYTES)


def release_freed_blocks() -> None:
    """Return freed memory to the system. glibc keeps about one model of a training step's temporaries."""
    if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        malloc_trim(0)
