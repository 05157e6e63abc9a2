"""Error feedback: what a lossy codec drops is added back the next time that the same part is sent.

Nothing is lost over a run: delivered values + residual = produced values.

Source: Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel
Distributed Training of Speech DNNs", Interspeech 2014; Karimireddy et al., "Error Feedback Fixes
SignSGD and other Gradient Compression Schemes", ICML 2019.
"""

import numpy as np

from peers.codecs.base import Codec
from peers.types import Buffer, Slice


class ErrorFeedback:
    """Encodes the chunks of a vector of `size` values. Different chunks may be encoded at the same time.

    Attributes:
        residual: float32 (size,); empty until `reserve` is called for a lossy codec.
    """

    def __init__(self, size: int):
        self._size = size
        self.residual = np.zeros(0, np.float32)

    def reserve(self, is_exact: bool) -> None:
        """Allocate the residual if the next chunks need one. Not thread-safe."""
        if not is_exact and not self.residual.size:
            self.residual = np.zeros(self._size, np.float32)

    def encode(
        self,
        codec: Codec,
        chunk: Slice,
        values: np.ndarray,
        reference: np.ndarray | None = None,
        scratch: np.ndarray | None = None,
    ) -> Buffer:
        """Encode `values - reference + residual`. An exact codec encodes only `values`, and may return a view of them.

        Args:
            values, reference, scratch: float32 (chunk.size,). Only the work buffer `scratch` is changed.
        """
        if codec.is_exact:
            return codec.encode(values)
        difference = values if reference is None else values - reference
        return codec.encode_with_feedback(difference, self.residual[chunk.start : chunk.stop], scratch)

    def load_state(self, residual: np.ndarray) -> None:
        """Adopt a copy of an earlier residual, unless it is empty."""
        if residual.size:
            self.residual = residual.copy()
