"""Flows on a graph that sum to zero over all workers, and the repair of a sum that a fault has changed. No I/O.

`Received.flow` is what a worker receives of a vector minus what it sends. With symmetric weights it is the mean minus
the worker's own vector. On any other graph each worker gives an equal share to each reader and keeps one
(column-stochastic weights, as in Pu, Shi, Xu and Nedic, "Push-Pull Gradient Methods", 2021).

An algorithm that adds flows up relies on their sum being zero. That breaks when a worker dies with its part of the sum,
or when a state reaches only one side of an edge. No worker knows the error, but each knows its own part. So the worker
that sees such a fault schedules a repair step, far enough ahead for the step number to reach every worker along with
the states. In that step, `Received.repair_steps` tells all workers at once to discard their parts. Repairs begin only
at multiples of one period, and each lasts for that period, so they never overlap.

Invariant: at most three periods after the last fault, all workers that are connected have made the same repair. A
worker that hears of a repair too late schedules another. With settings that never keep the sum (a slack, a `share` that
drops values), one repair follows the other, which bounds the error.
"""

import functools
from collections.abc import Callable, Collection, Mapping

import numpy as np

from degan.algorithms import Received
from degan.core.runtime.graph.channel import Boards, VectorParts
from degan.settings.schema.base import kind_of
from degan.settings.schema.modes.gossip import Gossip
from peers.graphs.graph import Graph
from peers.neighbours.states import NeighbourState
from peers.neighbours.weighing import AcceptedStates

# The extra fields of a state that hold the repair steps. Two may be pending: one in an even period, one in an odd.
REPAIR_FIELDS = "repair0", "repair1"
# In a checkpoint: the steps of the repairs, whether a fault awaits its repair, and the missing neighbours.
STATE_KEY = "balance"
MIN_PERIOD = 20


