"""Collects one round's answers for `merge`. No I/O: a real leader and the arena (the simulator) share this code.

    add(answer) ... -> close() -> result()

| class | `merge` gets |
| --- | --- |
| `PlainAggregator` | each answer that has passed the update filter, and their weighted mean |
| `SummingAggregator` | only that mean, to which answers are added as they arrive; for an `in_place` algorithm |
| `RobustAggregator` | each answer, with the rule of `mode.reduce` in place of the mean |

A `RoundProtocol` whose answers are masked has its own aggregator, which yields their weighted mean and nothing else.
"""

import abc
import dataclasses
import itertools
import math
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import NamedTuple, NoReturn

import numpy as np

from degan.algorithms import Received as Answers
from degan.core.runtime.rehearsal import Rehearsal, copy_vectors
from degan.core.runtime.rounds.peer_fields import work_of
from degan.core.runtime.rounds.selection import CohortPolicy, quorum
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.training.optim import names
from peers.types import PeerMessage, Slice
from peers.vectors import reduce as robust
from peers.vectors.buffers import BufferPool
from peers.vectors.divergence import Growth, Measure, diverged, unusual, unusual_warning
from peers.vectors.update_filter import UpdateFilter

NO_VALUES = np.zeros(0, np.float32)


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
        growths: measures each worker's answers; those without an entry are not checked for divergence.
        size: the number of weights. Running statistics may follow them in a vector.
    """

    settings: Experiment
    found: Rehearsal
    screen: UpdateFilter
    choices: CohortPolicy
    buffers: BufferPool
    log: Callable[[str], None] = lambda line: None
    growths: Mapping[int, Growth] = MappingProxyType({})
    size: int = 0

    def begin(self, shared: np.ndarray, cohort: Collection[int], needs_only_means: bool = False) -> Aggregator:
        """Create the aggregator of a round; `shared` is the concatenated shared vectors."""
        if as_round_settings(self.settings.mode).reduce != "mean":
            return RobustAggregator(self, shared, cohort)
        return (SummingAggregator if needs_only_means else PlainAggregator)(self, shared, cohort)


class PlainAggregator(Aggregator):
    """Keeps each answer. An answer that is not finite, or whose norm is far above the usual, is dropped and logged."""

    def __init__(self, aggregation: Aggregation, shared: np.ndarray, cohort: Collection[int]):
        super().__init__()
        self._mode = as_round_settings(aggregation.settings.mode)
        self._rehearsal = aggregation.found
        self._screen, self._cohort_policy = aggregation.screen, aggregation.choices
        self._buffers, self._log = aggregation.buffers, aggregation.log
        self._shared = shared
        self._quorum = quorum(self._mode.quorum, len(cohort))
        self._whole = Slice(0, sum(self._rehearsal.answer.values()))
        self._answers: dict[int, PeerMessage] = {}
        self._weights: dict[int, float] = {}
        self._growths, self._size = aggregation.growths, aggregation.size
        self._measures: dict[int, Measure] = {}

    def add(self, answer: PeerMessage) -> None:
        self._answers[answer.sender] = dataclasses.replace(answer, norm=self._norm(answer.values))
        if (growth := self._growths.get(answer.sender)) is not None:
            self._measures[answer.sender] = growth.measure(Slice(0, self._size), self._update_norm(answer.sender))

    def _update_norm(self, worker: int) -> float:
        """That of the first vector with weights, without running statistics, which follow a site's data."""
        if self._whole.size == self._size:
            return self._answers[worker].norm
        given = names.split(self._shared, self._rehearsal.given, self._rehearsal.given)
        for name, vector in self._vectors(worker).items():
            if vector.size >= self._size:
                is_shared = name in given and given[name].size == vector.size
                weights = vector[: self._size]
                return robust.distance(weights, given[name][: self._size]) if is_shared else robust.norm(weights)
        return 0.0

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
        self.counted = sorted(self._usable())
        self.left_out = sorted(self._answers.keys() - self.counted)
        for worker in self.left_out:
            if not self._screen.is_banned(worker):
                answer = self._answers[worker]
                why = "far larger than usual" if math.isfinite(answer.norm) else "not finite"
                self._log(f"round {answer.round}: the result of worker {worker} is {why}; left out")
        return len(self.counted) >= max(1, self._quorum)

    def _usable(self) -> set[int]:
        usable = self._screen.usable(self._whole, [self._answers[worker] for worker in sorted(self._answers)])
        for worker in self._diverged():
            self._growths[worker].note_diverged(self._measures)
            if worker in usable:
                usable.remove(worker)
                self._screen.counts[f"worker {worker} diverged"] += 1
        for worker in sorted(usable.intersection(unusual(self._measures))):
            if self._growths[worker].is_first_warning(worker):
                self._log(unusual_warning(worker, self._answers[worker].round))
        return usable

    def _diverged(self) -> list[int]:
        if len(self._measures) != 1 or self._cohort_policy.asks_only_one:
            return diverged(self._measures)
        # A fault has left one answer, which would become the model of the workers that return.
        ((worker, measure),) = self._measures.items()
        if measure.growth <= 1 and not measure.excess:
            return []
        span, is_first = Slice(0, self._size), self._answers[worker].round == 1
        return [worker] if self._growths[worker].would_ruin(span, self._update_norm(worker), is_first) else []

    def _counted_weights(self) -> dict[int, float]:
        return self._cohort_policy.weights(self.counted, {one: work_of(self._answers[one]) for one in self.counted})

    def result(self) -> Answers:
        self._weights = self._counted_weights()
        return Answers(self._weights, dict.fromkeys(self.counted, 0), self._copy, self._mean, self._total)

    def release(self) -> list[np.ndarray]:
        return [self._answers[worker].values for worker in self.counted]

    def _vectors(self, worker: int) -> dict[str, np.ndarray]:
        return names.split(self._answers[worker].values, self._rehearsal.answer, self._rehearsal.answer)

    def _copy(self, worker: int) -> dict[str, np.ndarray]:
        return copy_vectors(self._vectors(worker))

    def _mean(self, name: str) -> np.ndarray:
        terms = [(weight, self._vectors(worker)[name]) for worker, weight in self._weights.items()]
        return robust.weighted_sum(terms, self._buffers.take(self._rehearsal.answer[name]))

    def _total(self, vectors: list[np.ndarray]) -> np.ndarray:
        return robust.ordered_sum(vectors)


