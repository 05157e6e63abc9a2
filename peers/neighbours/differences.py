"""Full sharing through a lossy codec: a state is the difference from its sender's reference. No I/O of its own.

    weights += average of the decoded vectors - own decoded vector

So a worker keeps what the codec drops and sends it with later states, and a round preserves the mean of all workers.
`peers.codecs.differences` has the encoding.

Invariant: a reference is the rounding of the common initial weights, or of a state as its readers have decoded it. It
reveals nothing beyond the states, so noise protects as it does without it.
"""

from collections import deque
from collections.abc import Mapping
from typing import Protocol

import numpy as np

from peers.codecs.differences import REFERENCE_ROUNDS, Differences, Reference
from peers.graphs.graph import Graph
from peers.neighbours.sharing import MODEL, FullSharing, SharingOffer
from peers.neighbours.states import NeighbourState
from peers.session.references import KEY

# The scalar of a state whose rounding is its sender's next reference.
RENEWS = "renews"
# On a graph that changes, a worker with more neighbours than this would keep and fetch too many references.
MAX_CHANGING_NEIGHBOURS = 32
EVERYBODY = -1
# In a checkpoint: the values of an `InitialReference`.
ORIGIN = "origin"
MAX_OTHER_ORIGINS = 8


class ReferenceBoards(Protocol):
    """See `peers.session.references.References`; the arena simulates it."""

    def publish(self, name: str, reference: Reference) -> dict[str, float]: ...

    def fetch(self, name: str, size: int, peer: int, incarnation: str, extras: Mapping[str, float]) -> Reference: ...


def renewal_rounds(graph: Graph, worker: int) -> int | None:
    """How many rounds a reference lasts, so that fetching references adds little traffic; None for the whole run."""
    if not graph.is_dynamic:
        return REFERENCE_ROUNDS
    neighbours = len(graph.all_neighbours(worker))
    return REFERENCE_ROUNDS * max(1, neighbours) if neighbours <= MAX_CHANGING_NEIGHBOURS else None


class InitialReference:
    """The `Origin` of a strategy that sends some weights: the rounding of the run's initial weights.

    No reader sees all of a sender's later weights, so it is never renewed. A joiner adopts that of a neighbour.

    Args:
        boards, name: as in `DifferenceSharing`.
        size: the number of weights.
    """

    def __init__(self, boards: ReferenceBoards, name: str, size: int):
        self._boards, self._name, self._size = boards, name, size
        self._own: Reference | None = None
        # Those of the neighbours that have begun with other weights.
        self._others: deque[Reference] = deque(maxlen=MAX_OTHER_ORIGINS)

    def begin(self, values: np.ndarray, round: int, saved: Mapping[str, np.ndarray]) -> None:
        """As in `FullSharing`."""
        if ORIGIN in saved or (not round and values.any()):
            self._own = Reference.of(saved.get(ORIGIN, values))

    def state(self) -> dict[str, np.ndarray]:
        """As in `FullSharing`."""
        return {} if self._own is None else {ORIGIN: self._own.values}

    def own(self) -> tuple[np.ndarray | None, dict[str, float]]:
        return (None, {}) if self._own is None else (self._own.values, self._boards.publish(self._name, self._own))

    def of(self, peer: int, state: NeighbourState) -> np.ndarray | None:
        """Raises MissingReferenceError."""
        if KEY not in state.extras:
            return None
        for reference in (self._own, *self._others):
            if reference is not None and reference.key == state.extras[KEY]:
                return reference.values
        reference = self._boards.fetch(self._name, self._size, peer, state.incarnation, state.extras)
        if self._own is None:
            self._own = reference
        else:
            self._others.append(reference)
        return reference.values


