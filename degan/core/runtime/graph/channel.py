"""One vector of an algorithm on a graph: the part of it that is sent, and its mean over the neighbours.

A vector of the size of `model` has the running statistics (BatchNorm) at its end. They are always sent in full, raw and
without noise, whatever the settings specify for the other values.
"""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol

import numpy as np

from degan.core.runtime.graph.outgoing_pipeline import KNOWN, SEEN, Release
from degan.errors import UsageError
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Gossip, NoNoise
from degan.training.learner.codecs import build_codec, codec_for, model_codec
from degan.training.learner.protocol import Learner, Vectors
from degan.utils.integer_vectors import holds_integers
from degan.utils.seeds import spawn_seed
from peers.codecs.base import Codec
from peers.codecs.differences import Content, Differences
from peers.neighbours import sharing
from peers.neighbours.differences import DifferenceSharing, InitialReference, ReferenceBoards
from peers.neighbours.sharing import MODEL
from peers.neighbours.states import NeighbourState
from peers.neighbours.weighing import AcceptedStates
from peers.vectors.reduce import is_finite

STATISTICS = "statistics"
# The prefix of the sharing's state in a checkpoint.
SHARING_PREFIX = "share."


class Boards(Protocol):
    """The part of `peers.neighbours.neighbours.Neighbours` that averages need; the arena simulates it."""

    def post(
        self, round: int, vectors: Mapping[str, np.ndarray], extras: Mapping[str, float] | None = None, to: int = -1
    ) -> None: ...

    def take(
        self, round: int, own: np.ndarray, read: Callable[[int, NeighbourState], np.ndarray], absent: Collection[int]
    ) -> AcceptedStates: ...

    def mix(self, taken: AcceptedStates, own: np.ndarray, name: str | None = None) -> np.ndarray: ...


class VectorParts(NamedTuple):
    """A vector split into its values and its running statistics (BatchNorm), which may be empty."""

    values: np.ndarray
    statistics: np.ndarray

    def joined(self) -> np.ndarray:
        """The whole vector; a view or a copy."""
        return np.concatenate(self) if self.statistics.size else self.values