class SummingAggregator(PlainAggregator):
    """Sums the answers in the memory of the first one, and frees each of the others once it is added.

    The sum is in worker order, so that it does not depend on timing: an answer waits for those before it. It also waits
    for the round's end if the update filter or the weighting needs the other answers to judge it.

    Invariant: the mean is bitwise that of `PlainAggregator` if the weights are equal or the whole cohort is counted.
    """

    def __init__(self, aggregation: Aggregation, shared: np.ndarray, cohort: Collection[int]):
        super().__init__(aggregation, shared, cohort)
        self._order = sorted(cohort)
        # The weights in the sum: those of the whole cohort, or 1 if they are equal.
        self._factors = _factors(self._cohort_policy.weights(self._order)) if cohort else {}
        # Other weights do not keep their proportions when an answer is missing, or come with the answers.
        self._adds_early = self._mode.weighting in ("uniform", "size") and all(self._factors.values())
        self._summed: list[int] = []
        self._sum = NO_VALUES

    def add(self, answer: PeerMessage) -> None:
        super().add(answer)
        answer.take_values()
        ready = list(itertools.takewhile(self._is_ready, self._order[len(self._summed) :]))
        # A single answer stays as it is, because its weight may still change.
        if self._adds_early and len(self._summed) + len(ready) > 1:
            self._add_to_sum(ready, self._factors)

    def _is_ready(self, worker: int) -> bool:
        measure = self._measures.get(worker, Measure())
        if measure.growth > 1 or measure.excess:
            # The answers that have arrived may all have diverged.
            return False
        is_sound = worker in self._answers and worker not in diverged(self._measures)
        return is_sound and self._screen.is_sure_to_accept(self._whole, self._answers[worker])

    def _add_to_sum(self, workers: list[int], factors: dict[int, float]) -> None:
        for worker in workers:
            values = self._answers[worker].take_values()
            if self._summed:
                with np.errstate(over="ignore", invalid="ignore"):
                    robust.add_to(self._sum, values, factors[worker])
                self._buffers.give(values)
            else:
                # A view may be a part of the question.
                self._sum = values if values.base is None else values.copy()
                _scale(self._sum, factors[worker])
            self._summed.append(worker)

    def _usable(self) -> set[int]:
        # A sender may have been banned since its answer was added.
        return super()._usable() | set(self._summed)

    def result(self) -> Answers:
        weights = self._counted_weights()
        factors = _factors(weights)
        if self._summed:
            _scale(self._sum, factors[self._summed[0]] / self._factors[self._summed[0]])
        self._add_to_sum([worker for worker in self.counted if worker not in self._summed], factors)
        _scale(self._sum, weights[self.counted[0]] if factors != weights else 1.0)

        sizes = self._rehearsal.answer
        means = names.split(self._sum, sizes, sizes) if len(sizes) > 1 else dict.fromkeys(sizes, self._sum)
        self._sum = NO_VALUES
        return MeansOnce(weights, means)

    def release(self) -> list[np.ndarray]:
        return []


class MeansOnce(Answers):
    """The answers for an `in_place` algorithm: each mean is handed over once, without a copy."""

    def __init__(self, weights: dict[int, float], means: dict[str, np.ndarray]):
        def mean(name: str) -> np.ndarray:
            return means.pop(name) if name in means else _refuse(name)

        super().__init__(weights, dict.fromkeys(weights, 0), _refuse, mean)

    def keep(self) -> None:
        """The means are not in memory that is reused."""


def _refuse(wanted: object) -> NoReturn:
    raise ValueError(f"with in_place=True, merge gets each mean once, and not answers[{wanted!r}]; remove in_place")


def _factors(weights: dict[int, float]) -> dict[int, float]:
    """The factor of each contribution to a mean; equal weights are applied once, to the sum."""
    return dict.fromkeys(weights, 1.0) if len(set(weights.values())) == 1 else weights


def _scale(values: np.ndarray, factor: float) -> None:
    if factor != 1:
        robust.weighted_sum([(factor, values)], values)


class RobustAggregator(PlainAggregator):
    """Reduces the differences between the answers and the shared vectors. Only `clipped_mean` weighs the answers."""

    def __init__(self, aggregation: Aggregation, shared: np.ndarray, cohort: Collection[int]):
        super().__init__(aggregation, shared, cohort)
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
        # Robust aggregation needs at least three vectors.
        if len(vectors) < 3:
            return super()._total(vectors)
        return self._rule(vectors) * np.float32(len(vectors))
