"""The rule for weights: a worker has the shared weights, plus its contributions in flight, plus its unsent steps.

    send:   the weights, or their difference from the shared weights and from its own contributions in flight
    apply:  the mean of all contributions -> outer step -> shared weights;   weights += result - own contribution

A worker so keeps the steps that it has taken since sending. What a lossy codec drops is missing from its own
contribution too, so it stays in the weights and leaves with the next difference: no residual is needed.

Invariants: workers that apply the same means hold bitwise equal shared weights. Without an outer step, the corrections
of a round sum to zero. Each step is sent once, also if a part is sent again before its mean has arrived.

Sources: Douillard et al., "Streaming DiLoCo", 2025 (one fragment at a time, with overlap); Wang et al., "Overlap
Local-SGD", 2020 (the pull-back with delay); Koloskova et al., "CHOCO-SGD", ICML 2019 (compressed differences).
Departure: Streaming DiLoCo mixes the result with the local weights by a fixed factor, and so loses some of these steps.
"""

import enum
from collections.abc import Iterable, Mapping

import numpy as np

from peers.codecs.base import as_bytes
from peers.codecs.checksum import checksum
from peers.rules import remote
from peers.rules.outer import OuterStep
from peers.rules.remote import Remote
from peers.types import Slice

# The outer step works on this many values at a time, so that it needs no copy of a part.
BLOCK = 65_536


class Sent(enum.IntEnum):
    """What the contributions of a round are. An alignment and the final round send weights, and take no outer step."""

    DIFFERENCES = 0
    WEIGHTS = 1
    ALIGNMENT = 2
    FINAL = 3


class WeightRule:
    """One worker's rule. Arrays are float32 (span.size,). Threads may work on disjoint spans at the same time.

    Args:
        shared: the weights that all workers begin with; copied. None if no round and no joiner needs them.
        outer: None to move the shared weights to the mean.
    """

    def __init__(self, shared: np.ndarray | None, outer: OuterStep | None = None):
        self.shared = None if shared is None else shared.astype(np.float32, copy=True)
        self._outer = outer
        self._is_shared_missing = False
        self._velocity = None
        if outer is not None and outer.momentum:
            self._velocity = np.zeros_like(self.shared)

    def shared_in(self, span: Slice) -> np.ndarray:
        """A view of the shared weights."""
        assert self.shared is not None, "differences and outer steps need shared weights"
        return self.shared[span.start : span.stop]

    def reset(self, weights: np.ndarray | Remote) -> None:
        """Set a joiner's weights to the shared ones, if there are any: it has no steps to deliver."""
        self.complete(weights)
        if self.shared is not None:
            remote.write(weights, Slice(0, self.shared.size), self.shared)

    def complete(self, weights: np.ndarray | Remote) -> None:
        """After `load`: this worker's weights stand in for shared weights that were missing."""
        if self._is_shared_missing and self.shared is not None:
            if isinstance(weights, np.ndarray):
                self.shared[:] = weights
            else:
                fetch = weights.read(Slice(0, weights.size))
                self.shared[:] = fetch()
        self._is_shared_missing = False

    def difference(
        self,
        span: Slice,
        weights: np.ndarray,
        in_flight: Iterable[tuple[Sent, np.ndarray]] = (),
        out: np.ndarray | None = None,
    ) -> np.ndarray:
        """The unsent steps. `in_flight` has our unapplied contributions for the span, decoded, oldest first."""
        difference: np.ndarray = np.subtract(weights, self.shared_in(span), out=out)
        for sent, term in in_flight:
            if sent is Sent.DIFFERENCES:
                np.subtract(difference, term, out=difference)
            else:
                np.subtract(weights, term, out=difference)
        return difference

    def idle_term(self, span: Slice, sent: Sent) -> np.ndarray:
        """The own contribution of a worker that has sent nothing, in a new array."""
        if sent is Sent.DIFFERENCES:
            return np.zeros(span.size, np.float32)
        return self.shared_in(span).copy()

    def apply(
        self,
        weights: np.ndarray | Remote,
        span: Slice,
        sent: Sent,
        mean: np.ndarray,
        own: np.ndarray | None,
        made: tuple[np.ndarray, np.ndarray] | None = None,
    ) -> None:
        """Apply a round to a span of all of this worker's weights.

        Args:
            mean: of all workers' contributions. A mean of differences becomes the change of the shared weights.
            own: this worker's contribution as the others decode it, which becomes the change of the weights. None
                replaces the weights by the shared ones, so that workers agree bitwise.
            made: the changes of the weights and of the shared weights that the contributions lack, although they are
                made.
        """
        self._take_outer_step(span, sent, mean)
        if own is not None:
            np.subtract(mean, own, out=own)
            if made is not None:
                own -= made[0]
            remote.add(weights, span, own)

        if sent is Sent.DIFFERENCES and made is not None:
            mean -= made[1]
        self.move_shared(span, sent, mean)
        if own is None:
            result = mean if self.shared is None else self.shared_in(span)
            remote.write(weights, span, result)

    def move_shared(self, span: Slice, sent: Sent, mean: np.ndarray) -> None:
        """The part of `apply` that changes the shared weights, after any outer step."""
        if self.shared is None:
            return
        shared = self.shared_in(span)
        if sent is Sent.DIFFERENCES:
            shared += mean
        else:
            shared[:] = mean

    def apply_in_blocks(
        self, weights: np.ndarray | Remote, span: Slice, sent: Sent, mean: np.ndarray, own: np.ndarray | None
    ) -> None:
        """Bitwise like `apply`, but `own` stays unchanged, and each vector passes through the cache only once."""
        size = BLOCK if isinstance(weights, np.ndarray | remote.Gathered) else max(1, span.size)
        for start in range(0, span.size, size):
            block = slice(start, min(start + size, span.size))
            piece = Slice(span.start + block.start, span.start + block.stop)
            own_block = None if own is None else own[block].copy()
            self.apply(weights, piece, sent, mean[block], own_block)

    def _take_outer_step(self, span: Slice, sent: Sent, mean: np.ndarray) -> None:
        """Replace the mean by the result of the outer step."""
        velocity = None if self._velocity is None else self._velocity[span.start : span.stop]
        if self._outer is None:
            return
        if sent >= Sent.ALIGNMENT:
            if velocity is not None:
                velocity[:] = 0
            return

        for start in range(0, span.size, BLOCK):
            block = slice(start, start + BLOCK)
            before = self.shared_in(span)[block] if sent is Sent.WEIGHTS else np.float32(0)
            block_velocity = None if velocity is None else velocity[block]
            update = self._outer.update(before - mean[block], block_velocity)
            np.subtract(before, update, out=mean[block])

    def checksum(self, span: Slice) -> int:
        """Names a span of the shared weights and of the velocity."""
        total = 0
        for vector in self.vectors().values():
            total = checksum(as_bytes(vector[span.start : span.stop]), total)
        return total

    def vectors(self) -> dict[str, np.ndarray]:
        """The state that all workers share; not copies."""
        vectors = {"reference": self.shared, "velocity": self._velocity}
        return {name: vector for name, vector in vectors.items() if vector is not None}

    def load(self, vectors: Mapping[str, np.ndarray], is_relative: bool = True) -> None:
        """The inverse of `vectors`. Raises KeyError, ValueError.

        Args:
            is_relative: whether differences were sent. If not, the state may have no shared weights.
        """
        self._is_shared_missing = "reference" not in vectors and not is_relative and self._outer is None
        if self._is_shared_missing:
            return
        for name, vector in self.vectors().items():
            vector[:] = vectors[name]
