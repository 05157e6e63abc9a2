"""The direct route of `peers.averaging.Averaging`: each worker reads the values of all its neighbours on a graph."""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np

from peers.bus.interface import Bus
from peers.codecs.base import Codec
from peers.codecs.compact import Dtypes
from peers.codecs.differences import Content, Differences
from peers.errors import LeaseExpiredError
from peers.graphs.edges import circulant
from peers.graphs.graph import Graph
from peers.membership.join import Give, Take, take_nothing
from peers.membership.lease import LeaseKeeper
from peers.membership.sides import LEAD_ROUNDS
from peers.membership.start import Start
from peers.neighbours.differences import DifferenceSharing, renewal_rounds
from peers.neighbours.layout import StateLayout
from peers.neighbours.neighbours import Neighbours
from peers.neighbours.options import Options
from peers.neighbours.sharing import MODEL, FullSharing
from peers.neighbours.states import NeighbourState
from peers.session.references import References
from peers.types import Slice
from peers.vectors.divergence import require_finite

KIND = "values"


class OpenGraph(Graph):
    """The complete graph of a run whose workers change: all that are present count the same."""

    def __init__(self, workers: int):
        super().__init__(workers, lambda round: circulant(workers, range(1, workers)))

    def weights(self, worker: int, round: int = 0, present: Collection[int] | None = None) -> dict[int, float]:
        workers = sorted({worker, *(self.neighbours(worker) if present is None else present)})
        return dict.fromkeys(workers, 1 / len(workers))


class GraphAverage:
    """See `peers.averaging_routes.Route`.

    Args:
        dtypes: the size and dtype of each tensor in the values.
    """

    def __init__(
        self,
        bus: Bus,
        graph: Graph,
        codec: Codec,
        dtypes: Dtypes,
        options: Options,
        lease: LeaseKeeper,
        log: Callable[[str], None],
    ):
        self._bus, self._graph, self._codec, self._dtypes = bus, graph, codec, dtypes
        self._size = sum(size for size, _ in dtypes)
        self._layout = StateLayout(b"averages", {KIND: (self._size, codec)})
        self._neighbours = Neighbours(bus, self._layout, graph, options, lease, log)
        self.roster = self._neighbours.roster
        self.divergence = self._neighbours.divergence
        hops = graph.diameter if graph.is_directed or graph.is_dynamic else 1
        self._lead = math.inf if options.slack is None else (1 + options.slack) * hops + LEAD_ROUNDS
        self._sharing = FullSharing(self._size, codec)

    def start(self, start: Start, values: np.ndarray, take: Take = take_nothing) -> tuple[int, np.ndarray]:
        def load(vectors: Mapping[str, np.ndarray], facts: dict[str, Any]) -> None:
            nonlocal values
            values = require_finite(vectors[KIND])
            take(facts)

        round = self._neighbours.start(start, start.step, {KIND: self._size}, load)
        if not self._codec.is_exact:
            differences = Differences(self._codec, [(size, Content.FLOATS) for size, _ in self._dtypes])
            references = References(self._bus, self._neighbours.submit, self._layout.fingerprint)
            renewal = renewal_rounds(self._graph, self._bus.worker)
            self._sharing = DifferenceSharing(differences, references, KIND, renewal)
        self._sharing.begin(values, round, {})
        return round, values

    def _read(self, peer: int, state: NeighbourState) -> np.ndarray:
        return self._sharing.read(peer, state._replace(vectors={MODEL: state.vectors[KIND]}))

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        growth, whole = self.divergence.growth, Slice(0, self._size)
        measure = growth.measure_weights(whole, growth.distance(whole, values, None))
        offer = self._sharing.offer(round, values)
        self._neighbours.post(round, {KIND: offer.vectors[MODEL]}, {**offer.extras, **measure.extras()})
        accepted = self._neighbours.take(round, offer.public, self._read)
        self._check_missed(round, accepted.states)
        mixed = self._neighbours.mix(accepted, offer.public)
        average = self._sharing.move(values, offer.public, mixed, accepted.weights[self._bus.worker])
        self._neighbours.serve(lambda: ({KIND: average.copy()}, give()))
        return average, tuple(accepted.vectors)

    def _check_missed(self, round: int, states: Mapping[int, NeighbourState]) -> None:
        """Where no history decides, a worker takes a neighbour's values instead of repeating missed rounds."""
        if self.roster.arbiter is None and states and min(one.round for one in states.values()) > round + self._lead:
            raise LeaseExpiredError(f"worker {min(states)} has continued without this one")

    def finish(self, round: int, update: Callable[[Callable[[np.ndarray], np.ndarray]], None]) -> None:
        self._neighbours.finish(round)

    def close(self) -> None:
        self._neighbours.close()
