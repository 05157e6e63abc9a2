"""The thread pool that decodes and applies the vectors of the peers.

    POOL.map(decode, streams)                   one job for each sender's entries
    POOL.map_slices(add_up, total.size)         one job for each slice of a vector
    POOL.start(sum_of_round)                    one job in the background

In a `map` the caller works too, and returns when all jobs are done. So a pool of one thread is a plain loop, a job may
use the pool itself, and a busy pool delays nobody. As with torch's intra-op threads, a process has one pool.

Invariants:

* Results are bitwise equal for any size of the pool. The slices depend on the vector's size alone, each value is
  computed by one job, and results come back in the order of the jobs.
* A job's exception is raised in the calling thread, after the running jobs have ended. No further job starts.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

# 1 MiB: the operands fit in the CPU cache, and a job takes far longer than a GIL handover.
SLICE_VALUES = 256 * 1024


class ThreadPool:
    """Runs jobs on the calling thread and on up to `size - 1` threads that all callers share and that start on demand.

    Attributes:
        size: the maximum number of threads that work on one call.
    """

    def __init__(self) -> None:
        self.size = 1
        self._executor: ThreadPoolExecutor | None = None

    def resize(self, size: int) -> None:
        """Use this many threads from now on. Calls in progress finish on the old threads, which then exit."""
        if size < 1:
            raise ValueError(f"a pool needs at least one thread, not {size}")
        if size != self.size:
            self.size = size
            self._executor = ThreadPoolExecutor(size - 1, "degan-pool") if size > 1 else None

    def start[Result](self, work: Callable[[], Result]) -> Future[Result] | None:
        """Run a job on another thread; None if the pool has none."""
        executor = self._executor
        return None if executor is None else executor.submit(work)

    def map[Item, Result](self, work: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        """Return `[work(item) for item in items]`, for independent jobs that mostly release the GIL."""
        executor = self._executor
        if executor is None or len(items) < 2:
            return [work(item) for item in items]

        waiting = deque(enumerate(items))
        results: list[Any] = [None] * len(items)
        # numpy's error state is per thread, so pass it on.
        float_errors = np.geterr()

        def drain() -> None:
            try:
                with np.errstate(**float_errors):
                    while (job := _pop_or_none(waiting)) is not None:
                        results[job[0]] = work(job[1])
            finally:
                waiting.clear()

        futures = []
        try:
            for _ in range(min(self.size, len(items)) - 1):
                futures.append(executor.submit(drain))
            drain()
        finally:
            waiting.clear()
            started = [future for future in futures if not future.cancel()]
            wait(started)
        for future in started:
            future.result()
        return results

    def map_slices[Result](self, work: Callable[[slice], Result], size: int) -> list[Result]:
        """Run `map` over the slices of a vector with `size` values."""
        starts = range(0, size, SLICE_VALUES)
        return self.map(work, [slice(start, min(start + SLICE_VALUES, size)) for start in starts])


def _pop_or_none[Item](waiting: deque[Item]) -> Item | None:
    try:
        return waiting.popleft()
    except IndexError:
        return None


class VectorLock:
    """Serialises non-blocking vector work when many workers are threads of one process; off until `begin`.

    The GIL changes hands at every numpy call. With dozens of runnable threads, a process spends much of its time on
    these switches.
    """

    def __init__(self) -> None:
        self._lock: AbstractContextManager[Any] = nullcontext()

    def begin(self) -> None:
        """Enable the lock. Call this before starting any threads."""
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self._lock.__enter__()

    def __exit__(self, *error: object) -> None:
        self._lock.__exit__(None, None, None)


VECTOR_LOCK = VectorLock()
POOL = ThreadPool()
# A forked child has none of the threads.
os.register_at_fork(after_in_child=lambda: POOL.resize(1))
