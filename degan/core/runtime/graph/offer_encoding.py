"""How offered vectors pass a lossy codec, for a real worker and for the arena: see `peers.neighbours.differences`.

The owner of a vector keeps it exact, so what one version loses is part of the next one's difference.
"""

from collections.abc import Mapping

import numpy as np

from degan.training.optim import names
from degan.utils.integer_vectors import holds_integers
from peers.codecs.base import Codec
from peers.codecs.differences import Content, Differences, Encoded
from peers.codecs.octets import Segments
from peers.neighbours.differences import DifferenceSharing, ReferenceBoards
from peers.neighbours.sharing import MODEL
from peers.neighbours.states import NeighbourState

# The prefix in a checkpoint, and the names of the newest version and of the number of versions so far.
PREFIX, NEWEST, COUNT = "offered.", "newest", "count"


class OfferEncoding:
    """Encodes the versions of one vector, and decodes the neighbours' versions of it.

    Args:
        parts: the sizes of its parts, each of which the codec encodes on its own.
        boards, period: as in `DifferenceSharing`; the period counts versions.
        saved: arrays that may include the result of `state`.

    Attributes:
        newest: the newest version; None before the first.
        encoded: its message.
        public: its values as the neighbours decode them.
    """

    encoded: Encoded
    public: np.ndarray

    def __init__(
        self,
        name: str,
        parts: Mapping[str, int],
        codec: Codec,
        boards: ReferenceBoards,
        period: int | None,
        saved: Mapping[str, np.ndarray],
    ):
        self._prefix = f"{PREFIX}{name}/"
        self.newest: np.ndarray | None = None
        self._count = 0
        # The sharing's state before the newest version, from which a resumed worker encodes that version again.
        self._before: dict[str, np.ndarray] = {}
        self._sharing: DifferenceSharing | None = None
        if codec.is_exact or holds_integers(name):
            return

        spans = [(size, Content.PLAIN if names.is_moment(part) else Content.FLOATS) for part, size in parts.items()]
        differences = Differences(Segments([(size, codec) for size in parts.values()]), spans)
        self._sharing = DifferenceSharing(differences, boards, name, period)
        own = {key.removeprefix(self._prefix): array for key, array in saved.items() if key.startswith(self._prefix)}
        self._sharing.begin(np.zeros(0, np.float32), 0, own)
        if NEWEST in own:
            self._count = int(own[COUNT][0]) - 1
            self.update(own[NEWEST])

    def update(self, vector: np.ndarray) -> bool:
        """Make a copy of the vector the newest version, unless it is that already; returns whether it has changed."""
        if self.newest is not None and np.array_equal(vector, self.newest):
            return False
        self.newest = self.public = vector.copy()
        self.encoded = Encoded(self.newest, {})
        if self._sharing is not None:
            self._before = self._sharing.state()
            self._count += 1
            offer = self._sharing.offer(self._count, self.newest)
            self.encoded, self.public = Encoded(offer.vectors[MODEL], offer.extras), offer.public
        return True

    def decode(self, peer: int, incarnation: str, received: Encoded) -> np.ndarray:
        """A neighbour's version. Raises as `DifferenceSharing.read`."""
        if self._sharing is None:
            return received.sent
        return self._sharing.read(peer, NeighbourState(0, incarnation, {MODEL: received.sent}, received.extras))

    def corrected(self, mean: np.ndarray, own_weight: float) -> np.ndarray:
        """Add, in place, what the neighbours have not received of this worker's vector to a mean that includes it."""
        if self._sharing is not None and self.newest is not None:
            mean += np.float32(1 - own_weight) * (self.newest - self.public)
        return mean

    def state(self) -> dict[str, np.ndarray]:
        """The arrays for a checkpoint; none with an exact codec."""
        if self._sharing is None or self.newest is None:
            return {}
        arrays = self._before | {NEWEST: self.newest, COUNT: np.array([self._count])}
        return {self._prefix + name: array for name, array in arrays.items()}
