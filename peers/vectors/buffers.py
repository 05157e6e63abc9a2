"""Reuses arrays, because fresh memory costs a page fault every 4 KiB.

A round's vectors are large and short-lived, and are allocated in one thread and freed in another, so the allocator
returns their memory to the system each time. Faulting 17 MB back in takes longer than copying it.
"""

import threading

import numpy as np

# A larger array is not kept: it would add to the peak memory of the training that follows.
MAX_KEPT_BYTES = 32 * 2**20


class BufferPool:
    """A pool of float32 arrays, matched by size. Thread-safe.

    Args:
        most: how many arrays are kept; beyond that, the oldest is dropped.
    """

    def __init__(self, most: int = 8):
        self._max_arrays = most
        self._lock = threading.Lock()
        self._arrays: list[np.ndarray] = []

    def take(self, size: int) -> np.ndarray:
        """Return an uninitialised float32 (size,) array, which the caller owns."""
        with self._lock:
            for index, array in enumerate(self._arrays):
                if array.size == size:
                    return self._arrays.pop(index)
        return np.empty(size, dtype=np.float32)

    def give(self, array: np.ndarray) -> None:
        """Return an array that is no longer in use to the pool. Views and very large arrays are not kept."""
        if array.base is not None or array.nbytes > MAX_KEPT_BYTES:
            return
        with self._lock:
            self._arrays.append(array)
            # Drop the oldest first, so that unused sizes leave the pool.
            del self._arrays[: -self._max_arrays]
