"""Divides a host's cores among the workers of a run that were started there by hand.

By default torch uses all cores in each process. Several such workers nearly stall, because a step's threads wait for
each other while some have no core. So each worker takes its share once it knows its peers.

A worker's thread count only ever decreases. A sum over a different number of threads rounds differently, and with slack
0 a run must be bitwise reproducible, even if a worker is killed and returns.
"""

import os
from collections.abc import Callable, Mapping

import torch

from degan.storage.runs.environment import usable_cores
from peers.vectors.pool import POOL

# If the user or the launcher sets one of these, it is respected.
THREAD_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS")
# Decoding and summing are bound by the memory's bandwidth, which a few cores use up.
MAX_POOL_THREADS = 4


class Cores:
    """Sets this worker's number of compute threads. Must be used on the thread that computes.

    Args:
        pool_threads: `bus.threads`; None for `default_pool_threads`.
    """

    def __init__(
        self, log: Callable[[str], None], environment: Mapping[str, str] = os.environ, pool_threads: int | None = None
    ):
        self._log = log
        self._may_set_threads = not any(environment.get(name) for name in THREAD_VARIABLES)
        # The number of workers in the latest call of `share`.
        self._workers = 0
        self._pool_threads = pool_threads
        POOL.resize(pool_threads or 1)

    def share(self, workers: int) -> None:
        """Limit this worker's threads to an equal share of the cores, given `workers` workers on this host."""
        if workers == self._workers:
            return
        self._workers = workers
        cores = usable_cores()
        threads = max(1, cores // workers)
        if self._may_set_threads and threads < torch.get_num_threads():
            torch.set_num_threads(threads)
            who = f"{workers} workers of this host share" if workers > 1 else "this worker has"
            self._log(f"{who} {cores} cores; threads per worker: {threads} (set OMP_NUM_THREADS to change it)")
        POOL.resize(self._pool_threads or default_pool_threads(threads, torch.get_num_threads()))


def default_pool_threads(cores: int, torch_threads: int) -> int:
    """The training thread and the cores that torch leaves spare, or else half of the worker's cores.

    The reader and Redis need the other half, and a pool that competes with them is slower.
    """
    return min(MAX_POOL_THREADS, max(1, cores // 2, 1 + cores - torch_threads))
