"""The stream of `peers.averaging.Averaging` on either route; see its `Route` and `peers.rules.contributions`.

Running statistics must not take an outer step or a stale correction, which could make a variance negative. So the
rounds see the shared values in their place, and only the final mean includes each worker's own.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from peers.all_reduce.exchange import ReducedExchange
from peers.all_reduce.layout import Plan, ReduceLayout, Segment
from peers.bus.interface import Bus
from peers.bus.states import Vectors
from peers.codecs.base import Codec
from peers.exchange.exchange import Exchange
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.membership.join import Give, Take, take_nothing
from peers.membership.start import Start
from peers.rules.outer import OuterStep
from peers.session.pass_clock import PassClock
from peers.types import Slice
from peers.vectors.divergence import require_finite
from peers.vectors.partition import Schedule

KIND, FINGERPRINT = "values", b"streamed"


@dataclass(frozen=True)
class Streaming:
    """The arguments of `Averaging` that make it a stream, and that all workers share."""

    parts: int
    outer: OuterStep
    seconds: float | None

    def __str__(self) -> str:
        outer = f"outer_lr={self.outer.lr!r}, outer_momentum={self.outer.momentum!r}"
        return f"parts={self.parts}, {outer}, seconds={self.seconds!r}"

    def exchange(
        self,
        bus: Bus,
        seats: int | None,
        codec: Codec,
        values: np.ndarray,
        options: Options,
        log: Callable[[str], None],
    ) -> Exchange | ReducedExchange:
        """Open the exchange: an all-reduce among so many planned workers, or with None the direct route."""
        schedule = Schedule(values.size, self.parts)
        # Nobody replays, so the outbox keeps only what a reader may lack.
        options = replace(
            options, outer=self.outer, keep_rounds=2 * (options.slack or 0) + 3 + self.parts, replay_rounds=0
        )
        if seats is None:
            return Exchange(
                bus, ExchangeLayout(schedule, codec, 0, FINGERPRINT, may_be_whole=True), values, options, log
            )
        plans = [Plan([Segment(part, codec)], seats) for part in schedule.slices]
        return ReducedExchange(bus, ReduceLayout(FINGERPRINT), plans, values, options, log)


class StreamedAverage:
    """Each round sends one part, and changes the values in place.

    Args:
        exchange: also an attribute.
        statistics: the spans of running statistics.
        clock: None if the passes need not keep in step.
    """

    def __init__(
        self, exchange: Exchange | ReducedExchange, worker: int, statistics: Sequence[Slice], clock: PassClock | None
    ):
        self.exchange, self.roster = exchange, exchange.roster
        self.divergence = exchange.divergence
        self._worker, self._statistics, self._clock = worker, statistics, clock

    def begin_pass(self, round: int) -> float | None:
        """How long to train before a round; None without a clock."""
        if self._clock is None:
            return None
        return self._clock.begin(round, time.monotonic(), self.roster.wait_s, self.roster.clocks())

    def overtime(self, lease_s: float) -> Callable[[], bool]:
        """See `PassClock.overtime`."""
        return self._clock.overtime(self.roster, self.exchange.is_held_up, lease_s) if self._clock else lambda: False

    def start(self, start: Start, values: np.ndarray, take: Take = take_nothing) -> tuple[int, np.ndarray]:
        statistics: list[np.ndarray] = []

        def load(vectors: Vectors, facts: dict[str, Any]) -> None:
            require_finite(self.exchange.weight_rule.shared_in(Slice(0, values.size)))
            require_finite(vectors[KIND])
            take(facts)
            statistics[:] = np.split(vectors[KIND], np.cumsum([span.size for span in self._statistics]))

        round = self.exchange.start(start, start.step, {KIND: sum(span.size for span in self._statistics)}, load)
        if start.kind == "join":
            values = np.empty_like(values)
            self.exchange.catch_up(values)
            self._write_statistics(values, statistics)
        return round, values

    def _write_statistics(self, values: np.ndarray, statistics: Sequence[np.ndarray]) -> None:
        for span, one in zip(self._statistics, statistics, strict=False):
            values[span.start : span.stop] = one

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        if self._clock is not None:
            self._clock.end(time.monotonic())
        own = [values[span.start : span.stop].copy() for span in self._statistics]
        self._write_statistics(values, [self.exchange.weight_rule.shared_in(span) for span in self._statistics])
        try:
            self.exchange.exchange(values)
        finally:
            self._write_statistics(values, own)
        self.exchange.serve(lambda: ({KIND: np.concatenate([np.zeros(0, np.float32), *own])}, give()))
        return values, tuple(worker for worker in self.exchange.contributors if worker != self._worker)

    def finish(self, round: int, update: Callable[[Callable[[np.ndarray], np.ndarray]], None]) -> None:
        def take_mean(values: np.ndarray) -> np.ndarray:
            self.exchange.finish_anytime(values)
            return values

        update(take_mean)

    def close(self) -> None:
        self.exchange.close()


class LateAverage(StreamedAverage):
    """The direct route with a slack: a stream of one part without an outer step, whose rounds include the buffers.

    A buffer may be a variance. So a round turns its value negative only if the exact mean is negative.
    """

    def __init__(self, exchange: Exchange | ReducedExchange, worker: int, buffers: Sequence[Slice], is_exact: bool):
        assert isinstance(exchange, Exchange), "the route is direct"
        super().__init__(exchange, worker, (), None)
        self._buffers, self._is_exact = buffers, is_exact
        exchange.begin_apart()

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        before = [values[span.start : span.stop].copy() for span in self._buffers]
        result = super().average(round, values, give)
        for span, own in zip(self._buffers, before, strict=True):
            buffer = values[span.start : span.stop]
            has_sign = (own < 0) | (self.exchange.weight_rule.shared_in(span) < 0) & self._is_exact
            np.copyto(buffer, own, where=(buffer < 0) & ~has_sign)
        return result