class Balance:
    """One worker's flows. Wraps the `Boards` that `Averages` uses, to see which states are accepted.

    Nothing is sent or checkpointed until the algorithm asks for a flow.

    Args:
        exchanges: the number of exchanges per step.
    """

    def __init__(self, mode: Gossip, graph: Graph, worker: int, exchanges: int):
        self._mode, self._graph, self._me = mode, graph, worker
        self._rounds_per_step = exchanges * mode.averaging_rounds
        self._boards: Boards
        self._is_used = self._has_fault = False
        self._repairs = [0, 0]
        self._missing: set[int] = set()
        # The number of the newest round, and the workers that `dropout` has taken out of it.
        self._round = 0
        self._absent: Collection[int] = ()

    def begin(self, boards: Boards, round: int, saved: Mapping[str, np.ndarray]) -> Boards:
        """Continue after a round, from `state` if `saved` has it; returns the boards for the averages."""
        self._boards = boards
        # A worker that joins has lost its part of the sum.
        self._has_fault = round > 0
        if STATE_KEY in saved:
            even, odd, has_fault, *missing = saved[STATE_KEY].tolist()
            self._repairs = [even, odd]
            self._has_fault = bool(has_fault)
            self._missing = set(missing)
            self._is_used = True
        return self

    def state(self) -> dict[str, np.ndarray]:
        """The arrays for a checkpoint."""
        return {STATE_KEY: np.array([*self._repairs, self._has_fault, *sorted(self._missing)])} if self._is_used else {}

    # --- the boards ---------------------------------------------------------------------------

    def post(
        self, round: int, vectors: Mapping[str, np.ndarray], extras: Mapping[str, float] | None = None, to: int = -1
    ) -> None:
        repairs = {name: float(step) for name, step in zip(REPAIR_FIELDS, self._repairs, strict=True) if step}
        self._boards.post(round, vectors, {**(extras or {}), **repairs}, to)

    def take(
        self, round: int, own: np.ndarray, read: Callable[[int, NeighbourState], np.ndarray], absent: Collection[int]
    ) -> AcceptedStates:
        arrived: set[int] = set()

        def noted(peer: int, state: NeighbourState) -> np.ndarray:
            arrived.add(peer)
            return read(peer, state)

        accepted = self._boards.take(round, own, noted, absent)
        self._round, self._absent = round, absent
        expected = {peer for peer in self._graph.neighbours(self._me, round) if peer not in absent}
        missing = expected - arrived
        # Two neighbours that keep missing each other exchange nothing. A directed edge loses what is sent over it.
        self._has_fault |= (bool(missing) and self._graph.is_directed) or missing != self._missing & expected
        self._has_fault |= len(accepted.states) < len(arrived) or any(
            one.round != round for one in accepted.states.values()
        )
        self._missing = self._missing - expected | missing
        if self._is_used:
            for state in accepted.states.values():
                self._adopt_repairs(state.extras, -(-round // self._rounds_per_step))
        return accepted

    def mix(self, taken: AcceptedStates, own: np.ndarray, name: str | None = None) -> np.ndarray:
        return self._boards.mix(taken, own, name)

    # --- repairs ------------------------------------------------------------------------------

    @functools.cached_property
    def _lead_steps(self) -> int:
        """The steps that a repair's step number needs to reach all workers; a failure may double the diameter."""
        return 2 * self._graph.diameter + 2

    @property
    def _period(self) -> int:
        return max(MIN_PERIOD, self._lead_steps)

    def _adopt_repairs(self, extras: Mapping[str, float], step: int) -> None:
        for index, name in enumerate(REPAIR_FIELDS):
            if self._repairs[index] < (announced := extras.get(name, 0.0)) <= step + 2 * self._period:
                self._repairs[index] = int(announced)
                self._has_fault |= announced < step

    def _repair_steps(self, step: int) -> int:
        """Schedule a repair for a new fault; returns the length of the repair that begins in this step, or 0."""
        self._is_used = True
        if self._has_fault or not self._keeps_sum:
            periods = -(-(step + self._lead_steps) // self._period)
            self._repairs[periods % 2] = max(self._repairs[periods % 2], periods * self._period)
            self._has_fault = False
        return self._period if step in self._repairs else 0

    # --- flows --------------------------------------------------------------------------------

    @functools.cached_property
    def _is_symmetric(self) -> bool:
        graph = self._graph
        return not graph.is_directed and (self._mode.weights == "metropolis" or graph.is_symmetric)

    @functools.cached_property
    def _has_shares(self) -> bool:
        """Whether a flow is made of shares of the neighbours' vectors, and not of their mean."""
        return not self._is_symmetric and self._mode.averaging_rounds == 1 and kind_of(self._mode.share) == "full"

    @functools.cached_property
    def _keeps_sum(self) -> bool:
        """Whether the flows of these settings sum to zero as long as there is no fault."""
        mode = self._mode
        if kind_of(mode.noise) == "zip" or kind_of(mode.share) not in ("full", "choco"):
            return False
        return self._is_symmetric or (self._has_shares and mode.codec == "raw")

    def with_flows(self, step: int, received: Received, given: Mapping[str, VectorParts]) -> Received:
        """Add the flows to the result of an exchange; `given` has our vectors as they were sent, including noise."""
        flow = functools.partial(self._flow, step, self._round, self._absent, self._missing, given)
        return received.with_flows(flow, functools.partial(self._repair_steps, step))

    def _flow(
        self,
        step: int,
        round: int,
        absent: Collection[int],
        missing: Collection[int],
        sent: Mapping[str, VectorParts],
        received: Received,
        name: str,
    ) -> np.ndarray:
        self._repair_steps(step)
        own = sent[name].joined()
        if not self._has_shares:
            return np.asarray(received.mean(name) - own)
        readers = self._graph.readers(self._me, round)
        served = [one for one in readers if one not in absent and (self._graph.is_directed or one not in missing)]
        flow: np.ndarray = own * np.float32(-len(served) / (1 + len(readers)))
        for peer in received:
            if peer != self._me:
                flow += received[peer][name] / np.float32(1 + len(self._graph.readers(peer, round)))
        return flow
