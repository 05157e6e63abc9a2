"""Sharing strategies: which of a worker's weights it sends in a round.

| sharing | sends | for the rest, a neighbour uses |
| ------- | ----- | ------------------------------ |
| full    | all weights | |
| topk    | the weights that changed most since they were last sent | its own weights |
| random  | weights at random positions, derived from the seed, sender and round | its own weights |
| wavelet | the wavelet coefficients that changed most; their number is drawn per round | its own coefficients |
| choco   | the largest differences from the neighbours' copy of the worker's weights | that copy |

A strategy returns the vectors to post, and a public vector: this worker's counterpart of the vectors reconstructed from
the neighbours' states. The average is taken over the public vectors, and the weights move by the difference between
that average and this worker's public vector. With a lossy codec, `peers.neighbours.differences` shares in full.
The strategies that send some weights send their differences from an `Origin`, and the reader compares these with its
own, rounded alike. So rounding erases no update, and what it hides is sent once the workers differ by more.

Invariants: if all values are sent (fraction 1, and step 1 for Choco), every strategy equals `FullSharing` up to
rounding. Choco preserves the mean of all workers.

Sources: Alistarh et al., "The Convergence of Sparsified Gradient Methods", NeurIPS 2018; Dhasade et al., "Get More for
Less in Decentralized Learning Systems" (JWINS), ICDCS 2023; Koloskova, Stich, Jaggi, "Decentralized Stochastic
Optimization and Gossip Algorithms with Compressed Communication" (CHOCO-SGD), ICML 2019. Departure from the latter: a
worker sends all of its weights first, and again to a neighbour that has missed a round.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from peers.codecs.base import Codec, round_trip
from peers.codecs.sparse import Sparse as Chosen
from peers.neighbours.states import NeighbourState

MODEL = "model"
# The wavelet transform of JWINS.
WAVELET, LEVELS, PADDING_MODE = "sym2", 4, "periodization"
# CHOCO: the checkpoint key for the neighbours' copy of this worker's weights, and the number of rounds between
# requesting and receiving the full weights.
OWN_COPY_KEY, RESYNC_ROUNDS = "own", 2


class SharingOffer(NamedTuple):
    """The part of a state that a worker posts.

    Attributes:
        vectors: float32 by kind; NaN for values that are not sent.
        extras: scalars to send with them.
        public: this worker's public vector.
    """

    vectors: dict[str, np.ndarray]
    extras: dict[str, float]
    public: np.ndarray


class Origin(Protocol):
    """The weights from which some are sent as differences; see `peers.neighbours.differences.InitialReference`."""

    def own(self) -> tuple[np.ndarray | None, dict[str, float]]:
        """This worker's, and the scalars that name them in a state."""

    def of(self, peer: int, state: NeighbourState) -> np.ndarray | None:
        """Those that a neighbour's state names."""


class NoOrigin:
    """For an exact codec."""

    def own(self) -> tuple[np.ndarray | None, dict[str, float]]:
        return None, {}

    def of(self, peer: int, state: NeighbourState) -> np.ndarray | None:
        return None


