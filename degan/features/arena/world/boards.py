"""Simulated boards: a worker posts its states, and reads each neighbour's at most once in each of its rounds.

With slack 0, only the state of the same round is used. Otherwise the newest state that has arrived is used, if it is at
most `slack` rounds old. Each state is stored once, for all its readers.
"""

import functools
from collections.abc import Mapping
from typing import NamedTuple

from degan.features.arena.world.workers import SimulatedWorker, World
from degan.settings.schema.modes.gossip import Gossip
from peers.codecs.differences import Reference
from peers.graphs.graph import Graph
from peers.neighbours.states import NeighbourState
from peers.session.references import KEPT_REFERENCES, KEY, MissingReferenceError

BROADCAST = -1


class PostedState(NamedTuple):
    """A state on a board, the bytes that it takes on the wire, and the workers that read this round."""

    state: NeighbourState
    size_bytes: int
    readers: tuple[int, ...]


class SimulatedBoard:
    """Holds one worker's posted states, and reads its neighbours' states.

    Args:
        boards: the boards of all workers, by number.

    Attributes:
        sought: the round whose neighbour states the worker is reading.
        posted: the newest round that it has posted, or that it has missed.
    """

    def __init__(self, world: World, worker: SimulatedWorker, graph: Graph, boards: Mapping[int, SimulatedBoard]):
        self._world, self._graph, self._boards = world, graph, boards
        mode = world.settings.mode_as(Gossip)
        self._slack = mode.slack
        self.worker = worker
        self.sought = self.posted = 0
        self._last = world.settings.run.steps * world.rehearsed.exchanges * mode.averaging_rounds
        # By reader, then by round.
        self._states: dict[int, dict[int, PostedState]] = {}
        # The workers that wait for our next state.
        self._waiting_readers: set[int] = set()
        # By neighbour: the state that is in transit, with the time of its arrival; the newest one that has arrived.
        self._in_transit: dict[int, tuple[float, NeighbourState]] = {}
        self._arrived: dict[int, NeighbourState] = {}
        self._references: dict[str, list[Reference]] = {}
        self._neighbours: tuple[int, ...] = ()

    def begin(self, round: int) -> None:
        """Start or resume after `round`."""
        self.posted = round
        self._in_transit, self._arrived = {}, {}
        self._start_round(round + 1)

    def publish(self, name: str, reference: Reference) -> dict[str, float]:
        """As `peers.session.references.References`; references cost no time and no bytes."""
        others = [one for one in self._references.get(name, []) if one.key != reference.key]
        self._references[name] = [*others, reference][-KEPT_REFERENCES:]
        return {KEY: reference.key}

    def fetch(self, name: str, size: int, peer: int, incarnation: str, extras: Mapping[str, float]) -> Reference:
        for reference in self._boards[peer]._references.get(name, []):
            if reference.key == extras[KEY]:
                return reference
        raise MissingReferenceError(f"worker {peer} no longer has the reference of its weights")

    def post(self, state: NeighbourState, size_bytes: int, to: int = BROADCAST) -> None:
        """Post a state, once the worker has finished computing."""
        readers = self._graph.readers(self.worker.number, state.round) if to == BROADCAST else (to,)
        self._world.clock.at(
            self.worker.time_s, functools.partial(self._publish, PostedState(state, size_bytes, readers), to)
        )

    def _publish(self, posted: PostedState, to: int) -> None:
        kept = {round: old for round, old in self._states.get(to, {}).items() if self._is_needed(old)}
        self._states[to] = kept | {posted.state.round: posted}
        waiting = self._waiting_readers
        self._waiting_readers = set()
        for reader in sorted(waiting):
            self._boards[reader]._read(self.worker.number)

    def _is_needed(self, posted: PostedState) -> bool:
        readers = (self._boards[reader] for reader in posted.readers)
        return self._slack == 0 and any(one.worker.is_here and one.sought <= posted.state.round for one in readers)

    def collect(self, round: int) -> dict[int, NeighbourState]:
        """After our posts of a round: wait for the neighbours' states; returns them by worker, in order."""
        clock = self._world.clock
        clock.sleep_until(self.worker.time_s)
        self.posted = round
        clock.wake(self.worker.listeners)
        if self._slack is not None:
            for peer in self._neighbours:
                self._wait_for_state(peer)
        states = {peer: self._arrived[peer] for peer in self._neighbours if self._has_usable(peer)}
        self._start_round(round + 1)
        return states

    def _wait_for_state(self, peer: int) -> None:
        board = self._boards[peer]
        while not self._has_usable(peer):
            self._read(peer)
            if peer in self._in_transit:
                self._world.clock.sleep_until(self._in_transit[peer][0])
            elif board.posted >= self.sought or not self._world.await_peer(board.worker):
                return

    def _has_usable(self, peer: int) -> bool:
        now_s = self._world.clock.now_s
        if peer in self._in_transit and self._in_transit[peer][0] <= now_s:
            self._arrived[peer] = self._in_transit.pop(peer)[1]
        if peer not in self._arrived:
            return False
        if self._slack is None:
            missed_s = self._boards[peer].worker.lease_expiry_s
            return missed_s is None or now_s < missed_s
        return self._arrived[peer].round >= self.sought - self._slack

    def _start_round(self, round: int) -> None:
        self.sought = round
        self._neighbours = self._graph.neighbours(self.worker.number, round) if round <= self._last else ()
        self._in_transit = {peer: self._in_transit[peer] for peer in self._neighbours if peer in self._in_transit}
        self._arrived = {peer: self._arrived[peer] for peer in self._neighbours if self._has_usable(peer)}
        for peer in self._neighbours:
            self._read(peer)

    def _read(self, peer: int) -> None:
        """Begin to read a neighbour's state if it has a new one for our round; else ask for its next one."""
        if peer in self._in_transit or peer not in self._neighbours or not self.worker.is_here:
            return
        board = self._boards[peer]
        states = board._states.get(self.worker.number) or board._states.get(BROADCAST, {})
        round = self.sought if self._slack == 0 else max(states, default=0)
        is_new = peer not in self._arrived or self._arrived[peer].round < round
        if round in states and is_new and (self._slack is None or round >= self.sought - self._slack):
            arrival_s = self._world.send(board.worker, self.worker, states[round].size_bytes, self._world.clock.now_s)
            self._in_transit[peer] = arrival_s, states[round].state
        else:
            board._waiting_readers.add(self.worker.number)
