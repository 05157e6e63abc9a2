"""Simulated `OnGraph`: the averages of a real run (`degan.core.runtime.graph.averages`), over simulated boards."""

import copy
from collections.abc import Callable, Collection, Mapping

import numpy as np
import torch

from degan.algorithms import DETAILS, GraphExchange, Received, Vectors
from degan.core.runtime.graph import offers
from degan.core.runtime.graph.averages import Averages
from degan.core.runtime.graph.offer_encoding import OfferEncoding
from degan.core.runtime.rehearsal import copy_vectors, sizes_of
from degan.errors import UsageError
from degan.features.arena.world.boards import BROADCAST, SimulatedBoard
from degan.features.arena.world.equals import LeaderlessWorker, run
from degan.features.arena.world.wire import decode_entries
from degan.features.arena.world.workers import World
from degan.settings.graph import graph_of
from degan.settings.schema.modes.gossip import Gossip
from peers.graphs.graph import Graph
from peers.neighbours.differences import renewal_rounds
from peers.neighbours.states import NeighbourState
from peers.neighbours.weighing import AcceptedStates, StateMixer
from peers.vectors.buffers import BufferPool
from peers.vectors.reduce import is_finite
from peers.vectors.update_filter import UpdateFilter
from peers.wire.encode import encode_state
from peers.wire.layout import payload_sizes


def play(world: World) -> None:
    if world.rehearsed.is_offered:
        offers.check(world.settings)
    graph = graph_of(world.settings)
    gap = graph.spectral_gap() if world.settings.mode_as(Gossip).gossip == "chebyshev" else None
    boards: dict[int, SimulatedBoard] = {}
    for worker in world.workers:
        boards[worker.number] = SimulatedBoard(world, worker, graph, boards)
    buffers = BufferPool()
    run(world, [Neighbour(world, board, graph, gap, buffers) for board in boards.values()])


