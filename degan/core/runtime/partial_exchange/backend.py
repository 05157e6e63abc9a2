"""What `OnAll.combine` and `OnAll.agree` do in a worker: one round of the exchange, or its flush at the end."""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, cast

import numpy as np

from degan.algorithms import AllExchange
from degan.core.runtime.meeting import Meeting
from degan.core.runtime.partial_exchange.replicas import Replicas
from degan.core.runtime.training import Training
from degan.errors import UsageError
from degan.settings.schema.modes.partial_exchange import PartialExchange
from peers.exchange.exchange import Exchange
from peers.exchange.options import Options
from peers.rules import remote
from peers.rules.remote import Remote

if TYPE_CHECKING:
    from peers.all_reduce.exchange import ReducedExchange
    from peers.session.pass_clock import PassClock

# An upper bound on the magnitude of an honest worker's weights.
MAX_HONEST_WEIGHT = 1e6


class ExchangeBackend(AllExchange):
    """Exchanges one vector in each `step`, and changes it in place.

    Args:
        meeting: has the exchange, once the workers have met.
        clock: times the passes; None if their steps are counted.
        attack: corrupts a byzantine worker's update; None for an honest worker. It needs the whole vector on the host.
        exchanging: `Driver.exchanging`.
    """

    def __init__(
        self,
        mode: PartialExchange,
        options: Options,
        training: Training,
        meeting: Meeting[Exchange | ReducedExchange],
        replicas: Replicas | None,
        clock: PassClock | None,
        attack: Callable[[np.ndarray], np.ndarray] | None,
        exchanging: Callable[[], contextlib.AbstractContextManager[None]],
    ):
        self._mode = mode
        self._options = options
        self._training = training
        self._meeting = meeting
        self._replicas = replicas
        self._clock = clock
        self._attack = attack
        self._exchanging = exchanging
        self._weights_before = np.zeros(0, np.float32)
        self._is_last = self._is_flush = self._has_exchanged = False

    @contextlib.contextmanager
    def step(self, step: int, is_last: bool = False, is_flush: bool = False) -> Iterator[None]:
        """Wrap a step of the algorithm. Raises UsageError: it has exchanged nothing."""
        if self._attack:
            self._weights_before = self._training.learner.parameters((0, self._training.size)).copy()
        self._is_last = is_last
        self._is_flush = is_flush
        self._has_exchanged = False
        yield
        if not self._has_exchanged:
            name = self._mode.algorithm
            raise UsageError(f"{name}: step {step} exchanges nothing; call combine or agree in every step")

    def combine_in_place(self) -> bool:
        if self._attack or not self._training.can_step_on_device:
            return False
        with self._training.step_on_device() as gradient, self._exchanging():
            self.combine(gradient)
        return True

    def agree_in_place(self) -> bool:
        if self._attack:
            return False
        with self._exchanging(), self._training.weights_in_place() as weights:
            self.agree(weights)
        return True

    def combine[Vector: np.ndarray | Remote](self, gradient: Vector) -> Vector:
        """The flush returns zeros if nothing is left to apply."""
        exchange = self._begin("gradients")
        values = self._trained(gradient)
        if self._is_flush:
            if exchange.finish(values) is None:
                remote.clear(values)
            return gradient

        if self._attack and isinstance(values, np.ndarray):
            values[:] = self._attack(values)
        if self._replicas:
            self._replicas.align_initialised(exchange.roster)
        # With `own: delayed` all replicas apply the same update, so only values that all workers have may decide
        # whether to apply it.
        self._training.has_usable_gradient &= self._mode.own == "immediate"
        exchange.exchange(values, lambda: self._is_last)
        return gradient

    def agree[Vector: np.ndarray | Remote](self, model: Vector) -> Vector:
        exchange = self._begin("parameters")
        weights = self._trained(model)
        if self._is_flush:
            exchange.finish(weights)
        elif self._attack and isinstance(weights, np.ndarray):
            honest = weights.copy()
            weights[:] = self._weights_before + self._attack(weights - self._weights_before)
            exchange.exchange(weights, lambda: self._is_last)
            # A byzantine worker must keep training, so its own runaway weights are restored.
            np.copyto(weights, honest, where=~(np.abs(weights) < MAX_HONEST_WEIGHT))
        else:
            exchange.exchange(weights, lambda: self._is_last)
        return model

    def _begin(self, kind: str) -> Exchange | ReducedExchange:
        """End the step's local work. Raises ValueError: the step has exchanged already, or the kind is wrong."""
        if kind != self._mode.exchange or self._has_exchanged:
            raise ValueError("a step must call combine or agree once, and the same one in every step")
        self._has_exchanged = True
        exchange = self._meeting.pattern
        if self._options.outer is not None:
            exchange.work = float(self._training.work)
        if self._clock is not None:
            self._clock.end(time.monotonic())
        return exchange

    def _trained[Vector: np.ndarray | Remote](self, vector: Vector) -> Vector:
        """A view without the running statistics, which are averaged only at sync points."""
        if isinstance(vector, np.ndarray):
            return cast(Vector, vector[: self._training.size])
        return vector
