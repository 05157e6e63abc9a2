"""States on a graph: post our state, take the neighbours', average. Threads stay below this door.

    after the local steps of round t:
        post(t, state) -> take(t, state): wait for the neighbours of this round -> mix: the weighted average

A state is read by the neighbours alone, and the newest one counts, so a worker's bytes, connections and memory depend
on the number of its neighbours and on nothing else. The graph is a pure function of the round (`peers.vectors.graph`):
every worker knows by itself whom to read, also where the graph is drawn anew in each round.

What always holds: the weights of a round add up to 1. The weight of a neighbour that is gone, late or refused goes to
the own state; it is counted in `absent_weight`. With slack 0 and an equal seed two runs are equal to the last bit.

Sources: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NIPS 2017 (D-PSGD); Ho et al.,
NIPS 2013, for the bound, which holds here between neighbours; Assran et al., "Stochastic Gradient Push", 2019, for
averages over graphs that change.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import numpy as np

from peers.bus.door import Bus
from peers.errors import MessageError
from peers.neighbours.layout import StateLayout
from peers.neighbours.options import Options
from peers.neighbours.reader import BoardReader
from peers.neighbours.sides import Sides
from peers.neighbours.states import State, States
from peers.neighbours.weighing import Taken, Weighing
from peers.session.lease import LeaseKeeper, heartbeat_s
from peers.session.meet import Start
from peers.session.roster import Roster
from peers.session.session import Session, names
from peers.session.states import Shelf, Vectors, await_state, layout_of
from peers.vectors.buffers import BufferPool
from peers.vectors.graph import Graph
from peers.vectors.screen import Screen
from peers.wire.encode import encode_fields, encode_state

Load = Callable[[Vectors, dict[str, Any]], None]

# A neighbour's lease is looked at about once in this time.
LOOK_S = 1.0


@dataclass
class Given:
    """The states of one neighbour that were used since the start: how many, their bytes, and their age in rounds."""

    states: int = 0
    received_bytes: int = 0
    staleness: int = 0


def first_vector(peer: int, state: State) -> np.ndarray:
    """The vector of a state that has only one, or whose first one is meant."""
    return next(iter(state.vectors.values()))


class Neighbours:
    """One worker's part in the averages on a graph.

    Args:
        bus: our door; `claim` and `meet` of the rendezvous come before `start`.
        layout: the agreement of all workers.
        graph: whom each worker reads in each round.
        options: bound, screening and patience.
        lease: our own lease.
        log: called with one line for a person.

    Attributes:
        roster: the neighbours, and the place where the main thread waits.
        states: their newest states.
        mix: the weighted average of what `take` returns; see `Weighing.mix`.
    """

    def __init__(
        self,
        bus: Bus,
        layout: StateLayout,
        graph: Graph,
        options: Options,
        lease: LeaseKeeper,
        log: Callable[[str], None],
    ):
        self._bus, self._layout, self._graph, self._options = bus, layout, graph, options
        self._lease, self._log, self._me = lease, log, bus.worker
        self._screen = Screen(bus.worker, options.norm_gate, options.offences, is_alike=False, log=log)
        lead = (1 + (options.slack or 0)) * max(1, graph.diameter) if options.lead is None else options.lead
        self.roster = Roster([peer for group in bus.servers for peer in group], options, log)
        self.states = States(bus.worker, self.roster, options, lead, self._screen.note_refused)
        self._buffers = BufferPool(16)
        self._session = Session(bus, layout, self.states, options, log, self._buffers)
        self._shelf = Shelf(bus, self._session.submit, options.lease_s)
        self._round = 0
        self._staleness: list[int] = []
        self._absent_weight = 0.0
        self._absences = 0
        self._given: dict[int, Given] = {}
        self._distance: float | None = None
        self._weighing = Weighing(bus.worker, graph, self._screen, options.rounds_a_step, self._buffers)
        self.mix = self._weighing.mix
        entries = layout.state_entries()
        bus.configure(entries, layout.largest_payload_bytes(), round_entries=entries)

    @property
    def kept_rounds(self) -> int:
        """How many rounds a board keeps: the newest whole one, and the one that is being written.

        On a graph that changes with slack 0, a worker needs exactly this round of a neighbour that may be as many
        rounds ahead as the graph is wide.
        """
        return kept_rounds(self._graph, self._options.slack)

    # --- beginning ----------------------------------------------------------------------------

    def start(self, start: Start, round: int, sizes: Mapping[str, int] | None = None, load: Load | None = None) -> int:
        """Begin to read the neighbours; returns the round after which this worker goes on.

        A worker that comes back keeps its own checkpoint where that is at most `slack` rounds behind the furthest
        neighbour, and takes that neighbour's state elsewhere.

        Args:
            start: the result of the rendezvous.
            round: the round that the loaded checkpoint ended with; 0 for the beginning.
            sizes: for a join, number of values of the helper's vectors by name.
            load: for a join, called with the helper's vectors and values.

        Raises:
            StalledError, BusError, MessageError: for a join, the helper's state did not come; meet again.
        """
        self._round = round
        if start.kind == "join":
            furthest = start.furthest * self._options.rounds_a_step
            if not round or furthest - round > (self._options.slack or 0):
                self._round = self._take_over(start, sizes or {}, load)
            self.states.is_behind = True
            self._lease.joined(self._round // self._options.rounds_a_step)
        else:
            for peer, incarnation in start.incarnations.items():
                self.roster.admit(peer, round, incarnation, clock=-1)
        acquaintances = self._graph.acquaintances(self._me)
        hop_s = heartbeat_s(self._options.lease_s) + LOOK_S
        sides = Sides(self._me, self._options.lease_s + self._graph.diameter * hop_s)
        self._seek(self._round + 1)
        reader = partial(BoardReader, self.states, self._lease, sides, acquaintances)
        self._session.read(start.incarnations, reader)
        return self._round

    def _take_over(self, start: Start, sizes: Mapping[str, int], load: Load | None) -> int:
        """Load the state of the helper; returns the round that it belongs to."""
        assert start.helper is not None and load is not None, "a join has a helper and somewhere to put its state"
        helper = start.helper
        self._log(f"the others are training; asking worker {helper} for its state")
        # The helper finds the request in our lease.
        self._lease.show(phase="joining", helper=helper)
        layout, incarnation = layout_of(self._layout.fingerprint, sizes), start.incarnations[helper]
        vectors, facts = await_state(
            self._bus, layout, helper, incarnation, self._options.lease_s, self.roster.check, self._options.step_s
        )
        try:
            round, stop_at = int(facts["round"]), facts["stop_at"]
            load(vectors, dict(facts["values"]))
            if stop_at is not None:
                self.roster.stop(int(stop_at))
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise MessageError("malformed", f"the state of worker {helper}: {error}") from None
        self._log(f"took the state of worker {helper} at round {round}")
        return round

    def serve(self, make_state: Callable[[], tuple[Vectors, dict[str, Any]]]) -> None:
        """Between two steps: give our state to the neighbours that have asked for it.

        Args:
            make_state: returns float32 vectors by name, which are ours to keep, and a small map of values.
        """
        self._shelf.tidy()
        for peer, incarnation in self.states.requests().items():
            vectors, values = make_state()
            facts = {"round": self._round, "stop_at": self.roster.stop_at, "values": values}
            layout = layout_of(self._layout.fingerprint, {name: vector.size for name, vector in vectors.items()})
            self._log(f"sending this worker's state to worker {peer}")
            self._session.submit(partial(self._shelf.put, layout, incarnation, vectors, facts))

    # --- one round ----------------------------------------------------------------------------

    def post(
        self, round: int, vectors: Mapping[str, np.ndarray], extras: Mapping[str, float] | None = None, to: int = -1
    ) -> None:
        """Post our state of a round; the values may change afterwards.

        Args:
            vectors: float32 by name, of the layout's kinds and sizes.
            extras: small numbers that go with them.
            to: the neighbour for which the state is, where each gets its own; -1 for all.
        """
        said = dict(extras or {})
        if self.roster.stop_at is not None:
            said["stop"] = float(self.roster.stop_at)
        board = "" if to < 0 else str(to)

        def write(vectors: Mapping[str, np.ndarray]) -> None:
            self._bus.post(round, encode_state(self._layout, round, vectors, said), self.kept_rounds, board)

        # Without slack our next step is to wait for the others' states of this round.
        if self._options.slack == 0 and self._session.run(lambda: write(vectors)):
            return
        copies: Vectors = {}
        for name, vector in vectors.items():
            copies[name] = self._buffers.take(vector.size)
            np.copyto(copies[name], vector)

        def write_copies() -> None:
            write(copies)
            for vector in copies.values():
                self._buffers.give(vector)

        self._session.submit(write_copies)

    def submit(self, job: Callable[[], None]) -> None:
        """Queue a job for the sender thread, after what was posted before, and before what is posted later."""
        self._session.submit(job)

    def collect(self, round: int, absent: Collection[int] = ()) -> dict[int, State]:
        """Wait for the neighbours' states of a round; returns them by worker, in order, as they came.

        Args:
            absent: neighbours that are awaited, but count as gone.

        Raises:
            StalledError: a live neighbour posted nothing for the stall timeout.
            PeersError: the first failure of another thread.
        """
        for vector in self.states.replaced():
            self._buffers.give(vector)
        if round != self._round + 1:
            self._seek(round)
        self._round = round
        self.roster.until(lambda: not self.states.missing() and not self.roster.lacking(round), self._describe)
        found = {peer: state for peer, state in self.states.take_states().items() if peer not in absent}
        # The next round's states may come while we average and train.
        self._seek(round + 1)
        return found

    def take(
        self,
        round: int,
        own: np.ndarray,
        read: Callable[[int, State], np.ndarray] = first_vector,
        absent: Collection[int] = (),
    ) -> Taken:
        """Collect the neighbours' states of a round, and screen them. Arguments and errors also as of `collect`.

        Args:
            own: our vector of this round, float32 (size,); those of the neighbours are compared with it.
            read: makes the vector of a neighbour's state, float32 (size,); a ValueError or KeyError means that it has
                none.
        """
        taken, distances = self._weighing.weigh(round, self.collect(round, absent), own, read)
        used, weights = taken.states, taken.weights
        expected = self._graph.neighbours(self._me, round)
        if len(used) < len(expected):
            self._absences += len(expected) - len(used)
            self._absent_weight += weights[self._me] - self._graph.weights(self._me, round)[self._me]
        if round % self._options.rounds_a_step == 1 % self._options.rounds_a_step:
            # Absent neighbours and old states would make it too small.
            is_whole = len(used) == len(expected) and all(state.round == round for state in used.values())
            squares = (weights[peer] * distances[peer] ** 2 for peer in used)
            self._distance = math.sqrt(sum(squares)) if is_whole else None
        for peer, state in used.items():
            self.note_used(peer, state)
        return taken

    def note_used(self, peer: int, state: State, more_bytes: int = 0) -> None:
        """Count a state of the newest round as used.

        Args:
            more_bytes: read from the peer beside the state.
        """
        staleness = max(0, self._round - state.round)
        self._staleness.append(staleness)
        given = self._given.setdefault(peer, Given())
        given.states += 1
        given.received_bytes += sum(map(self._layout.payload_bytes, state.vectors)) + more_bytes
        given.staleness += staleness

    def _seek(self, round: int) -> None:
        now, later = (self._graph.neighbours(self._me, number) for number in (round, round + 1))
        self.states.seek(round, now, later)

    def _describe(self) -> str:
        if self.roster.lacking(self._round):
            return self.roster.lacks(self._round)
        return f"the state of round {self._round} of worker {names(self.states.missing())}"

    # --- the end ------------------------------------------------------------------------------

    def ask_to_stop(self, step: int) -> None:
        """All workers stop after the same step. The news travels with the states, so that all hear of it in time."""
        options = self._options
        rounds = 2 * (1 + (options.slack or 0)) * max(1, self._graph.diameter)
        self.roster.stop(step + 1 + -(-rounds // options.rounds_a_step))

    def finish(self, round: int) -> None:
        """Say goodbye after our last round. Our last states stay readable for the neighbours that still need them."""
        boards = [str(peer) for peer in self._graph.ever(self._me)] if self._options.is_direct else [""]
        # Without a bound a neighbour may have read none of the states that name the last step.
        fields = {} if self.roster.stop_at is None else {"stop": self.roster.stop_at}
        entries = encode_fields(self._layout, "goodbye", round + 1, fields)
        for name in boards:
            self._session.submit(partial(self._bus.post, round + 1, entries, self.kept_rounds + 1, name))
        self._session.drain()

    def close(self) -> None:
        """Stop the threads; the bus is the caller's to close."""
        self._session.close()

    def stats(self) -> dict[str, Any]:
        """Since the start: bytes, seconds, unused states by reason, the neighbours' weight that our own state got, and
        what each neighbour gave; since the last call: how old the used states were, in rounds.

        `distance` is that of the newest step's first round: the root of the neighbours' squared distances from our
        vector, each times its weight; None where not all of them were there with a state of this round.
        """
        staleness, self._staleness = self._staleness, []
        found = self._session.stats(self._screen)
        return found | {
            "staleness_mean": sum(staleness) / len(staleness) if staleness else 0.0,
            "staleness_max": max(staleness, default=0),
            "absences": self._absences,
            "absent_weight": self._absent_weight,
            "heard_of": sum(map(bool, self._lease.heard)),
            "distance": self._distance,
            "neighbours": {str(peer): asdict(given) for peer, given in sorted(self._given.items())},
        }


def kept_rounds(graph: Graph, slack: int | None) -> int:
    """How many rounds a board keeps; see `Neighbours.kept_rounds`."""
    return 2 + (graph.diameter if graph.is_dynamic and slack == 0 else 0)
