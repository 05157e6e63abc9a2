"""Error feedback: what a lossy codec drops is added back the next time that the same part is sent.

Nothing is lost over a run: delivered values + residual = produced values.

Source: Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel
Distributed Training of Speech DNNs", Interspeech 2014; Karimireddy et al., "Error Feedback Fixes
SignSGD and other Gradient Compression Schemes", ICML 2019.
"""

from __future__ import annotations

import numpy as np

from peers.codecs.base import Codec
from peers.types import Buffer, Slice


class ErrorFeedback:
    """A codec with a residual of its encoding errors. Not thread-safe.

    Args:
        codec: an exact codec needs no residual, so none is allocated.
        size: number of values in the vector.
    """

    def __init__(self, codec: Codec, size: int):
        self.codec = codec
        self._residual = None if codec.is_exact else np.zeros(size, dtype=np.float32)
        self._scratch = np.empty(0 if codec.is_exact else min(size, codec.chunk_values), dtype=np.float32)

    def encode(self, chunk: Slice, values: np.ndarray) -> Buffer:
        """Encode the float32 (chunk.size,) values at `chunk` of the vector, without modifying them."""
        if self._residual is None:
            return self.codec.encode(values)
        residual = self._residual[chunk.start : chunk.stop]
        scratch = self._scratch[: chunk.size]
        return self.codec.at(chunk).encode_with_feedback(values, residual, scratch)

    def state(self) -> np.ndarray:
        """Return a copy of the residual: float32 (size,), or (0,) for an exact codec."""
        return np.zeros(0, dtype=np.float32) if self._residual is None else self._residual.copy()

    def load_state(self, values: np.ndarray) -> None:
        if self._residual is not None and values.size:
            self._residual[:] = values