class Neighbour(LeaderlessWorker, GraphExchange):
    """A worker on a graph; for `Averages` it implements `degan.core.runtime.graph.channel.Boards`."""

    def __init__(self, world: World, board: SimulatedBoard, graph: Graph, gap: float | None, buffers: BufferPool):
        super().__init__(world, board.worker, self)
        self._board, self._graph, self._gap, self._buffers = board, graph, gap, buffers
        self._me = board.worker.number
        self._exchanges = 0
        self._known_peers = frozenset(graph.rendezvous_peers(self._me))

    def can_help(self, other: int) -> bool:
        return other in self._known_peers

    def begin(self, step: int, helper: Neighbour | None) -> None:
        world, settings = self.world, self.world.settings
        rounds_per_step = world.rehearsed.exchanges * settings.mode_as(Gossip).averaging_rounds
        update_filter = UpdateFilter(self._me, settings.bus.norm_gate, settings.bus.offences, is_alike=False)
        world.left_out.append(update_filter.counts)
        self._weighing = StateMixer(self._me, self._graph, update_filter, rounds_per_step, self._buffers)
        self._averages = Averages(
            settings, world.learner, self._graph, self._gap, world.rehearsed, self._me, lambda: self._board
        )
        self._layout = self._averages.layout(bytes(8))
        self._incarnation = str(step)
        self._offered: dict[str, OfferEncoding] = {}
        self._board.begin(step * rounds_per_step)
        if helper is not None and world.rehearsed.is_offered:
            return  # Such a worker continues with its own networks.
        if helper is not None:
            world.hand_over(helper.worker, self.worker, self._averages.given)
        self._averages.begin(self, step * rounds_per_step, {})
        self.driver.start({})

    def step(self, step: int) -> None:
        learner, expected = self.world.learner, self.world.rehearsed.exchanges
        self._exchanges = 0
        self.driver.step(step, self.worker.next_batch)
        if self._exchanges != expected:
            raise UsageError(f"step {step} has {self._exchanges} exchanges; expected {expected}, as in the first step")
        learner.average((0, learner.size), max(self.training.optimiser_steps.values(), default=1))

    def exchange(self, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received:
        return self._exchange(each, vectors, is_offered=False)

    def degrees(self) -> tuple[int, int]:
        round = self._board.sought
        return len(self._graph.neighbours(self._me, round)), len(self._graph.readers(self._me, round))

    def offer(self, vectors: Vectors) -> Received:
        return self._exchange(None, vectors, is_offered=True)

    # The others train while this worker waits, perhaps within its own `torch.no_grad()`.
    @torch.enable_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def _exchange(self, vectors_for: Callable[[int], Vectors] | None, vectors: Vectors, is_offered: bool) -> Received:
        step, index = self.driver.algorithm.t, self._exchanges
        if index == self.world.rehearsed.exchanges:
            raise ValueError(f"too many exchanges: every step must make as many as the first step did ({index})")
        self._exchanges += 1
        if is_offered:
            received = self._offer(self._copy_checked(vectors))
        elif vectors_for is None:
            received = self._averages.exchange(step, index, None, self._copy_checked(vectors))
        else:
            received = self._averages.exchange(step, index, lambda peer: self._copy_checked(vectors_for(peer)), {})
        self.world.enter(self.worker)
        return received

    def _copy_checked(self, vectors: Vectors) -> dict[str, np.ndarray]:
        if sizes_of(vectors) != self.world.rehearsed.given:
            raise ValueError(f"the first exchange had {self.world.rehearsed.given} values, not {sizes_of(vectors)}")
        return copy_vectors(vectors)

    def post(
        self,
        round: int,
        vectors: Mapping[str, np.ndarray],
        extras: Mapping[str, float] | None = None,
        to: int = BROADCAST,
    ) -> None:
        entries = encode_state(self._layout, round, vectors, extras or {})
        messages, size_bytes = decode_entries(self._layout, entries, self._me, self._incarnation)
        read = {message.kind: message.values for message in messages}
        self._board.post(NeighbourState(round, self._incarnation, read, messages[0].extras), size_bytes, to)

    def take(
        self, round: int, own: np.ndarray, read: Callable[[int, NeighbourState], np.ndarray], absent: Collection[int]
    ) -> AcceptedStates:
        states = {peer: state for peer, state in self._board.collect(round).items() if peer not in absent}
        return self._weighing.weigh(round, states, own, read)[0]

    def mix(self, taken: AcceptedStates, own: np.ndarray, name: str | None = None) -> np.ndarray:
        return self._weighing.mix(taken, own, name)

    def _offer(self, own: dict[str, np.ndarray]) -> Received:
        """Simulate `OnGraph.offer`: only the vectors that have changed count as sent bytes."""
        round = self._board.sought
        settings, learner = self.world.settings, self.world.learner
        parcels = offers.parcel_sizes(learner, self.world.rehearsed.given)
        sent = copy_vectors(own)
        size_bytes = own[DETAILS].nbytes if DETAILS in own else 0
        for name, codec in offers.codecs_of(settings, learner, parcels).items():
            if name not in self._offered:
                period = renewal_rounds(self._graph, self._me)
                self._offered[name] = OfferEncoding(name, parcels[name], codec, self._board, period, {})
            if self._offered[name].update(own[name]):
                size_bytes += sum(sum(payload_sizes(size, codec)) for size in parcels[name].values())
            sent[name] = self._offered[name].public
        encodings = {name: copy.copy(one) for name, one in self._offered.items()}
        self._board.post(NeighbourState(round, self._incarnation, sent, {}), size_bytes)

        arrived = self._board.collect(round)
        states = {peer: state for peer, state in arrived.items() if all(map(is_finite, state.vectors.values()))}
        accepted = AcceptedStates(states, {}, self._graph.weights(self._me, round, states))

        def mean(name: str) -> np.ndarray:
            total = self.mix(accepted, own[name], name)
            return encodings[name].corrected(total, accepted.weights[self._me]) if name in encodings else total

        return Received(
            accepted.weights,
            {worker: round - states[worker].round if worker in states else 0 for worker in accepted.weights},
            lambda worker: copy_vectors(states[worker].vectors if worker in states else own),
            mean,
        )