class FullSharing:
    """Sends all weights. The base class of the other strategies; not thread-safe.

    Args:
        size: number of weights.

    Attributes:
        kinds: the size and codec of each kind of vector that may be sent. A state contains one of these kinds.
        origin: used by the strategies that send some of the weights.
    """

    origin: Origin = NoOrigin()

    def __init__(self, size: int, codec: Codec):
        self._size = size
        self._codec = codec
        self.kinds: dict[str, tuple[int, Codec]] = {MODEL: (size, codec)}
        self._public = np.zeros(0, np.float32)

    def begin(self, values: np.ndarray, round: int, saved: Mapping[str, np.ndarray]) -> None:
        """Start or resume after a round.

        Args:
            values: this worker's weights after that round.
            saved: the result of `state` at that round; empty for a fresh start or after a join.
        """

    def state(self) -> dict[str, np.ndarray]:
        """Return the float32 vectors to save in a checkpoint, by name."""
        return {}

    def offer(self, round: int, values: np.ndarray) -> SharingOffer:
        """Select the part of the weights, float32 (size,), to send in a round."""
        return SharingOffer({MODEL: values}, {}, values)

    def read(self, peer: int, state: NeighbourState) -> np.ndarray:
        """Reconstruct a neighbour's public vector. Raises KeyError if the state lacks it."""
        return state.vectors[MODEL]

    def move(self, values: np.ndarray, public: np.ndarray, mixed: np.ndarray, own: float) -> np.ndarray:
        """Return the weights after a round.

        Args:
            public: this worker's public vector.
            mixed: the average of all public vectors; may be changed.
            own: the weight of this worker's vector in that average.
        """
        if not self._codec.is_exact:
            # Keep the encoding error locally, because the neighbours did not receive it.
            mixed += np.float32(1 - own) * (values - round_trip(self._codec, values.copy()))
        return mixed


class TopKSharing(FullSharing):
    """Sends the weights that changed most since they were last sent.

    Args:
        fraction: the fraction of the weights to send, in (0, 1].
    """

    def __init__(self, size: int, codec: Codec, fraction: float):
        super().__init__(size, codec)
        self._sparse_codec = Chosen(fraction, codec)
        self.kinds = {MODEL: (size, self._sparse_codec)}
        # Each value as it was last sent.
        self._last_sent = np.zeros(0, np.float32)

    def begin(self, values: np.ndarray, round: int, saved: Mapping[str, np.ndarray]) -> None:
        self._last_sent = saved["travelled"].copy() if saved else np.zeros_like(self._transform(values))

    def state(self) -> dict[str, np.ndarray]:
        return {"travelled": self._last_sent}

    def _transform(self, values: np.ndarray) -> np.ndarray:
        return values

    def _inverse_transform(self, values: np.ndarray) -> np.ndarray:
        return values

    def offer(self, round: int, values: np.ndarray) -> SharingOffer:
        kind, sparse_codec = self._kind(round)
        self._public = self._transform(values)
        positions = sparse_codec.choose(self._public - self._last_sent)
        sent = np.full_like(self._public, np.nan)
        sent[positions] = self._last_sent[positions] = self._public[positions]
        origin, extras = self.origin.own()
        if origin is not None:
            sent -= self._transform(origin)
        return SharingOffer({kind: sent}, extras, self._public)

    def _kind(self, round: int) -> tuple[str, Chosen]:
        return MODEL, self._sparse_codec

    def read(self, peer: int, state: NeighbourState) -> np.ndarray:
        ((kind, sent),) = (item for item in state.vectors.items() if item[0] in self.kinds)
        is_missing = np.isnan(sent)
        if not self._codec.is_exact:
            own = np.where(is_missing, sent, self._public)
            if (origin := self.origin.of(peer, state)) is not None:
                own -= self._transform(origin)
            sent = self._public + (sent - round_trip(self.kinds[kind][1], own))
        return np.where(is_missing, self._public, sent)

    def move(self, values: np.ndarray, public: np.ndarray, mixed: np.ndarray, own: float) -> np.ndarray:
        moved: np.ndarray = values + self._inverse_transform(mixed - public)
        return moved