class DifferenceSharing(FullSharing):
    """Sends all values of a vector as differences.

    Args:
        differences: the vector's encoding.
        boards: hold the references.
        name: the vector's name among those of a state.
        period: see `renewal_rounds`.
        worker: this worker's number, if each neighbour is sent a different vector; else `EVERYBODY`.
    """

    def __init__(
        self, differences: Differences, boards: ReferenceBoards, name: str, period: int | None, worker: int = EVERYBODY
    ):
        super().__init__(differences.size, differences.codec)
        self._differences, self._boards, self._name, self._period = differences, boards, name, period
        self._me = worker
        self._initial: Reference | None = None
        # By reader: the reference of the next state; the round in which it was made; the error of its own states.
        self._own: dict[int, Reference] = {}
        self._renewed_in: dict[int, int] = {}
        self._residuals: dict[int, np.ndarray] = {}
        # By neighbour: the reference of its newest state, and the next one if that state renews it.
        self._known: dict[int, list[Reference]] = {}

    def begin(self, values: np.ndarray, round: int, saved: Mapping[str, np.ndarray]) -> None:
        """As in `FullSharing`. `values` become the first reference unless they are zero, so they must not be secret."""
        # Only at the start of a run do all workers have the same values, so that one copy serves for all.
        is_affordable = self._period is not None or not round
        self._initial = Reference.of(values) if is_affordable and not saved and values.any() else None
        for name, vector in saved.items():
            kind, _, reader = name.partition(":")
            if kind == "reference":
                self._own[int(reader)] = Reference.of(vector)
            elif kind == "renewed":
                self._renewed_in[int(reader)] = int(vector[0])
            elif kind == "residual":
                self._residuals[int(reader)] = vector.copy()

    def state(self) -> dict[str, np.ndarray]:
        arrays = {f"reference:{reader}": reference.values for reader, reference in self._own.items()}
        arrays |= {f"renewed:{reader}": np.array([round]) for reader, round in self._renewed_in.items()}
        return arrays | {f"residual:{reader}": residual for reader, residual in self._residuals.items()}

    def offer(self, round: int, values: np.ndarray, to: int = EVERYBODY) -> SharingOffer:
        """As in `FullSharing`. The error of a vector for one reader is added to that reader's next vector."""
        reference = self._own.get(to, self._initial)
        # On a large graph that changes, no memory is kept for each reader.
        is_tracked = to == EVERYBODY or self._period is not None
        if to != EVERYBODY and is_tracked and to not in self._residuals:
            self._residuals[to] = np.zeros_like(values)

        base = None if reference is None else reference.values
        encoded = self._differences.encode(values, base, self._residuals.get(to))
        public = self._differences.decoded(encoded, base)
        extras = dict(encoded.extras)
        if reference is not None:
            extras |= self._boards.publish(self._board_name(to if is_tracked else EVERYBODY), reference)
        if reference is not None and is_tracked:
            self._own[to] = reference

        age = round - self._renewed_in.setdefault(to, round)
        if self._period is not None and (reference is None or age >= self._period):
            self._own[to], self._renewed_in[to] = Reference.of(public), round
            extras[RENEWS] = 1.0
            if to == EVERYBODY:
                self._initial = None
        return SharingOffer({MODEL: encoded.sent}, extras, public)

    def _board_name(self, reader: int) -> str:
        return self._name if reader == EVERYBODY else f"{self._name}>{reader}"

    def read(self, peer: int, state: NeighbourState) -> np.ndarray:
        """As in `FullSharing`. Raises MissingReferenceError, and ValueError for invalid scalars."""
        used = [self._reference_of(peer, state)] if KEY in state.extras else []
        values = self._differences.decode(state.vectors[MODEL].copy(), state.extras, used[0].values if used else None)
        self._known[peer] = used + ([Reference.of(values)] if RENEWS in state.extras else [])
        return values

    def _reference_of(self, peer: int, state: NeighbourState) -> Reference:
        # Workers that have begun alike share one copy.
        others = (reference for references in self._known.values() for reference in references)
        for reference in (self._initial, *self._own.values(), *others):
            if reference is not None and reference.key == state.extras[KEY]:
                return reference
        name = self._board_name(EVERYBODY if self._period is None else self._me)
        return self._boards.fetch(name, self._size, peer, state.incarnation, state.extras)

    def move(self, values: np.ndarray, public: np.ndarray, mixed: np.ndarray, own: float) -> np.ndarray:
        mixed += values - public
        return mixed
