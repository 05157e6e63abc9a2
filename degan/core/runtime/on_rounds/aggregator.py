"""Collects one round's answers for `merge`. No I/O: a real leader and the arena (the simulator) share this code.

    add(answer) ... -> close() -> result()

| class | `merge` gets |
| --- | --- |
| `PlainAggregator` | each answer that has passed the update filter, and their weighted mean |
| `RobustAggregator` | the same, with the rule of `mode.reduce` in place of the mean |

A `RoundProtocol` whose answers are masked has its own aggregator, which yields their weighted mean and nothing else.
"""

from __future__ import annotations

import abc
import dataclasses
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from degan.algorithms import Received as Answers
from degan.core.runtime.on_rounds.selection import CohortPolicy, quorum
from degan.core.runtime.rehearsal import Rehearsal, copy_vectors
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.training import names
from peers.types import PeerMessage, Slice
from peers.vectors import reduce as robust
from peers.vectors.buffers import BufferPool
from peers.vectors.update_filter import UpdateFilter


class Aggregator(abc.ABC):
    """Collects the answers of one round.

    Attributes:
        counted: after `close`, the workers whose answers can be used, in order.
        left_out: after `close`, the workers whose answers the update filter has refused.
    """

    def __init__(self) -> None:
        self.counted: list[int] = []
        self.left_out: list[int] = []

    @abc.abstractmethod
    def add(self, answer: PeerMessage) -> None:
        """Add a worker's answer and take ownership of its memory; other answers may still be in transit."""

    @abc.abstractmethod
    def close(self) -> bool:
        """Stop accepting answers; returns whether there is a result. Without a result, the round is void."""

    @abc.abstractmethod
    def result(self) -> Answers:
        """What `merge` gets."""

    @abc.abstractmethod
    def release(self) -> list[np.ndarray]:
        """After `merge`: the arrays whose memory may be reused."""


class Aggregation(NamedTuple):
    """What the aggregators of all rounds of a leader have in common.

    Attributes:
        found: the vectors that the algorithm sends.
        screen: the update filter, which remembers earlier rounds.
        choices: provides the weights of the answers.
        buffers: provides the memory for sums.
    """

    settings: Experiment
    found: Rehearsal
    screen: UpdateFilter
    choices: CohortPolicy
    buffers: BufferPool
    log: Callable[[str], None] = lambda line: None

    def begin(self, shared: np.ndarray, asked: int) -> Aggregator:
        """Create the aggregator for a cohort of `asked` workers; `shared` is the concatenated shared vectors."""
        is_mean = as_round_settings(self.settings.mode).reduce == "mean"
        return (PlainAggregator if is_mean else RobustAggregator)(self, shared, asked)


class PlainAggregator(Aggregator):
    """Keeps each answer. An answer that is not finite, or whose norm is far above the usual, is dropped and logged."""

    def __init__(self, aggregation: Aggregation, shared: np.ndarray, asked: int):
        super().__init__()
        self._mode = as_round_settings(aggregation.settings.mode)
        self._rehearsal = aggregation.found
        self._screen, self._cohort_policy = aggregation.screen, aggregation.choices
        self._buffers, self._log = aggregation.buffers, aggregation.log
        self._shared = shared
        self._quorum = quorum(self._mode.quorum, asked)
        self._answers: dict[int, PeerMessage] = {}
        self._weights: dict[int, float] = {}

    def add(self, answer: PeerMessage) -> None:
        self._answers[answer.sender] = dataclasses.replace(answer, norm=self._norm(answer.values))

    def _norm(self, answer: np.ndarray) -> float:
        """The norm of an answer, or its distance from the shared vectors if it has the same names and sizes."""
        sizes = self._rehearsal.answer
        if sizes == self._rehearsal.given:
            return robust.distance(answer, self._shared)
        if 1 not in sizes.values() or not robust.is_finite(answer):
            return robust.norm(answer)
        # A single number, such as FedNova's count of steps, is not an update: it would make a fast site an outlier.
        vectors = names.split(answer, sizes, sizes).values()
        return math.hypot(*(robust.norm(vector) for vector in vectors if vector.size > 1))

    def close(self) -> bool:
        answers = [self._answers[worker] for worker in sorted(self._answers)]
        self.counted = sorted(self._screen.usable(Slice(0, sum(self._rehearsal.answer.values())), answers))
        self.left_out = sorted(self._answers.keys() - self.counted)
        for worker in self.left_out:
            if not self._screen.is_banned(worker):
                answer = self._answers[worker]
                why = "far larger than usual" if math.isfinite(answer.norm) else "not finite"
                self._log(f"round {answer.round}: the result of worker {worker} is {why}; left out")
        return len(self.counted) >= max(1, self._quorum)

    def result(self) -> Answers:
        self._weights = self._cohort_policy.weights(self.counted)
        return Answers(self._weights, dict.fromkeys(self.counted, 0), self._copy, self._mean, self._total)

    def release(self) -> list[np.ndarray]:
        return [self._answers[worker].values for worker in self.counted]

    def _vectors(self, worker: int) -> dict[str, np.ndarray]:
        return names.split(self._answers[worker].values, self._rehearsal.answer, self._rehearsal.answer)

    def _copy(self, worker: int) -> dict[str, np.ndarray]:
        return copy_vectors(self._vectors(worker))

    def _mean(self, name: str) -> np.ndarray:
        terms = [(weight, self._vectors(worker)[name]) for worker, weight in self._weights.items()]
        total, scratch = (self._buffers.take(self._rehearsal.answer[name]) for _ in range(2))
        robust.weighted_sum(terms, total, scratch)
        self._buffers.give(scratch)
        return total

    def _total(self, vectors: list[np.ndarray]) -> np.ndarray:
        return robust.ordered_sum(vectors)


class RobustAggregator(PlainAggregator):
    """Reduces the differences between the answers and the shared vectors. Only `clipped_mean` weighs the answers."""

    def __init__(self, aggregation: Aggregation, shared: np.ndarray, asked: int):
        super().__init__(aggregation, shared, asked)
        self._rule = robust.build(self._mode.reduce, self._mode.byzantine)

    def _mean(self, name: str) -> np.ndarray:
        sizes = self._rehearsal.given
        is_shared = sizes.get(name) == self._rehearsal.answer[name]
        centre = names.split(self._shared, sizes, sizes)[name] if is_shared else np.float32(0)
        changes = [self._vectors(worker)[name] - centre for worker in self.counted]
        if self._mode.reduce == "clipped_mean":
            return np.asarray(centre + robust.clipped_mean(changes, weights=list(self._weights.values())))
        return np.asarray(centre + self._rule(changes))

    def _total(self, vectors: list[np.ndarray]) -> np.ndarray:
        # A robust rule needs at least three vectors.
        if len(vectors) < 3:
            return super()._total(vectors)
        return self._rule(vectors) * np.float32(len(vectors))