class WaveletSharing(TopKSharing):
    """JWINS: `TopKSharing` on the wavelet coefficients, with one of several fractions drawn in each round.

    Args:
        fractions: the possible fractions of the coefficients to send, in (0, 1].
        seed: the seed of the draws, the same on every worker.
    """

    def __init__(self, size: int, codec: Codec, fractions: Sequence[float], seed: int, worker: int):
        super().__init__(size, codec, fractions[0])
        import pywt

        self._pywt = pywt
        self._seed_key = (seed, worker)
        _, self._places = pywt.coeffs_to_array(self._coefficients(np.zeros(size, np.float32)))
        self._fractions = [(f"{MODEL}{k}", Chosen(fraction, codec)) for k, fraction in enumerate(fractions)]
        coefficients = self._transform(np.zeros(size, np.float32)).size
        self.kinds = {kind: (coefficients, sparse_codec) for kind, sparse_codec in self._fractions}

    def _coefficients(self, values: np.ndarray) -> list[np.ndarray]:
        levels = min(LEVELS, self._pywt.dwt_max_level(values.size, WAVELET))
        result: list[np.ndarray] = self._pywt.wavedec(values, WAVELET, PADDING_MODE, levels)
        return result

    def _transform(self, values: np.ndarray) -> np.ndarray:
        result: np.ndarray = self._pywt.coeffs_to_array(self._coefficients(values))[0]
        return result.astype(np.float32, copy=False)

    def _inverse_transform(self, values: np.ndarray) -> np.ndarray:
        coefficients = self._pywt.array_to_coeffs(values, self._places, output_format="wavedec")
        result: np.ndarray = self._pywt.waverec(coefficients, WAVELET, PADDING_MODE)
        return result[: self._size].astype(np.float32, copy=False)

    def _kind(self, round: int) -> tuple[str, Chosen]:
        return self._fractions[np.random.default_rng((*self._seed_key, round)).integers(len(self._fractions))]


class RandomSharing(FullSharing):
    """Sends weights at random positions. The positions are derived from the seed, sender and round, and not sent.

    Args:
        fraction: the fraction of the weights to send, in (0, 1].
        seed: the same on every worker.
    """

    def __init__(self, size: int, codec: Codec, fraction: float, seed: int, worker: int):
        super().__init__(size, codec)
        self._seed = seed
        self._worker = worker
        self._count = max(1, math.ceil(fraction * size))
        self.kinds = {MODEL: (self._count, codec)}

    def _places(self, worker: int, round: int) -> np.ndarray:
        rng = np.random.default_rng((self._seed, worker, round))
        return rng.choice(self._size, self._count, replace=False, shuffle=False)

    def offer(self, round: int, values: np.ndarray) -> SharingOffer:
        self._public = values
        places, (origin, extras) = self._places(self._worker, round), self.origin.own()
        return SharingOffer({MODEL: values[places] - (0 if origin is None else origin[places])}, extras, values)

    def read(self, peer: int, state: NeighbourState) -> np.ndarray:
        public = self._public.copy()
        places = self._places(peer, state.round)
        sent = state.vectors[MODEL]
        if not self._codec.is_exact:
            origin = self.origin.of(peer, state)
            own = public[places] - (0 if origin is None else origin[places])
            sent = public[places] + (sent - round_trip(self._codec, own))
        public[places] = sent
        return public

    def move(self, values: np.ndarray, public: np.ndarray, mixed: np.ndarray, own: float) -> np.ndarray:
        return mixed


class NeighbourCopy(NamedTuple):
    """This worker's copy of a neighbour's weights.

    Attributes:
        values: float32 (size,).
        round: the round of its last update.
        incarnation: the neighbour's incarnation; "" after loading a checkpoint, which matches any.
    """

    values: np.ndarray
    round: int
    incarnation: str = ""

    def fits(self, state: NeighbourState, ahead: int) -> bool:
        """Whether a state is `ahead` rounds after this copy, of the same incarnation."""
        return self.incarnation in ("", state.incarnation) and state.round == self.round + ahead


