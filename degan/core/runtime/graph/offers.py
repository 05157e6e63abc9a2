"""The exchange of an algorithm whose vectors seldom change, such as the networks of a population.

    write the vectors that have changed -> post all versions -> await the neighbours -> read the versions that are new

A state (the message of a round) holds only each vector's version, and the `details` of all vectors. The vectors are
parcels (`peers.neighbours.parcels`): written once for all neighbours, and read once by each.

Invariants: all of a neighbour's vectors come from the same exchange. With a `slack` bound they are awaited; without
one, a slow link blocks nobody, and late vectors are used in a later exchange.
"""

import copy
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from degan.algorithms import DETAILS, Received, Vectors
from degan.core.runtime.carry import Carry
from degan.core.runtime.graph.offer_encoding import OfferEncoding
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements, check_board, float_bytes
from degan.errors import UsageError
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.gossip import Gossip
from degan.training.learner.codecs import build_codec, codec_for, model_codec
from degan.training.learner.protocol import Counters, Learner
from degan.training.optim import names
from peers import activity, timesheet
from peers.bus.interface import Bus
from peers.codecs.base import Codec
from peers.codecs.differences import Encoded
from peers.graphs.graph import Graph
from peers.neighbours.differences import renewal_rounds
from peers.neighbours.layout import StateLayout
from peers.neighbours.neighbours import Neighbours, kept_rounds
from peers.neighbours.parcels import Parcel, Parcels, ParcelVersion
from peers.neighbours.states import NeighbourState
from peers.session.references import KEPT_REFERENCES, MissingReferenceError, References
from peers.vectors.reduce import is_finite, weighted_sum
from peers.wire.layout import payload_sizes

# The one vector of a state: the versions, then the `details`.
OFFER = "offer"
# Integers up to this are exact in float32.
MAX_EXACT_INT = 2**24

Numbers = np.ndarray


class NeighbourOffer(NamedTuple):
    """The vectors of a neighbour.

    Attributes:
        round: the round in which they were offered.
        versions: the round in which each vector last changed, by name.
        vectors: the vectors by name, with their `details`; incomplete while some are in transit.
    """

    incarnation: str
    round: int
    versions: dict[str, int]
    vectors: dict[str, np.ndarray]

    def order(self, peer: int, name: str) -> ParcelVersion:
        """The request for one vector of this neighbour."""
        return ParcelVersion(peer, name, self.incarnation, self.versions[name])


def graph_mode(settings: Experiment) -> Gossip | Cellular:
    """The settings of an algorithm on a graph or a grid; both have `slack` and `codec`."""
    return settings.mode if isinstance(settings.mode, Cellular) else settings.mode_as(Gossip)


def check(settings: Experiment) -> None:
    """Refuse the settings that apply only to averaging. Raises UsageError."""
    mode = settings.mode_as(Gossip)
    required = {
        "mode.noise.kind: none": kind_of(mode.noise) == "none",
        "mode.share.kind: full": kind_of(mode.share) == "full",
        "mode.averaging_rounds: 1": mode.averaging_rounds == 1,
        "mode.dropout.rate: 0": not mode.dropout.rate,
        "mode.record.every: 0": not mode.record.every,
    }
    if unmet := [setting for setting, is_met in required.items() if not is_met]:
        raise UsageError(f"{mode.algorithm} offers vectors, and averages none; set {' and '.join(unmet)}")


