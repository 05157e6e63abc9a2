"""Gossip on a graph: post a state, read the neighbours' states, and average. All threads are internal.

    after the local steps of round t:
        post(t, state) -> take(t, state): wait for the neighbours of this round -> mix: the weighted average

Only the neighbours read a state, and only the latest one matters, so a worker's traffic, connections and memory depend
only on its number of neighbours. The graph is a pure function of the round (`peers.graphs.graph`), so every worker
knows whom to read, even if the graph is redrawn in each round.

Invariants: the weights of a round sum to 1. The weight of a dead, late or rejected neighbour goes to this worker's
state, and is counted in `absent_weight`. With slack 0, two runs with the same seed are bitwise equal.

Sources: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NIPS 2017 (D-PSGD); Ho et al.,
NIPS 2013, for the bound, which holds here between neighbours; Assran et al., "Stochastic Gradient Push", 2019, for
averages over graphs that change.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import numpy as np

from peers.bus.interface import Bus
from peers.bus.states import Vectors
from peers.graphs.graph import Graph
from peers.membership.join import Joiner, JoinState
from peers.membership.lease import LeaseKeeper, heartbeat_s
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.membership.state import OwnEvent
from peers.neighbours.layout import StateLayout
from peers.neighbours.options import Options
from peers.neighbours.reachability import Reachability
from peers.neighbours.reader import NeighbourReader
from peers.neighbours.states import NeighbourMailbox, NeighbourState
from peers.neighbours.weighing import AcceptedStates, StateMixer
from peers.session.session import Session
from peers.vectors.buffers import BufferPool
from peers.vectors.divergence import Measure
from peers.vectors.update_filter import UpdateFilter
from peers.wire.encode import encode_fields, encode_state
from peers.wording import names

Load = Callable[[Vectors, dict[str, Any]], None]

# The approximate interval at which a neighbour's lease is polled.
LEASE_POLL_S = 1.0


@dataclass
class NeighbourTotals:
    """Totals over the states used from one neighbour: their count, bytes and staleness in rounds."""

    states: int = 0
    received_bytes: int = 0
    staleness: int = 0


def first_vector(peer: int, state: NeighbourState) -> np.ndarray:
    """Return the first, or only, vector of a state."""
    return next(iter(state.vectors.values()))


class Neighbours:
    """One worker's side of averaging on a graph.

    Args:
        bus: this worker's bus. Call the rendezvous's `claim` and `meet` before `start`.
        graph: whom each worker reads in each round.
        options: the staleness bound, update filter and timeouts.

    Attributes:
        roster: the neighbours; the main thread waits on it.
        states: the neighbours' latest states.
        mix: computes the weighted average of what `take` returns; see `StateMixer.mix`.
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
        self._bus = bus
        self._layout = layout
        self._graph = graph
        self._options = options
        self._lease = lease
        self._log = log
        self._me = bus.worker
        self._update_filter = UpdateFilter(bus.worker, options.norm_gate, options.offences, is_alike=False, log=log)
        max_rounds_ahead = (1 + (options.slack or 0)) * max(1, graph.diameter) if options.lead is None else options.lead
        self.roster = Roster([peer for group in bus.servers for peer in group], options, log)
        self.states = NeighbourMailbox(
            bus.worker, self.roster, options, max_rounds_ahead, self._update_filter.note_invalid
        )
        self.states.hears = lambda sender: bool(self.states.followed([sender]))
        self._buffers = BufferPool(16)
        self._session = Session(bus, layout, self.states, options, log, self._buffers)
        self.divergence = self._session.divergence
        self._round = 0
        self._measure = Measure()
        self._staleness: list[int] = []
        self._absent_weight = 0.0
        self._absences = 0
        self._totals: dict[int, NeighbourTotals] = {}
        self._distance: float | None = None
        self._weighing = StateMixer(bus.worker, graph, self._update_filter, options.rounds_per_step, self._buffers)
        self.mix = self._weighing.mix
        entries = layout.state_entries()
        bus.configure(entries, layout.largest_payload_bytes(), round_entries=entries)

    @property
    def kept_rounds(self) -> int:
        """How many rounds a board retains: usually the latest complete one, and the one being written.

        On a dynamic graph with slack 0, a worker needs exactly its own round from a neighbour that may be ahead by up
        to the graph's diameter.
        """
        return kept_rounds(self._graph, self._options.slack)

    # --- start --------------------------------------------------------------------------------

    def start(self, start: Start, round: int, sizes: Mapping[str, int] | None = None, load: Load | None = None) -> int:
        """Start reading the neighbours. Returns the round after which this worker continues.

        A returning worker keeps its own checkpoint if that is at most `slack` rounds behind the most advanced
        neighbour. Otherwise it adopts that neighbour's state.

        Args:
            round: the last round of the loaded checkpoint; 0 for a fresh start.
            sizes: for a join, the sizes of the helper's vectors by name.
            load: for a join, called with the helper's vectors and values.

        Raises:
            StalledError, MessageError: for a join, no neighbour's state has arrived; repeat the rendezvous.
        """
        self._round = round
        if start.kind == "join":
            furthest = start.furthest * self._options.rounds_per_step
            if not round or furthest - round > (self._options.slack or 0):
                self._join(start, sizes or {}, load)
            self.states.is_behind = True
            self._lease.joined(self._round // self._options.rounds_per_step)
        else:
            for peer, incarnation in start.incarnations.items():
                self.roster.admit(peer, round, incarnation, clock=-1)
        acquaintances = self._graph.rendezvous_peers(self._me)
        hop_s = heartbeat_s(self._options.lease_s) + LEASE_POLL_S
        reachability = Reachability(self._me, self._options.lease_s + self._graph.diameter * hop_s)
        self._start_reading(self._round + 1)
        reader = partial(NeighbourReader, self.states, self._lease, reachability, acquaintances)
        self._session.read(start.incarnations, reader)
        return self._round

    def _join(self, start: Start, sizes: Mapping[str, int], load: Load | None) -> None:
        assert load is not None, "a join needs a load function"

        def ask(helper: int) -> None:
            # The helper reads the request from this worker's lease.
            self._lease.move(OwnEvent.ASKS, helper=helper)

        def adopt(state: JoinState) -> int:
            self._round, stop_at = int(state.facts["round"]), state.facts["stop_at"]
            load(state.vectors, dict(state.facts["values"]))
            if stop_at is not None:
                self.roster.stop(int(stop_at))
            return self._round

        self._session.handshake.join(start, Joiner(sizes, ask, adopt, may_ask_others=True))

    def serve(self, make_state: Callable[[], tuple[Vectors, dict[str, Any]]]) -> None:
        """Send this worker's state to the neighbours that requested it. Call it between two steps.

        Args:
            make_state: returns float32 vectors by name, whose ownership passes to this object, and a small dict of
                values.
        """
        for peer, incarnation in self.states.requests().items():
            vectors, values = make_state()
            metadata = {"round": self._round, "stop_at": self.roster.stop_at, "values": values}
            self._log(f"sending this worker's state to worker {peer}")
            self._session.handshake.give(peer, incarnation, vectors, metadata.copy)

    # --- one round ----------------------------------------------------------------------------

    def post(
        self, round: int, vectors: Mapping[str, np.ndarray], extras: Mapping[str, float] | None = None, to: int = -1
    ) -> None:
        """Post this worker's state for a round. The caller may modify the vectors afterwards.

        Args:
            vectors: float32 vectors by name, with the layout's kinds and sizes.
            extras: scalars to send with them, such as those of a `Measure`.
            to: the recipient, if each neighbour is sent a different state; -1 for all.
        """
        scalars = dict(extras or {})
        self._measure = Measure.of(scalars)
        if self.roster.stop_at is not None:
            scalars["stop"] = float(self.roster.stop_at)
        board = "" if to < 0 else str(to)
        readers = self._count_readers(round) if to < 0 else 1

        def write(vectors: Mapping[str, np.ndarray]) -> None:
            with self._bus.count_readers(readers):
                self._bus.post(round, encode_state(self._layout, round, vectors, scalars), self.kept_rounds, board)

        # With slack 0 this thread waits for the neighbours next anyway, so it can write the state itself.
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

    def submit(self, job: Callable[[], None], is_for_all: bool = False) -> None:
        """Queue a job for the sender thread, in order with the posts.

        Args:
            is_for_all: whether all readers of the next round read what it writes.
        """
        readers = self._count_readers(self._round + 1) if is_for_all else 1

        def write() -> None:
            with self._bus.count_readers(readers):
                job()

        self._session.submit(write)

    def _count_readers(self, round: int) -> int:
        # A reader that this worker does not follow is presumed to be alive.
        peers = self.roster.peers
        readers = (peers.get(reader) for reader in self._graph.readers(self._me, round))
        return sum(peer is None or not peer.incarnation or peer.takes_part for peer in readers)

    def collect(self, round: int, absent: Collection[int] = ()) -> dict[int, NeighbourState]:
        """Wait for the neighbours' states of a round, and return them unfiltered, in worker order.

        Args:
            absent: neighbours that are waited for, but whose states are ignored.

        Raises:
            StalledError: a live neighbour posted nothing for the stall timeout.
            PeersError: the first failure of another thread.
        """
        for vector in self.states.replaced():
            self._buffers.give(vector)
        if round != self._round + 1:
            self._start_reading(round)
        self._round = round
        with self.roster.awaiting(self.states.missing):
            self.roster.until(
                lambda: not self.states.missing() and not self.roster.missing_peer_count(round), self._describe_wait
            )
        states = {peer: state for peer, state in self.states.take_states().items() if peer not in absent}
        # Prefetch the next round's states while the caller averages and trains.
        self._start_reading(round + 1)
        return states

    def take(
        self,
        round: int,
        own: np.ndarray,
        read: Callable[[int, NeighbourState], np.ndarray] = first_vector,
        absent: Collection[int] = (),
    ) -> AcceptedStates:
        """Like `collect`, but also apply the update filter and compute the weights.

        Args:
            own: this worker's vector of this round, float32 (size,), with which the neighbours' are compared.
            read: extracts the float32 (size,) vector from a neighbour's state. It raises ValueError or KeyError if
                the state lacks that vector.
        """
        states = self.collect(round, absent)
        if self.divergence.growth.limit:
            measures = {peer: Measure.of(state.extras) for peer, state in states.items()} | {self._me: self._measure}
            for peer in self.divergence.leave_out(self._me, round, measures):
                del states[peer]
        accepted, distances = self._weighing.weigh(round, states, own, read)
        used, weights = accepted.states, accepted.weights
        expected = self._graph.neighbours(self._me, round)
        if len(used) < len(expected):
            self._absences += len(expected) - len(used)
            self._absent_weight += weights[self._me] - self._graph.weights(self._me, round)[self._me]
        if round % self._options.rounds_per_step == 1 % self._options.rounds_per_step:
            # Absent neighbours and stale states would make the distance too small.
            is_complete = len(used) == len(expected) and all(state.round == round for state in used.values())
            squares = (weights[peer] * distances[peer] ** 2 for peer in used)
            self._distance = math.sqrt(sum(squares)) if is_complete else None
        for peer, state in used.items():
            self.note_used(peer, state)
        return accepted

    def note_used(self, peer: int, state: NeighbourState, more_bytes: int = 0) -> None:
        """Count a state as used in the current round.

        Args:
            more_bytes: bytes read from the peer in addition to the state.
        """
        staleness = max(0, self._round - state.round)
        self._staleness.append(staleness)
        totals = self._totals.setdefault(peer, NeighbourTotals())
        totals.states += 1
        totals.received_bytes += sum(map(self._layout.payload_bytes, state.vectors)) + more_bytes
        totals.staleness += staleness

    def _start_reading(self, round: int) -> None:
        now, later = (self._graph.neighbours(self._me, number) for number in (round, round + 1))
        self.states.seek(round, now, later)

    def _describe_wait(self) -> str:
        if self.roster.missing_peer_count(self._round):
            return self.roster.lacks(self._round)
        return f"the state of round {self._round} of worker {names(self.states.missing())}"

    # --- end ----------------------------------------------------------------------------------

    def ask_to_stop(self, step: int) -> None:
        """Propose a common last step, late enough for the proposal to reach all workers along with the states."""
        options = self._options
        rounds = 2 * (1 + (options.slack or 0)) * max(1, self._graph.diameter)
        self.roster.stop(step + 1 + -(-rounds // options.rounds_per_step))

    def finish(self, round: int) -> None:
        """Say goodbye after the last round. The last states stay readable for neighbours that still need them."""
        boards = [str(peer) for peer in self._graph.all_neighbours(self._me)] if self._options.is_direct else [""]
        # Without a bound, a neighbour may have missed every state that carried the stop step.
        fields = {} if self.roster.stop_at is None else {"stop": self.roster.stop_at}
        entries = encode_fields(self._layout, "goodbye", round + 1, fields)
        for name in boards:
            self._session.submit(partial(self._bus.post, round + 1, entries, self.kept_rounds + 1, name))
        self._session.drain()

    def close(self) -> None:
        """Stop the threads. The caller closes the bus."""
        self._session.close()

    def stats(self) -> dict[str, Any]:
        """Return the statistics. Staleness, in rounds, covers the time since the last call; the counts are cumulative.

        `distance` is the root of the weighted sum of the neighbours' squared distances from this worker's vector, in
        the first round of the latest step. It is None unless every neighbour contributed a state of that round.
        """
        staleness, self._staleness = self._staleness, []
        session_stats = self._session.stats(self._update_filter)
        return session_stats | {
            "staleness_mean": sum(staleness) / len(staleness) if staleness else 0.0,
            "staleness_max": max(staleness, default=0),
            "absences": self._absences,
            "absent_weight": self._absent_weight,
            "heard_of": sum(map(bool, self._lease.heard)),
            "distance": self._distance,
            "neighbours": {str(peer): asdict(totals) for peer, totals in sorted(self._totals.items())},
        }


def kept_rounds(graph: Graph, slack: int | None) -> int:
    """How many rounds a board keeps; see `Neighbours.kept_rounds`."""
    return 2 + (graph.diameter if graph.is_dynamic and slack == 0 else 0)