class ChocoSharing(FullSharing):
    """CHOCO-SGD: the neighbours keep a copy of a worker's weights, and it sends the largest differences from that copy.

    Every round's state is needed, in order. A worker that misses a round requests the full weights, which arrive two
    rounds later. Until then it uses its own public vector in place of that neighbour's.

    Args:
        fraction: the fraction of the weights to send, in (0, 1].
        step_size: gamma in the paper; a smaller fraction needs a smaller step size.
    """

    def __init__(self, size: int, codec: Codec, fraction: float, step_size: float, worker: int):
        super().__init__(size, codec)
        self._sparse_codec = Chosen(fraction, codec)
        self._step_size = step_size
        self._me = f"ask{worker}"
        self.kinds = {MODEL: (size, self._sparse_codec), "whole": (size, codec)}
        self._round = 0
        # The neighbours' copy of this worker's weights; empty before the first round.
        self._own = np.zeros(0, np.float32)
        self._copies: dict[int, NeighbourCopy] = {}
        # By neighbour: the round in which a missed state was noticed.
        self._resync_requested_in: dict[int, int] = {}
        self._must_send_all = False

    def begin(self, values: np.ndarray, round: int, saved: Mapping[str, np.ndarray]) -> None:
        copies = {name: known.copy() for name, known in saved.items()}
        self._own = copies.pop(OWN_COPY_KEY, self._own)
        self._copies = {int(name): NeighbourCopy(known, round) for name, known in copies.items()}
        self._round = round

    def state(self) -> dict[str, np.ndarray]:
        # Omit outdated copies, which would be mistaken for current ones after loading.
        known = {str(peer): copy.values for peer, copy in self._copies.items() if copy.round == self._round}
        return known | ({OWN_COPY_KEY: self._own} if self._own.size else {})

    def offer(self, round: int, values: np.ndarray) -> SharingOffer:
        if self._must_send_all or not self._own.size:
            self._own = round_trip(self._codec, values.copy())
            vectors = {"whole": values}
        else:
            difference = values - self._own
            sent = np.full_like(values, np.nan)
            positions = self._sparse_codec.choose(difference)
            sent[positions] = difference[positions]
            self._add(self._own, round_trip(self._sparse_codec, sent.copy()))
            vectors = {MODEL: sent}
        extras = {
            f"ask{peer}": 1.0 for peer, since in sorted(self._resync_requested_in.items()) if since == self._round
        }
        self._round = round
        self._must_send_all = False
        return SharingOffer(vectors, extras, self._own)

    @staticmethod
    def _add(known: np.ndarray, sent: np.ndarray) -> None:
        known += np.where(np.isnan(sent), np.float32(0), sent)

    def read(self, peer: int, state: NeighbourState) -> np.ndarray:
        copy = self._copies.get(peer)
        if copy is not None and copy.fits(state, 0) and copy.incarnation:
            return copy.values
        self._must_send_all = self._must_send_all or self._me in state.extras
        if "whole" in state.vectors:
            values = state.vectors["whole"].copy()
        elif copy is not None and copy.fits(state, 1):
            values = copy.values
            self._add(values, state.vectors[MODEL])
        else:
            # Do not repeat a request before its reply is due, two rounds later.
            if self._round > self._resync_requested_in.get(peer, -RESYNC_ROUNDS) + RESYNC_ROUNDS:
                self._resync_requested_in[peer] = self._round
            return self._own
        self._copies[peer] = NeighbourCopy(values, state.round, state.incarnation)
        return values

    def move(self, values: np.ndarray, public: np.ndarray, mixed: np.ndarray, own: float) -> np.ndarray:
        moved: np.ndarray = values + np.float32(self._step_size) * (mixed - public)
        return moved


def build(settings: Any, size: int, codec: Codec, seed: int, worker: int) -> FullSharing:
    """Build the sharing strategy from a mode's settings.

    Args:
        settings: a tagged struct; see `degan.settings.schema.modes.gossip`.
        seed: the same on every worker.

    Raises:
        ImportError: the package PyWavelets is missing.
    """
    match settings.__struct_config__.tag:
        case "topk":
            return TopKSharing(size, codec, settings.fraction)
        case "random":
            return RandomSharing(size, codec, settings.fraction, seed, worker)
        case "wavelet":
            return WaveletSharing(size, codec, settings.fractions, seed, worker)
        case "choco":
            return ChocoSharing(size, codec, settings.fraction, settings.step_size, worker)
    return FullSharing(size, codec)
