"""The average of one round on a graph: which neighbours' states are used, and their weights. No I/O."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from peers.graphs.graph import Graph
from peers.neighbours.states import NeighbourState
from peers.session.references import MissingReferenceError
from peers.types import PeerMessage, Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.reduce import distance, weighted_sum
from peers.vectors.update_filter import UpdateFilter


class AcceptedStates(NamedTuple):
    """The accepted states of a round.

    Attributes:
        states: the neighbours' states, in worker order.
        vectors: the vector reconstructed from each state, float32 (size,).
        weights: the averaging weights of these neighbours and of this worker, in worker order. They sum to 1.
    """

    states: dict[int, NeighbourState]
    vectors: dict[int, np.ndarray]
    weights: dict[int, float]


class StateMixer:
    """Filters and averages the states for one worker.

    Args:
        screen: the update filter.
    """

    def __init__(self, worker: int, graph: Graph, screen: UpdateFilter, rounds_per_step: int, buffers: BufferPool):
        self._me = worker
        self._graph = graph
        self._update_filter = screen
        self._rounds_per_step = rounds_per_step
        self._buffers = buffers
        # By neighbour: the rounds for which it was absent, minus the rounds since its return.
        self._absent_rounds: Counter[int] = Counter()

    def weigh(
        self,
        round: int,
        states: dict[int, NeighbourState],
        own: np.ndarray,
        read: Callable[[int, NeighbourState], np.ndarray],
    ) -> tuple[AcceptedStates, dict[int, float]]:
        """Return the accepted states, and their distances from `own`. See `Neighbours.take` for the arguments."""
        vectors, distances = self._filter_states(round, states, own, read)
        used = {peer: states[peer] for peer in vectors}
        for peer in self._graph.neighbours(self._me, round):
            self._absent_rounds[peer] = (
                max(0, self._absent_rounds[peer] - 1) if peer in states else self._absent_rounds[peer] + 1
            )
        return AcceptedStates(used, vectors, self._graph.weights(self._me, round, used)), distances

    def _filter_states(
        self,
        round: int,
        states: dict[int, NeighbourState],
        own: np.ndarray,
        read: Callable[[int, NeighbourState], np.ndarray],
    ) -> tuple[dict[int, np.ndarray], dict[int, float]]:
        """Return the vectors that pass the update filter, and their distances from `own`.

        A neighbour that was absent has trained on its own. After an absence of n steps it may be n times as far away as
        the usual limit, so that the two sides of a network partition can merge again.
        """
        # Each round of a step brings the states closer, so distances are compared only at the same position in a step.
        round_in_step = round % self._rounds_per_step
        part = Slice(round_in_step, round_in_step + 1)
        vectors: dict[int, np.ndarray] = {}
        distances: dict[int, float] = {}
        terms: dict[bool, list[PeerMessage]] = {True: [], False: []}
        for peer, state in states.items():
            try:
                vectors[peer] = read(peer, state)
            except MissingReferenceError:
                self._update_filter.counts["unread"] += 1
                continue
            except KeyError, ValueError:
                self._update_filter.counts["malformed"] += 1
                self._update_filter.note_invalid(peer, state.incarnation)
                continue
            norm = distances[peer] = distance(vectors[peer], own)
            steps_away = self._absent_rounds[peer] / self._rounds_per_step
            # The negation keeps the gate on if the product or the norm is NaN.
            is_gated = not (steps_away and norm <= steps_away * self._update_filter.limit(part, peer))
            terms[is_gated].append(PeerMessage("", peer, state.incarnation, state.round, norm=norm))
        usable = {peer for is_gated in terms for peer in self._update_filter.usable(part, terms[is_gated], is_gated)}
        return {peer: vector for peer, vector in vectors.items() if peer in usable}, distances

    def mix(self, taken: AcceptedStates, own: np.ndarray, name: str | None = None) -> np.ndarray:
        """Return the weighted average of a round's states as a new float32 (size,) array.

        The contributions are summed in worker order, so workers with equal weights get bitwise equal results.

        Args:
            own: this worker's vector.
            name: which vector of the states to average; None for the one that `take` reconstructed.
        """

        def vector(worker: int) -> np.ndarray:
            if worker == self._me:
                return own
            return taken.vectors[worker] if name is None else taken.states[worker].vectors[name]

        terms = [(weight, vector(worker)) for worker, weight in taken.weights.items()]
        return weighted_sum(terms, self._buffers.take(own.size))
