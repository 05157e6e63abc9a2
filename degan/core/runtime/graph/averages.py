"""Neighbour averaging, for gossip and similar algorithms. A state is the message that a worker posts in a round.

    clip and noise -> post, await the neighbours, average (`averaging_rounds` times) -> the mean

`gossip: chebyshev` accelerates the K rounds of an exchange: x_(k+1) = w_(k+1) (W x_k - x_(k-1)) + x_(k-1), where W has
the weights of the graph, rho is its second largest eigenvalue by modulus, w_1 = 1, w_2 = 2 / (2 - rho^2) and
w_(k+1) = 1 / (1 - rho^2 w_k / 4). Of all ways to combine K rounds this one has the smallest bound on the remaining
consensus error.

Sources: Golub and Varga, Numerische Mathematik 3, 1961 (the semi-iteration); `peers.neighbours` for the averages.
"""

import weakref
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np

from degan.algorithms import Received, Vectors
from degan.core.runtime.carry import Carry
from degan.core.runtime.graph.balance import Balance
from degan.core.runtime.graph.channel import Boards, Channel, VectorParts
from degan.core.runtime.graph.outgoing_pipeline import clip_norm, state_to_send
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements, check_board, float_bytes
from degan.errors import UsageError
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Gossip, Zip
from degan.storage.runs.recordings import Recorder
from degan.training.learner.protocol import Counters, Learner
from degan.training.optim.names import is_moment
from degan.utils.integer_vectors import holds_integers
from degan.utils.seeds import spawn_seed
from peers.graphs.churn import Churn
from peers.graphs.graph import Graph
from peers.neighbours.differences import EVERYBODY, ReferenceBoards, renewal_rounds
from peers.neighbours.layout import StateLayout
from peers.neighbours.neighbours import kept_rounds
from peers.neighbours.sharing import MODEL, SharingOffer
from peers.neighbours.states import NeighbourState
from peers.neighbours.weighing import AcceptedStates
from peers.session.references import KEPT_REFERENCES
from peers.types import Slice
from peers.vectors.divergence import Growth
from peers.vectors.reduce import norm
from peers.wire.header import MAX_HEADER_BYTES

# The most that a vector's differences add to a header, without its name.
SCALARS_PER_CHANNEL, SCALAR_BYTES = 5, 22


def _joined(offers: Collection[SharingOffer]) -> tuple[dict[str, np.ndarray], dict[str, float]]:
    """The vectors and scalars of a state."""
    vectors = {kind: vector for offer in offers for kind, vector in offer.vectors.items()}
    return vectors, {name: value for offer in offers for name, value in offer.extras.items()}


def layout_of(channels: Mapping[str, Channel], fingerprint: bytes = bytes(8)) -> StateLayout:
    """The layout of a state: each vector's shared values and its running statistics, if any."""
    kinds = {kind: spec for channel in channels.values() for kind, spec in channel.kinds.items()}
    return StateLayout(fingerprint, kinds, alternatives=tuple(one.alternatives for one in channels.values()))


def is_direct(settings: Experiment, found: Rehearsal) -> bool:
    """Whether each neighbour is sent a different state. Raises UsageError: a setting conflicts with that."""
    mode = settings.mode_as(Gossip)
    if not found.is_direct:
        return kind_of(mode.noise) == "zip"
    required = {
        "mode.noise.kind: none": kind_of(mode.noise) == "none",
        "mode.share.kind: full": kind_of(mode.share) == "full",
        "mode.averaging_rounds: 1": mode.averaging_rounds == 1,
    }
    if unmet := [setting for setting, is_met in required.items() if not is_met]:
        raise UsageError(f"{mode.algorithm} gives each neighbour vectors of its own; set {' and '.join(unmet)}")
    return True


