"""The shared vectors under a secure sum: bitwise equal to the leader's, and with the networks' counters.

The counters are integer buffers, such as BatchNorm's count of batches. In plain rounds all workers take the leader's,
which come from its own training. Here their changes enter the sum, and the rounded mean is applied.
"""

import json
from collections.abc import Collection

import numpy as np

from degan.core.runtime.driver import Driver
from degan.core.runtime.program import Program
from degan.core.runtime.rounds.aggregator import Aggregator
from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.peer_fields import read_counters
from degan.core.runtime.rounds.recovery import Version, version_of
from degan.core.runtime.rounds.shared_vectors import SharedVectors
from degan.core.runtime.training import Training
from degan.features.secure_sum.aggregator import SecureAggregator
from degan.features.secure_sum.masks import sha256
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from peers.bus.states import Vectors
from peers.codecs.base import as_bytes
from peers.types import PeerMessage


def buffer_counters(learner: Learner) -> dict[str, int]:
    """The integer buffers of the trained networks, by name."""
    buffers = [name for name in names.model_vectors(learner.sizes) if name.endswith(names.BUFFERS)]
    return {name: count for name, count in learner.state(buffers)[1].items() if name not in learner.sizes}


class SecureVectors(SharedVectors):
    """The shared vectors with the shared counters."""

    def __init__(self, program: Program, link: Link, training: Training):
        super().__init__(program, link, training)
        self._counts = buffer_counters(self._learner)
        # The incarnation of the leader from which this worker has last read, and the version that it announced.
        self._source: tuple[str, Version] | None = None

    def start(self, driver: Driver) -> None:
        super().start(driver)
        self._counts = buffer_counters(self._learner)

    def resume(self, driver: Driver, arrays: Vectors) -> None:
        super().resume(driver, arrays)
        self._counts = buffer_counters(self._learner)

    def hold(self) -> None:
        self._learner.load({}, self._counts)
        super().hold()

    def release(self) -> None:
        super().release()
        self._learner.load({}, self._counts)

    def before_save(self) -> None:
        """Replace this site's own update by the shared model."""
        if self.model.size:
            self.hold()

    def request_digest(self, lr_share: float) -> bytes:
        """A digest of everything that a leader controls in this worker's training."""
        return sha256(json.dumps([lr_share, self._counts]).encode(), as_bytes(self.question))

    def counted(self) -> np.ndarray:
        """After an answer: how much each counter has changed, float64."""
        return np.array([count - self._counts[name] for name, count in buffer_counters(self._learner).items()], float)

    def merge(self, driver: Driver, aggregator: Aggregator) -> np.ndarray:
        assert isinstance(aggregator, SecureAggregator), "the run has a secure sum"
        changes = zip(self._counts.items(), aggregator.mean_counter_changes().tolist(), strict=True)
        self._counts = {name: count + round(change) for (name, count), change in changes}
        return super().merge(driver, aggregator)

    def _post(self, board: str, step: int, vectors: Vectors, kept: int, extras: dict[str, float] | None = None) -> None:
        # An optimiser's counter has its network's name, and reveals how many of this site's gradients were finite.
        public = {name: 0.0 if name in self._learner.sizes else count for name, count in (extras or {}).items()}
        super()._post(board, step, vectors, kept, public | {name: float(one) for name, one in self._counts.items()})

    def _is_held_by_all(self) -> bool:
        return self.version != (0, 0) and super()._is_held_by_all()

    def _holds(self, received: PeerMessage) -> bool:
        # Initial weights that two hosts have computed may differ in their last bits, and then no masks would cancel.
        is_exact = self.is_separate or self._source == (received.incarnation, self.version)
        return is_exact and super()._holds(received)

    def _fetch(
        self, received: PeerMessage, board: str, round: int, wanted: Collection[str]
    ) -> tuple[Vectors, dict[str, float]]:
        vectors, extras = super()._fetch(received, board, round, wanted)
        self._counts = read_counters(extras, self._counts, f"the model of worker {received.sender}")
        self._source = received.incarnation, version_of(received)
        return vectors, extras
