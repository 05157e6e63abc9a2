"""Aggregates a round on the thread pool as soon as its parts have arrived, while the training thread computes.

The job assumes that the round has the contributors of the latest one. The training thread takes the result only if it
would aggregate the very same arrays in the same order, so results are bitwise the same with and without the pool.
For weights the job also subtracts this worker's own part, which leaves one addition to the training thread.
"""

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

import numpy as np

from peers.types import PeerMessage
from peers.vectors.pool import POOL
from peers.vectors.reduce import Reduce

# A round with fewer values, in all its parts, is summed faster than handed over: `benchmarks.partial_exchange.pool`.
MIN_ROUND_VALUES = 2**19
# The sum of a larger part would add to the peak memory of the training step.
MAX_PART_VALUES = 2**24


class _Result(NamedTuple):
    total: np.ndarray
    change: np.ndarray | None


class EarlySums:
    """The reader and sender threads call `add`, and the training thread the other methods.

    Args:
        reduce: returns a new array, and changes no argument.
        slack: how many steps a round waits until it is applied; with 0 nothing is summed early.
        worker: whose part `take_change` subtracts; None for no such result.
    """

    def __init__(self, reduce: Reduce, slack: int, worker: int | None = None):
        self._worker = worker
        self._taken: _Result | None = None
        self._reduce = reduce
        self._slack = slack
        self._lock = threading.Lock()
        self._applied = 0
        self._expected: Sequence[int] = ()
        # By round: the parts by sender, and the job with its operands.
        self._parts: dict[int, dict[int, np.ndarray]] = {}
        self._jobs: dict[int, tuple[list[np.ndarray], Future[_Result]]] = {}

    def accepts(self, size: int) -> bool:
        """Whether parts of this size are summed early."""
        if not self._slack or POOL.size == 1 or size > MAX_PART_VALUES:
            return False
        return size * len(self._expected) >= MIN_ROUND_VALUES

    def add(self, part: PeerMessage) -> None:
        """Note a decoded part. Its values must not change until its round is applied."""
        if not self.accepts(part.slice.size):
            return
        with self._lock:
            if part.sender not in self._expected:
                return
            # No member is further ahead.
            if not 0 < part.round - self._applied <= 2 * self._slack + 2:
                return
            arrived = self._parts.setdefault(part.round, {})
            arrived[part.sender] = part.values
            if all(sender in arrived for sender in self._expected):
                vectors = [arrived[sender] for sender in self._expected]
                own = None if self._worker is None else arrived.get(self._worker)
                job = POOL.start(partial(self._aggregate, vectors, own))
                if job is not None:
                    self._jobs[part.round] = vectors, job

    def _aggregate(self, vectors: list[np.ndarray], own: np.ndarray | None) -> _Result:
        # The update filter has not seen these parts yet.
        with np.errstate(all="ignore"):
            total = self._reduce(vectors)
            if own is None:
                return _Result(total, None)
            return _Result(total, total - own)

    def take(self, round: int, vectors: list[np.ndarray]) -> np.ndarray | None:
        """Return `reduce(vectors)` if the pool has begun it, else None."""
        with self._lock:
            operands, job = self._jobs.pop(round, ([], None))
        if job is None or job.cancel():
            return None
        if list(map(id, operands)) != list(map(id, vectors)):
            return None
        self._taken = job.result()
        return self._taken.total

    def take_change(self, total: np.ndarray) -> np.ndarray | None:
        """Return `total` minus this worker's part if `take` has just returned `total`, else None."""
        taken, self._taken = self._taken, None
        if taken is None or taken.total is not total:
            return None
        return taken.change

    def note_applied(self, round: int, contributors: Sequence[int]) -> None:
        """Forget the rounds up to this one, before their arrays are reused."""
        with self._lock:
            self._applied = round
            self._taken = None
            self._expected = contributors
            self._parts = {later: parts for later, parts in self._parts.items() if later > round}
            self._jobs = {later: job for later, job in self._jobs.items() if later > round}