def needs(settings: Experiment, learner: Learner, graph: Graph, found: Rehearsal) -> Requirements:
    """The requirements of a worker: the rounds that its boards keep, and the state for one joiner."""
    mode = settings.mode_as(Gossip)
    channels = {name: Channel(settings, learner, name, size) for name, size in found.given.items()}
    layout = layout_of(channels)
    check_board(layout.largest_state())
    reference_bytes = 2 * sum(found.given[name] for name, one in channels.items() if one.may_send_differences)
    boards = max(map(len, map(graph.all_neighbours, range(graph.workers)))) if is_direct(settings, found) else 1
    states_bytes = (kept_rounds(graph, mode.slack) + 1) * layout.state_bytes()
    return Requirements(
        outbox_bytes=boards * (states_bytes + (KEPT_REFERENCES + 1) * reference_bytes),
        state_bytes=float_bytes(learner.sizes | Carry(settings, learner).sizes),
        step_bytes=found.exchanges * mode.averaging_rounds * layout.state_bytes(),
    )


class Averages:
    """Averages one worker's vectors with its neighbours'; see `degan.core.runtime.graph.runner.GraphTransport`.

    Args:
        settings: the experiment; its mode has the gossip settings.
        learner: only the sizes of its vectors are used.
        gap: its spectral gap; None if the edges change, or if the graph is too large to compute it.
        found: the names and sizes of the exchanged vectors, from the rehearsal.
        references: creates the boards for the references of a lossy codec; called by `begin`.
        attack: the function with which a byzantine worker corrupts its vectors; None for an honest worker.
        recorder: saves what the neighbours send; None to record nothing.
    """

    def __init__(
        self,
        settings: Experiment,
        learner: Learner,
        graph: Graph,
        gap: float | None,
        found: Rehearsal,
        worker: int,
        references: Callable[[], ReferenceBoards],
        attack: Callable[[np.ndarray], np.ndarray] | None = None,
        recorder: Recorder | None = None,
    ):
        mode = self._mode = settings.mode_as(Gossip)
        self._learner, self._graph, self._rehearsal, self._me = learner, graph, found, worker
        self._settings, self._workers, self._recorder = settings, settings.workers, recorder
        self._channels = {
            name: Channel(settings, learner, name, size, worker, attack) for name, size in found.given.items()
        }
        self._first = MODEL if MODEL in self._channels else min(self._channels, key=holds_integers)
        # Adam's moments derive from the gradients, which the noise hides. So with noise, a joiner is sent no moments.
        # It is sent no weights either, unless the algorithm exchanges weights.
        has_noise = kind_of(mode.noise) != "none"
        is_hidden = has_noise and MODEL not in found.given
        self.given = [name for name in learner.sizes if not (is_hidden or (has_noise and is_moment(name)))]
        self._is_direct = is_direct(settings, found)
        self.rounds = mode.averaging_rounds
        self.round = 0
        self.keeps_own = False
        self.growth = Growth()
        seed = spawn_seed(settings.seed, "dropout")
        self._churn = Churn(settings.workers, mode.dropout.rate, mode.dropout.correlation, seed)
        self._gap = gap
        self._new_references = references
        self._exchanges = 0
        self._balance = Balance(mode, graph, worker, found.exchanges)
        self._states: Boards
        # The newest result, whose vectors are in memory that the next exchange reuses.
        self._newest: Callable[[], Received | None] = lambda: None

    def options(self) -> dict[str, Any]:
        return {"is_direct": self._is_direct}

    def layout(self, fingerprint: bytes) -> StateLayout:
        return layout_of(self._channels, fingerprint)

    def begin(self, states: Boards, round: int, saved: Mapping[str, np.ndarray]) -> None:
        self._states = self._balance.begin(states, round, saved)
        self.round = round
        self._send_differences()
        weights = self._learner.parameters((0, self._learner.size))
        for name, channel in self._channels.items():
            zeros = channel.parts(np.zeros(self._rehearsal.given[name], np.float32)).values
            known = weights if name == MODEL else zeros
            channel.begin(known, round, saved)

    def _send_differences(self) -> None:
        """Let the channels with a lossy codec send differences, as many as a state's header has room for."""
        references, period = self._new_references(), renewal_rounds(self._graph, self._me)
        room_bytes = MAX_HEADER_BYTES // 4 * 3
        for name in sorted(self._channels, key=lambda name: (name != MODEL, -self._rehearsal.given[name])):
            room_bytes -= SCALARS_PER_CHANNEL * (len(name.encode()) + SCALAR_BYTES)
            if self._channels[name].may_send_differences and room_bytes >= 0:
                self._channels[name].send_differences(references, period, self._me if self._is_direct else EVERYBODY)

    # --- an exchange --------------------------------------------------------------------------

    def exchange(self, step: int, index: int, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received:
        if (newest := self._newest()) is not None:
            newest.keep()
        if each is not None:
            self.round += 1
            for peer in self._graph.readers(self._me, self.round):
                self._post_to(peer, self._release(step, index, each(peer)))
            own = self._parts(each(self._me))
            received = self._collect(step, own, {name: parts.values for name, parts in own.items()})
        else:
            own = self._release(step, index, vectors)
            received = self._balance.with_flows(step, self._average(step, index, own), own)
        self._exchanges += 1
        for name, channel in self._channels.items():
            if channel.release.needs_known:
                channel.release.known = channel.parts(received.mean(name)).values
        self._newest = weakref.ref(received)
        return received

    def _parts(self, vectors: Vectors) -> dict[str, VectorParts]:
        return {name: self._channels[name].parts(vector) for name, vector in vectors.items()}

    def _release(self, step: int, index: int, vectors: Vectors) -> dict[str, VectorParts]:
        """The outgoing vectors after clipping, any injected attack, and noise."""
        return {
            name: parts._replace(values=self._channels[name].release(step, index, parts.values))
            for name, parts in self._parts(vectors).items()
        }

    def _post_to(self, reader: int, vectors: dict[str, VectorParts]) -> None:
        offers = [self._channels[name].offer_to(reader, self.round, parts) for name, parts in vectors.items()]
        self._states.post(self.round, *_joined(offers), to=reader)

    def _average(self, step: int, index: int, own: dict[str, VectorParts]) -> Received:
        previous = own
        weight = 1.0
        for iteration in range(self._mode.averaging_rounds):
            self.round += 1
            own, public = self._post(step, index, own)
            received = self._collect(step, own, public)
            if self._mode.averaging_rounds == 1:
                return received
            weight = self._chebyshev(iteration, weight)
            mixed = {name: self._channels[name].parts(received.mean(name)) for name in own}
            if self._mode.gossip == "chebyshev" and iteration:
                mixed = {
                    name: parts._replace(
                        values=previous[name].values + np.float32(weight) * (parts.values - previous[name].values)
                    )
                    for name, parts in mixed.items()
                }
            previous, own = own, mixed
        return Received(received.weights, received.ages, received.__getitem__, lambda name: own[name].joined().copy())

    def _post(
        self, step: int, index: int, own: dict[str, VectorParts]
    ) -> tuple[dict[str, VectorParts], dict[str, np.ndarray]]:
        """Post our state, separately for each neighbour if the noise requires that.

        Returns:
            This worker's local vectors, and its contribution to the average; both by name.
        """
        if isinstance(self._mode.noise, Zip):
            return self._post_per_neighbour(step, index, own, self._mode.noise)
        offers = {name: self._channels[name].offer(self.round, parts) for name, parts in own.items()}
        vectors, extras = _joined(offers.values())
        if self.growth.limit and MODEL in own:
            extras |= self.growth.measure_weights(Slice(0, own[MODEL].values.size), norm(own[MODEL].values)).extras()
        self._states.post(self.round, vectors, extras)
        return own, {name: offer.public for name, offer in offers.items()}

    def _post_per_neighbour(
        self, step: int, index: int, own: dict[str, VectorParts], noise: Zip
    ) -> tuple[dict[str, VectorParts], dict[str, np.ndarray]]:
        """Like `_post`, but adds per-neighbour noise that cancels in the weighted sum (`mode.noise.kind: zip`)."""
        graph, me = self._graph, self._me
        receivers = [*graph.readers(me, self.round), *([me] if noise.own_noise else [])]
        weights = {receiver: graph.weights(receiver, self.round)[me] for receiver in receivers}
        noised = {
            name: self._channels[name].release.cancelling(step, index, weights, parts.values)
            for name, parts in own.items()
        }
        for receiver in receivers:
            if receiver != me:
                self._post_to(receiver, {name: own[name]._replace(values=noised[name][receiver]) for name in own})
        own = {name: parts._replace(values=noised[name].get(me, parts.values)) for name, parts in own.items()}
        return own, {name: parts.values for name, parts in own.items()}

    def _collect(self, step: int, own: dict[str, VectorParts], public: dict[str, np.ndarray]) -> Received:
        """Wait for the neighbours' states of this round, and return them with this worker's."""
        absent: Collection[int] = self._churn.absent(step) if self._mode.dropout.rate else ()
        if self._me in absent:
            absent = range(self._workers)
        read: dict[int, dict[str, np.ndarray]] = {}

        def look(peer: int, state: NeighbourState) -> np.ndarray:
            read[peer] = {name: channel.read(peer, state) for name, channel in self._channels.items()}
            return read[peer][self._first]

        accepted = self._states.take(self.round, public[self._first], look, absent)
        if self._recorder is not None and self._recorder.is_due(self.round):
            self._record(self._recorder, accepted, read)

        def vectors(worker: int) -> dict[str, np.ndarray]:
            if worker == self._me:
                return {name: parts.joined().copy() for name, parts in own.items()}
            state = accepted.states[worker]
            return {
                name: VectorParts(read[worker][name], channel.statistics_of(state)).joined().copy()
                for name, channel in self._channels.items()
            }

        def mean(name: str) -> np.ndarray:
            by_worker = {worker: read[worker][name] for worker in accepted.states}
            channel = self._channels[name]
            part = accepted._replace(vectors=by_worker)
            return channel.mean(self._states, part, own[name], public[name], self._me).joined()

        return Received(accepted.weights, self._ages(accepted), vectors, mean)

    def _record(self, recorder: Recorder, accepted: AcceptedStates, read: dict[int, dict[str, np.ndarray]]) -> None:
        statistics = {peer: self._channels[MODEL].statistics_of(state) for peer, state in accepted.states.items()}
        recorder.write(
            self.round,
            {peer: read[peer][MODEL] for peer in accepted.states},
            {peer: vector for peer, vector in statistics.items() if vector.size},
        )

    def _ages(self, accepted: AcceptedStates) -> dict[int, int]:
        """How many exchanges old each state is."""
        rounds = {worker: self.round - accepted.states[worker].round for worker in accepted.states}
        return {worker: -(-rounds.get(worker, 0) // self._mode.averaging_rounds) for worker in accepted.weights}

    def _chebyshev(self, iteration: int, weight: float) -> float:
        """The Chebyshev weight after `iteration` rounds, computed from the previous weight."""
        if self._mode.gossip != "chebyshev" or not iteration:
            return 1.0
        assert self._gap is not None, "the settings refuse chebyshev on a graph that changes"
        rho = 1.0 - self._gap
        return 2 / (2 - rho**2) if iteration == 1 else 1 / (1 - rho**2 * weight / 4)

    # --- the state ----------------------------------------------------------------------------

    def state_for_joiner(self) -> tuple[dict[str, np.ndarray], Counters]:
        """The networks for a joiner; with noise, the noisy version that the neighbours already have."""
        return state_to_send(self._settings, self._learner, self.given, self.state()) or ({}, {})

    def state(self) -> dict[str, np.ndarray]:
        arrays = self._balance.state()
        for channel in self._channels.values():
            arrays |= channel.state()
        return arrays

    def stats(self, found: dict[str, Any]) -> dict[str, Any]:
        if kind_of(self._mode.share) != "full":
            # With partial sharing, the distance would omit the values that were not sent.
            del found["distance"]
        elif self._gap is not None and self._graph.is_symmetric:
            found["gap"] = self._gap
        if clip_norm(self._mode):
            clipped = sum(channel.release.clipped for channel in self._channels.values())
            found["clipped"] = clipped / max(1, self._exchanges * len(self._channels))
        return found

    def close(self) -> None:
        """There is nothing to release."""
