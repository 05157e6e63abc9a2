"""Simulated churn: which workers skip a step. Deterministic, so every worker can compute it locally.

Each worker is absent in a fraction `rate` of the steps. In each step it keeps its status with probability
`correlation`, and redraws it otherwise. An absence therefore lasts 1 / ((1 - correlation) (1 - rate)) steps on average.
"""

import numpy as np


class Churn:
    """The absences of all workers. A call costs time proportional to the steps since the last; not thread-safe.

    Args:
        rate: the fraction of steps in which a worker is absent, below 1.
        correlation: the probability of keeping the previous step's status, below 1.
        seed: the same on every worker.
    """

    def __init__(self, workers: int, rate: float, correlation: float, seed: int):
        self._workers = workers
        self._rate = rate
        self._correlation = correlation
        self._seed = seed
        self._step = 0
        self._is_absent = np.zeros(workers, dtype=bool)

    def absent(self, step: int) -> frozenset[int]:
        """Return the workers that are absent in a step. Steps count from 1, and must be queried in ascending order."""
        while self._step < step:
            self._step += 1
            random = np.random.default_rng((self._seed, self._step))
            fresh = random.random(self._workers) < self._rate
            keeps = random.random(self._workers) < (self._correlation if self._step > 1 else 0.0)
            self._is_absent = np.where(keeps, self._is_absent, fresh)
        return frozenset(np.flatnonzero(self._is_absent).tolist())