def parcel_sizes(learner: Learner, given: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """The sizes of the parts of each vector, by name.

    A vector that has a network's name and size, such as `generator.0`, is split into that network's parts: a codec
    treats the running statistics and the optimiser state separately from the weights.
    """
    parcels = {}
    for name, size in given.items():
        if name == DETAILS:
            continue
        parcels[name] = {name: size}
        for has_moments in (True, False):
            parts = names.network_vectors(learner.sizes, names.network_of(name), has_moments)
            if parts and names.size_of(learner.sizes, parts) == size:
                parcels[name] = {part: learner.sizes[part] for part in parts}
    return parcels


def codecs_of(settings: Experiment, learner: Learner, parcels: Mapping[str, Mapping[str, int]]) -> dict[str, Codec]:
    return {name: codec_for(model_codec(settings, learner), sizes) for name, sizes in parcels.items()}


def kept_versions(graph: Graph, slack: int | None) -> int:
    """How many versions of a vector are kept: one per state that a reader may still request, plus the slack."""
    return kept_rounds(graph, slack) + (slack or 0)


def needs(settings: Experiment, learner: Learner, graph: Graph, found: Rehearsal) -> Requirements:
    """The requirements of a worker: the kept versions of its vectors, and the state for one joiner."""
    mode = graph_mode(settings)
    parcels = parcel_sizes(learner, found.given)
    codecs = codecs_of(settings, learner, parcels)
    for name, sizes in parcels.items():
        check_board((size, codecs[name]) for size in sizes.values())
    parcel_bytes = sum(sum(payload_sizes(size, codecs[name])) for name in parcels for size in parcels[name].values())
    offer_bytes = 4 * (len(parcels) + found.given.get(DETAILS, 0))
    reference_bytes = 2 * sum(found.given[name] for name in parcels if not codecs[name].is_exact)
    versions_bytes = (kept_versions(graph, mode.slack) + 1) * parcel_bytes + (KEPT_REFERENCES + 1) * reference_bytes
    return Requirements(
        outbox_bytes=(kept_rounds(graph, mode.slack) + 1) * offer_bytes,
        state_bytes=versions_bytes + float_bytes(learner.sizes | Carry(settings, learner).sizes),
        step_bytes=found.exchanges * (parcel_bytes + offer_bytes),
    )


class Offers:
    """Exchanges one worker's offers with its neighbours; see `degan.core.runtime.graph.runner.GraphTransport`.

    Args:
        settings: the experiment; its mode has `slack` and `codec`.
        learner: only the sizes of its vectors are used.
        found: the names and sizes of the exchanged vectors, from the rehearsal.
        attack: the function with which a byzantine worker corrupts its vectors; None for an honest worker.
        check: called with a neighbour's `details`; raises ValueError to reject them.
        is_alone: whether this worker stays connected to its neighbours, but exchanges no vectors.
    """

    rounds, keeps_own = 1, True

    def __init__(
        self,
        settings: Experiment,
        learner: Learner,
        graph: Graph,
        found: Rehearsal,
        bus: Bus,
        attack: Callable[[np.ndarray], np.ndarray] | None = None,
        check: Callable[[Numbers], Any] = lambda details: None,
        is_alone: bool = False,
    ):
        self._slack = graph_mode(settings).slack
        self._fingerprint = bytes(8)
        self._graph, self._bus, self._me = graph, bus, bus.worker
        self._learner, self._attack, self._check, self._is_alone = learner, attack, check, is_alone
        self._sizes = parcel_sizes(learner, found.given)
        self._all = found.given
        self._codecs = codecs_of(settings, learner, self._sizes)
        self.given = list(learner.sizes)
        self.round = 0
        self._has_begun = False
        # Our own vectors as they were offered, and the round in which each last changed.
        self._encodings: dict[str, OfferEncoding] = {}
        self._versions = dict.fromkeys(self._sizes, 0)
        # Each neighbour's newest complete set of vectors, and the set that is still in transit.
        self._known: dict[int, NeighbourOffer] = {}
        self._awaited: dict[int, NeighbourOffer] = {}

    def options(self) -> dict[str, Any]:
        # The workers differ, so distances reveal no outlier. Without a bound, a worker may be far ahead.
        return {"norm_gate": 0.0, "lead": MAX_EXACT_INT if self._slack is None else None}

    def layout(self, fingerprint: bytes) -> StateLayout:
        self._fingerprint = fingerprint
        return StateLayout(fingerprint, {OFFER: (len(self._sizes) + self._all.get(DETAILS, 0), build_codec("raw"))})

    def begin(self, states: Neighbours, round: int, saved: Mapping[str, np.ndarray]) -> None:
        self._states, self.round = states, round
        self._parcels = Parcels(
            self._bus,
            lambda job: states.submit(job, is_for_all=True),
            self._fingerprint,
            self._sizes,
            self._codecs,
            kept_versions(self._graph, self._slack),
            states.roster.touch,
        )
        self._has_begun = True
        references = References(self._bus, states.submit, self._fingerprint)
        period = renewal_rounds(self._graph, self._me)
        for name, sizes in self._sizes.items():
            self._encodings[name] = OfferEncoding(name, sizes, self._codecs[name], references, period, saved)

    # --- an exchange --------------------------------------------------------------------------

    def exchange(self, step: int, index: int, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received:
        self.round += 1
        self._post(vectors)
        states = self._states.collect(self.round)
        self._request({} if self._is_alone else states)
        if self._slack is not None:
            waited = sorted(self._awaited)
            with activity.doing(timesheet.LINK):
                self._states.roster.until(
                    lambda: not self._parcels.has_pending(), lambda: f"the vectors of worker {waited}"
                )
        read_bytes = self._read()
        for peer, state in states.items():
            self._states.note_used(peer, state, read_bytes[peer])
        return self._received(states, vectors)

    def _post(self, vectors: Vectors) -> None:
        """Write the vectors that have changed, and then post the versions of all vectors."""
        for name, sizes in () if self._is_alone else self._sizes.items():
            encoding = self._encodings[name]
            if not encoding.update(vectors[name]) and self._versions[name]:
                continue
            self._versions[name] = self.round
            sent, scalars = encoding.encoded
            if self._attack is not None:
                sent, scalars = self._attack(vectors[name].copy()), {}
            self._parcels.put(name, self.round, names.split(sent, sizes, sizes), scalars)
        versions = np.array(list(self._versions.values()), np.float32)
        details = vectors.get(DETAILS, versions[:0])
        self._states.post(self.round, {OFFER: np.concatenate([versions, details])})

    def _request(self, states: Mapping[int, NeighbourState]) -> None:
        """Request the vectors that this worker lacks; only one set per neighbour is read at a time."""
        orders = []
        for peer, state in states.items():
            if peer in self._awaited:
                continue
            try:
                versions, details = self._split(state.vectors[OFFER])
            except ValueError, OverflowError:
                self._states.states.count("malformed")
                self._states.states.refused(peer, state.incarnation)
                continue
            known = self._known.get(peer)
            if known is None or known.incarnation != state.incarnation:
                known = NeighbourOffer(state.incarnation, 0, {}, {})
            vectors = {name: known.vectors[name] for name in versions if known.versions.get(name) == versions[name]}
            offered = NeighbourOffer(state.incarnation, state.round, versions, vectors | {DETAILS: details})
            self._awaited[peer] = offered
            orders += [offered.order(peer, name) for name in versions if name not in vectors]
        self._parcels.order(orders)

    def _split(self, values: np.ndarray) -> tuple[dict[str, int], Numbers]:
        """The versions in a state, and the `details`. Raises ValueError, OverflowError: they are invalid."""
        numbers = values[: len(self._sizes)].tolist()
        details = values[len(self._sizes) :].copy()
        versions = {name: int(number) for name, number in zip(self._sizes, numbers, strict=True)}
        if not all(0 <= version < MAX_EXACT_INT for version in versions.values()) or not is_finite(details):
            raise ValueError("missing or invalid versions")
        self._check(details)
        return versions, details

    def _read(self) -> Counter[int]:
        """Take the vectors that have arrived; returns their bytes by neighbour."""
        read_bytes: Counter[int] = Counter()
        for order, fetched in self._parcels.found().items():
            parts = {} if fetched is None else fetched.vectors
            codec = self._codecs[order.name]
            read_bytes[order.peer] += sum(sum(payload_sizes(part.size, codec)) for part in parts.values())
            awaited = self._awaited.get(order.peer)
            if awaited is None or awaited.order(order.peer, order.name) != order:
                continue
            if fetched is not None and (vector := self._decode(order, fetched)) is not None:
                awaited.vectors[order.name] = vector
                continue
            # Drop this set, and wait for the neighbour's next state.
            del self._awaited[order.peer]
        for peer, awaited in tuple(self._awaited.items()):
            if len(awaited.vectors) == len(self._sizes) + 1:
                self._known[peer] = self._awaited.pop(peer)
        return read_bytes

    def _decode(self, order: ParcelVersion, parcel: Parcel) -> np.ndarray | None:
        """A neighbour's vector; None, with the reason counted, if it cannot be used."""
        received = Encoded(names.concatenate(parcel.vectors), parcel.scalars)
        try:
            vector = self._encodings[order.name].decode(order.peer, order.incarnation, received)
        except (MissingReferenceError, ValueError) as error:
            self._states.states.count("malformed" if isinstance(error, ValueError) else "unread")
            return None
        if not is_finite(vector):
            self._states.states.count("not_finite")
            return None
        return vector

    def _received(self, present: Collection[int], own: Vectors) -> Received:
        """The newest vectors of the live neighbours, together with this worker's."""
        known = {peer: self._known[peer] for peer in present if peer in self._known}
        # A later exchange replaces the attributes of an encoding, and this result must stay as it is.
        encodings = {} if self._is_alone else {name: copy.copy(one) for name, one in self._encodings.items()}
        written = {name: one.newest for name, one in encodings.items() if one.newest is not None}
        # Use the copies of our vectors: the algorithm may modify the arrays that it passed in.
        sets = {self._me: {**own, **written}} | {peer: offered.vectors for peer, offered in known.items()}
        weights = self._graph.weights(self._me, self.round, known)
        ages = {worker: self.round - known[worker].round if worker in known else 0 for worker in weights}

        def vectors(worker: int) -> dict[str, np.ndarray]:
            return {name: sets[worker][name].copy() for name in self._all}

        def mean(name: str) -> np.ndarray:
            terms = [(weight, sets[worker][name]) for worker, weight in weights.items()]
            total = weighted_sum(terms, np.empty(self._all[name], np.float32))
            return encodings[name].corrected(total, weights[self._me]) if name in encodings else total

        return Received(weights, ages, vectors, mean)

    # --- the state ----------------------------------------------------------------------------

    def state_for_joiner(self) -> tuple[dict[str, np.ndarray], Counters]:
        return self._learner.state(self.given)

    def state(self) -> dict[str, np.ndarray]:
        """What a lossy codec needs to send the same again: after a restart, all vectors are sent."""
        return {name: array for one in self._encodings.values() for name, array in one.state().items()}

    def stats(self, found: dict[str, Any]) -> dict[str, Any]:
        del found["distance"]
        return found | {"dropped": dict(Counter(found["dropped"]) + self._parcels.counts)}

    def close(self) -> None:
        if self._has_begun:
            self._parcels.close()
