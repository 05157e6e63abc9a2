"""How the values of `peers.averaging.Averaging` are sent: the route that its arguments select."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import numpy as np

from peers.all_reduce.averaging import StaleAverage, SynchronousAverage
from peers.all_reduce.layout import PROTOCOL, Plan, Segment
from peers.all_reduce.mean import unweighted
from peers.bus.interface import Bus
from peers.codecs.base import AGREED, Codec
from peers.codecs.compact import Compact
from peers.codecs.registry import build as codec_of
from peers.exchange.options import Options as ExchangeOptions
from peers.graphs.graph import Graph
from peers.membership.join import Give, Take, take_nothing
from peers.membership.lease import LeaseKeeper
from peers.membership.link_check import check_link
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.neighbours.averaging import GraphAverage
from peers.neighbours.options import Options
from peers.rules.outer import OuterStep
from peers.session.pass_clock import PassClock
from peers.streaming import LateAverage, StreamedAverage, Streaming
from peers.types import Slice
from peers.vectors.divergence import DivergenceWatch
from peers.vectors.reduce import weighted_mean
from peers.vectors.tensors import Tensors


class Route(Protocol):
    """How the values are sent. They are float32 (size,)."""

    roster: Roster
    divergence: DivergenceWatch

    def start(self, start: Start, values: np.ndarray, take: Take = take_nothing) -> tuple[int, np.ndarray]:
        """Return the round after which this worker continues, and its values: for a joiner, those of a peer.

        Args:
            take: at a join, called with the metadata from the helper's `give`.
        """

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        """Run a round, and serve joiners. Returns the average, and the peers that have contributed."""

    def finish(self, round: int, update: Callable[[Callable[[np.ndarray], np.ndarray]], None]) -> None:
        """Say goodbye. If rounds are in flight, call `update` with a function that applies them to the values."""

    def close(self) -> None:
        """Stop the threads."""


@dataclasses.dataclass
class Method:
    """The arguments of `Averaging` that decide what is sent, and how it is averaged.

    Attributes:
        size, tensors: of the values; None for an array.
        stream: the one that the user has asked for.
    """

    size: int
    tensors: Tensors | None
    route: str
    graph: str
    codec: str
    slack: int
    stream: Streaming | None
    reduce: str
    byzantine: int
    weight: float

    def __post_init__(self) -> None:
        self._dtypes = [(self.size, "float32")] if self.tensors is None else self.tensors.dtypes
        self.encoding: Codec = Compact(self._dtypes) if self.codec == "raw" else codec_of(self.codec)

    @property
    def has_late_means(self) -> bool:
        """Whether the route is a `LateAverage`."""
        return self.stream is None and self.route == "direct" and self.graph == "complete" and bool(self.slack)

    @property
    def is_gossip(self) -> bool:
        return self.stream is None and self.route == "direct" and not self.has_late_means

    def agreed(self) -> dict[str, Any]:
        """What all workers must have in common."""
        agreed: dict[str, Any] = {"codec": self.codec, "slack": self.slack}
        rule = {"reduce": self.reduce, "byzantine": self.byzantine}
        if self.route != "direct":
            agreed |= {"route": self.route, **rule, "route protocol": PROTOCOL}
        if self.stream is not None:
            agreed |= {"stream": str(self.stream), **rule}
        if self.has_late_means:
            agreed["late means"] = "corrected"
        return agreed | ({} if self.encoding.is_exact else AGREED)

    def segments(self) -> list[Segment]:
        """The spans of weights and of buffers. A buffer may be a variance, which a difference could make negative."""
        codec = self.encoding
        if self.tensors is None:
            return [Segment(Slice(0, self.size), codec)]
        exact = codec if codec.is_exact else codec_of("raw")
        return [Segment(span, exact if is_buffer else codec, is_buffer) for span, is_buffer in self.tensors.spans()]

    def buffers(self) -> list[Slice]:
        return [segment.span for segment in self.segments() if segment.is_statistic]

    def open_gossip(
        self, bus: Bus, graph: Graph, options: Options, lease: LeaseKeeper, log: Callable[[str], None]
    ) -> Route:
        return GraphAverage(bus, graph, self.encoding, self._dtypes, options, lease, log)

    def open(
        self, bus: Bus, planned: int, values: np.ndarray, limits: Mapping[str, Any], log: Callable[[str], None]
    ) -> Route:
        """Any other route, for so many planned workers. `limits` are fields of the options."""
        if self.stream is None and not self.has_late_means:
            rule = weighted_mean if self.reduce == "mean" else unweighted(self.reduce, self.byzantine)
            plan, options = Plan(self.segments(), planned), ExchangeOptions(**limits, exchange="parameters")
            if not self.slack:
                return SynchronousAverage(bus, plan, rule, self.weight, options, log)
            return StaleAverage(bus, plan, rule, self.weight, options, log, values, self.tensors is not None)

        stream = self.stream or Streaming(1, OuterStep(), None)
        options = ExchangeOptions(**limits, exchange="parameters", reduce=self.reduce, byzantine=self.byzantine)
        seats = None if self.route == "direct" else planned
        exchange = stream.exchange(bus, seats, self.encoding, values, options, log)
        if self.has_late_means:
            return LateAverage(exchange, bus.worker, self.buffers(), self.encoding.is_exact)
        clock = PassClock(stream.seconds) if stream.seconds and self.slack else None
        return StreamedAverage(exchange, bus.worker, self.buffers(), clock)

    def check_link(self, bus: Bus, start: Start, share: float) -> None:
        """For a newcomer; see `peers.membership.link_check`. Raises SetupError."""
        if self.stream is not None and self.stream.seconds:
            part_bytes = self.encoding.encoded_bytes(self.size // self.stream.parts)
            check_link(bus, start, part_bytes, self.stream.seconds, None if self.route == "direct" else share)
