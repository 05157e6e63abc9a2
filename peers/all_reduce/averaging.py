"""The all-reduce route of `peers.averaging.Averaging`; see `peers.averaging_routes.Route`.

The workers' values may differ at the start. So with a lossy codec the first round is exact and synchronous, and its
mean is the reference for the differences of the next.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from peers.all_reduce.exchange import ReducedExchange, sends_differences
from peers.all_reduce.group import Group
from peers.all_reduce.layout import Plan, ReduceLayout, Segment
from peers.all_reduce.mean import add_reference, encode_term, measure, reduce_now
from peers.all_reduce.transfer import WeightedReduce
from peers.bus.interface import Bus
from peers.bus.states import Vectors
from peers.codecs.feedback import ErrorFeedback
from peers.exchange.options import Options
from peers.membership.join import Give, Take, take_nothing
from peers.membership.start import Start
from peers.vectors.divergence import require_finite

KIND = "values"
LAYOUT = ReduceLayout(b"averages")


class SynchronousAverage:
    """With slack 0: after each round all workers hold the same values.

    Args:
        weight: this worker's weight in the mean.
    """

    def __init__(
        self, bus: Bus, plan: Plan, reduce: WeightedReduce, weight: float, options: Options, log: Callable[[str], None]
    ):
        self._group = Group(bus, LAYOUT, reduce, options, log)
        self.roster = self._group.roster
        self.divergence = self._group.divergence
        self._plan, self._weight = plan, weight
        self._feedback = ErrorFeedback(plan.span.size)
        # With a lossy codec: the latest mean.
        self._reference: np.ndarray | None = None

    def start(self, start: Start, values: np.ndarray, take: Take = take_nothing) -> tuple[int, np.ndarray]:
        def load(vectors: Vectors, facts: dict[str, Any]) -> None:
            nonlocal values
            values = require_finite(vectors[KIND])
            take(facts)
            self._reference = values.copy() if facts["is_reference"] else None

        return self._group.start(start, start.step, {KIND: values.size}, load), values

    def _known(self, chunk: Segment) -> np.ndarray | None:
        return None if self._reference is None else self._reference[chunk.place]

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        plan = self._plan if self._plan.is_exact or self._reference is not None else self._plan.exact()
        term = encode_term(self._feedback, plan, values, self._known, self._weight)
        term.measure = measure(self._group, term, values)
        result = reduce_now(self._group, round, term)
        add_reference(result, self._known)
        mean = values if result.values is None else result.values
        if not self._plan.is_exact:
            # After a void round the workers share no values, so the next one is exact again.
            self._reference = None if result.values is None else mean.copy()

        self._group.admit([result], round)
        self._group.serve(lambda: ({KIND: mean}, {"is_reference": self._reference is not None} | give()))
        return mean, tuple(worker for worker in result.weights if worker != self._group.worker)

    def finish(self, round: int, update: Callable[[Callable[[np.ndarray], np.ndarray]], None]) -> None:
        self._group.finish(round)

    def close(self) -> None:
        self._group.close()


class StaleAverage:
    """With slack: a round returns at once, and `slack` rounds later the values move by its mean minus what was sent.

    Args:
        values: float32 (size,).
        may_overwrite: whether `average` may change the array that it gets.
    """

    def __init__(
        self,
        bus: Bus,
        plan: Plan,
        reduce: WeightedReduce,
        weight: float,
        options: Options,
        log: Callable[[str], None],
        values: np.ndarray,
        may_overwrite: bool,
    ):
        assert options.slack, "a slack of 0 is synchronous"
        self._exchange = ReducedExchange(bus, LAYOUT, [plan], values, options, log, reduce)
        self._exchange.weight = weight
        self.roster = self._exchange.roster
        self.divergence = self._exchange.divergence
        self._worker, self._may_overwrite = bus.worker, may_overwrite
        self._needs_reference = sends_differences([plan], options.slack)

    def start(self, start: Start, values: np.ndarray, take: Take = take_nothing) -> tuple[int, np.ndarray]:
        def load(vectors: Vectors, facts: dict[str, Any]) -> None:
            nonlocal values
            values = require_finite(vectors[KIND])
            take(facts)
            self._needs_reference = bool(facts["needs_reference"])

        round = self._exchange.start(start, start.step, {KIND: values.size}, load)
        if start.kind == "join" and not self._needs_reference:
            self._exchange.catch_up(values)
        return round, values

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        values = values if self._may_overwrite else values.copy()
        if self._needs_reference:
            self._needs_reference = not self._exchange.align(values)
        else:
            self._exchange.exchange(values)
        self._exchange.serve(lambda: ({KIND: values}, {"needs_reference": self._needs_reference} | give()))
        return values, tuple(worker for worker in self._exchange.contributors if worker != self._worker)

    def finish(self, round: int, update: Callable[[Callable[[np.ndarray], np.ndarray]], None]) -> None:
        def apply_pending(values: np.ndarray) -> np.ndarray:
            values = values if self._may_overwrite else values.copy()
            self._exchange.finish_pending(values)
            return values

        update(apply_pending)

    def close(self) -> None:
        self._exchange.close()
