"""The rule for gradients on both routes: each gradient reaches every peer exactly once, in parts.

    take: window += gradient; send one part of it        apply: gradient + received parts, mean or sum

With `own: immediate`, a worker applies its local gradient at once and in full, and the peers' gradients on arrival, as
in the sources below. With `own: delayed`, it applies its local gradient as the peers decode it, and together with
theirs: all workers apply round t - slack in round t. The replicas then stay bitwise equal for any parts, slack and
codec, and runs are reproducible, but the weights lag behind the gradients by up to `parts - 1 + slack` steps. Each
network of a GAN then trains against an outdated opponent. With `own: lookahead` the exchange is that of `delayed`, but
a worker takes each gradient at the weights that its optimiser would reach with its pending gradients: they stand in
for the mean of all workers', which is still on its way.

Invariants: every gradient added to the window is sent exactly once, and what a lossy codec drops is kept as error
feedback. After the flush, delivered + kept = produced. And pending = produced - applied, where applied are this
worker's parts as the others decode them.

Sources: Watcharapichat et al., "Ako", SoCC 2016, section 3. The published DEGAN code corresponds to `reduce: sum`.
Departure: Ako keeps the last p gradients; a window that is zeroed part by part is equivalent, and needs one copy.
"""

from collections.abc import Callable, Mapping

import numpy as np

from peers.codecs.feedback import ErrorFeedback
from peers.rules.remote import Remote
from peers.types import Slice
from peers.vectors.buffers import BufferPool


class GradientRule:
    """One worker's gradients, from when they are produced until they are applied. Vectors are float32 (size,).

    Args:
        own: immediate, delayed or lookahead.
        is_mean: whether a sum is divided by the number of its contributors.

    Attributes:
        feedback: encodes the outgoing parts.
        pending: for `own: lookahead`, the sum of this worker's gradients that are not applied yet; else None.
    """

    def __init__(self, size: int, own: str, is_mean: bool, buffers: BufferPool):
        self.is_delayed = own != "immediate"
        self.feedback = ErrorFeedback(size)
        self.pending = np.zeros(size, np.float32) if own == "lookahead" else None
        self._is_mean, self._buffers = is_mean, buffers
        # For each part, the sum of the gradients since it was last sent. With a single part it stays zero.
        self._window = np.zeros(size, np.float32)
        self._is_dirty = False
        # Replaces `_window` from the first `Remote` gradient on.
        self._remote: Remote | None = None

    def take(
        self, part: Slice, gradient: np.ndarray | Remote, may_borrow: bool = False
    ) -> np.ndarray | Callable[[], np.ndarray]:
        """Add a gradient, and return the unsent sum of a part, or a function that waits for its copy from a device.

        The caller owns the result. With `may_borrow`, it may be `gradient` itself.
        """
        if self.pending is not None:
            if isinstance(gradient, np.ndarray):
                self.pending += gradient
            else:
                fetch = gradient.read(Slice(0, gradient.size))
                self.pending += fetch()

        is_whole = part.size == gradient.size and not self._is_dirty
        if not isinstance(gradient, np.ndarray):
            if is_whole:
                return gradient.read(part)
            return self._take_remote(part, gradient)
        if self._remote is not None:
            return self._take_remote(part, self._remote.beside(gradient))
        if is_whole and may_borrow:
            return gradient
        return self._take_local(part, gradient)

    def _take_remote(self, part: Slice, gradient: Remote) -> Callable[[], np.ndarray]:
        self._remote = self._remote or gradient.beside(self._window)
        self._remote.accumulate(gradient)
        fetch = self._remote.read(part)
        self._remote.clear(part)
        self._is_dirty = True
        return fetch

    def _take_local(self, part: Slice, gradient: np.ndarray) -> np.ndarray:
        """Needs one pass over memory."""
        place, taken = slice(part.start, part.stop), self._buffers.take(part.size)
        if self._is_dirty:
            np.add(self._window[place], gradient[place], out=taken)
            self._window[place] = 0
        else:
            taken[:] = gradient[place]
        if part.size < gradient.size:
            self._is_dirty = True
            self._window[: part.start] += gradient[: part.start]
            self._window[part.stop :] += gradient[part.stop :]
        return taken

    def take_all(self) -> np.ndarray:
        """Empty the window, and return what it held."""
        left = self.state()["window"]
        self._window, self._remote, self._is_dirty = np.zeros(left.size, np.float32), None, False
        return left

    def note_applied(self, part: Slice, decode: Callable[[], np.ndarray]) -> None:
        """Record that a part of this worker's is being applied. `decode` returns it as the others decode it."""
        if self.pending is not None:
            self.pending[part.start : part.stop] -= decode()

    def drop_in_flight(self) -> None:
        """After `load_state`: the parts that were sent will never be applied."""
        if self.pending is not None:
            residual = self.feedback.residual if self.feedback.residual.size else 0
            self.pending[:] = self._window + residual

    def divisor(self, contributors: int) -> int:
        """What the sum of so many workers' gradients is divided by."""
        return max(1, contributors) if self._is_mean else 1

    def state(self, has_window: bool = True) -> dict[str, np.ndarray]:
        """The vectors for a checkpoint; only the window is a copy."""
        vectors = {"residual": self.feedback.residual}
        if self.pending is not None:
            vectors["pending"] = self.pending
        if has_window:
            vectors["window"] = self._copy_of_window()
        return vectors

    def _copy_of_window(self) -> np.ndarray:
        if self._remote is None:
            return self._window.copy()
        fetch = self._remote.read(Slice(0, self._window.size))
        return fetch()

    def load_state(self, vectors: Mapping[str, np.ndarray]) -> None:
        self.feedback.load_state(vectors["residual"])
        if "window" in vectors:
            self._window[:] = vectors["window"]
            self._remote, self._is_dirty = None, bool(vectors["window"].any())
        if "pending" in vectors and self.pending is not None:
            self.pending[:] = vectors["pending"]