class Channel:
    """Sends and averages one vector.

    Args:
        learner: the size of its model determines which vector has running statistics.
        attack: see `Release`.

    Attributes:
        kinds: size and codec of the vectors of a state, by kind.
        alternatives: the kinds of which a state contains exactly one.
        release: applies clipping and noise.
        may_send_differences: whether values pass a lossy codec, unless the sharing has differences of its own.
    """

    def __init__(
        self,
        settings: Experiment,
        learner: Learner,
        name: str,
        size: int,
        worker: int = 0,
        attack: Callable[[np.ndarray], np.ndarray] | None = None,
    ):
        statistics = learner.statistics().size
        self._values_size = learner.size if size == learner.size + statistics and not holds_integers(name) else size
        # The model's kinds have no prefix.
        self._prefix = "" if name == MODEL else f"{name}/"
        mode = settings.mode_as(Gossip)
        codec = self._codec = codec_for(model_codec(settings, learner), {name: size})
        self._name, self._has_noise = name, mode.traits.has_noise
        self.may_send_differences = not codec.is_exact and kind_of(mode.share) != "choco"
        self._is_full = kind_of(mode.share) == "full"
        self._origin: InitialReference | None = None
        seed = spawn_seed(settings.seed, "share")
        if not holds_integers(name):
            self._sharing = sharing.build(mode.share, self._values_size, codec, seed, worker)
        elif isinstance(mode.noise, NoNoise) and mode.averaging_rounds == 1:
            self._sharing = sharing.FullSharing(size, codec)
            attack = None
        else:
            raise UsageError(
                f"{mode.algorithm} sends the integers {name.partition(':')[0]}, which take no noise and no averaging; "
                "set mode.noise.kind: none and mode.averaging_rounds: 1"
            )
        self.alternatives = frozenset(self._prefix + kind for kind in self._sharing.kinds)
        self.kinds: dict[str, tuple[int, Codec]] = {
            self._prefix + kind: spec for kind, spec in self._sharing.kinds.items()
        }
        self._statistics = self._prefix + STATISTICS
        if size > self._values_size:
            self.kinds[self._statistics] = size - self._values_size, build_codec("raw")
        self.release = Release(settings, name, worker, attack)

    def send_differences(self, boards: ReferenceBoards, period: int | None, worker: int) -> None:
        """Call this before `begin`; see `DifferenceSharing` for the arguments."""
        if not self._is_full:
            self._origin = self._sharing.origin = InitialReference(boards, self._name, self._values_size)
            return
        differences = Differences(self._codec, [(self._values_size, Content.FLOATS)])
        self._sharing = DifferenceSharing(differences, boards, self._name, period, worker)

    def parts(self, vector: np.ndarray) -> VectorParts:
        """Split the vector into views of its values and its running statistics."""
        return VectorParts(vector[: self._values_size], vector[self._values_size :])

    # --- checkpoints --------------------------------------------------------------------------

    def begin(self, values: np.ndarray, round: int, saved: Mapping[str, np.ndarray]) -> None:
        """Continue after a round.

        Args:
            values: the vector after that round, without the statistics; zeros if it is not known yet.
            saved: arrays that include the result of `state` at that round; empty for a fresh start or a join.
        """
        prefix = SHARING_PREFIX + self._prefix
        names = [name for name in saved if name.startswith(prefix) and "/" not in name.removeprefix(prefix)]
        # The sharing may send these values, and after a restart no noise has hidden them.
        public = np.zeros_like(values) if self._has_noise else values
        of_sharing = {name.removeprefix(prefix): saved[name] for name in names}
        self._sharing.begin(public, round, of_sharing)
        if self._origin is not None:
            self._origin.begin(public, round, of_sharing)
        self.release.last_noise = saved.get(self._prefix + "noise")
        if self.release.needs_known:
            self.release.known = saved.get(self._prefix + KNOWN, values).copy()
            self.release.seen = saved.get(self._prefix + SEEN)

    def state(self) -> Vectors:
        """The vectors for a checkpoint."""
        of_sharing = self._sharing.state() | ({} if self._origin is None else self._origin.state())
        arrays = {f"{SHARING_PREFIX}{self._prefix}{name}": vector for name, vector in of_sharing.items()}
        if self.release.last_noise is not None:
            arrays[self._prefix + "noise"] = self.release.last_noise
        if self.release.known is not None:
            arrays[self._prefix + KNOWN] = self.release.known
        if self.release.seen is not None:
            arrays[self._prefix + SEEN] = self.release.seen
        return arrays

    # --- one round ----------------------------------------------------------------------------

    def offer(self, round: int, parts: VectorParts) -> sharing.SharingOffer:
        """Build this vector's part of a state, including its statistics."""
        return self._with_prefix(self._sharing.offer(round, parts.values), parts)

    def offer_to(self, reader: int, round: int, parts: VectorParts) -> sharing.SharingOffer:
        """Like `offer`, for a state with the full vector that is sent to a single neighbour."""
        if isinstance(self._sharing, DifferenceSharing):
            return self._with_prefix(self._sharing.offer(round, parts.values, reader), parts)
        return self.offer(round, parts)

    def _with_prefix(self, offer: sharing.SharingOffer, parts: VectorParts) -> sharing.SharingOffer:
        vectors = {self._prefix + kind: vector for kind, vector in offer.vectors.items()}
        extras = {self._prefix + name: value for name, value in offer.extras.items()}
        return sharing.SharingOffer(vectors | self.exact(parts), extras, offer.public)

    def exact(self, parts: VectorParts) -> Vectors:
        """The statistics by kind; empty if there are none."""
        return {self._statistics: parts.statistics} if parts.statistics.size else {}

    def read(self, peer: int, state: NeighbourState) -> np.ndarray:
        """The vector of a neighbour without its statistics. Raises KeyError, ValueError: the state is incomplete."""
        if self._statistics in self.kinds and not is_finite(state.vectors[self._statistics]):
            raise ValueError("the statistics are not finite")
        vectors = {
            kind.removeprefix(self._prefix): vector
            for kind, vector in state.vectors.items()
            if kind in self.alternatives
        }
        prefix = self._prefix
        extras = {name.removeprefix(prefix): value for name, value in state.extras.items() if name.startswith(prefix)}
        return self._sharing.read(peer, state._replace(vectors=vectors, extras=extras))

    def statistics_of(self, state: NeighbourState) -> np.ndarray:
        """The statistics in a neighbour's state; empty if the vector has none."""
        return state.vectors.get(self._statistics, np.zeros(0, np.float32))

    def mean(
        self, states: Boards, accepted: AcceptedStates, own: VectorParts, public: np.ndarray, me: int
    ) -> VectorParts:
        """The vector after a round.

        Args:
            accepted: the states, with this channel's vectors.
            own: our vector.
            public: our vector as the neighbours see it.
        """
        mixed = self._sharing.move(own.values, public, states.mix(accepted, public), accepted.weights[me])
        if not own.statistics.size:
            return VectorParts(mixed, own.statistics)
        return VectorParts(mixed, states.mix(accepted, own.statistics, self._statistics))
