"""Finds the tensors of a module that no gradient trains, such as an EMA's, and which of them a worker never changes.

It imports no torch. Only samples of the values are compared.
"""

import itertools
from types import ModuleType
from typing import Any

import numpy as np

from peers.vectors.loop_check import SteppedOptimisers
from peers.vectors.tensors import Tensors, is_sharded

SAMPLED_VALUES = 64
# By bit, a tensor's span and a copy of its values.
type Pieces = dict[int, tuple[slice, np.ndarray]]


class Followers:
    """Watches the calling thread's loop until `close`. A mask has one bit for each tensor.

    Attributes:
        unchanged: the mask of the followers that this worker has never changed, as of `before_mean`.
        changed: that of the others.
    """

    def __init__(self, torch: ModuleType, tensors: Tensors, values: np.ndarray):
        self._tensors = tensors
        self._optimisers = SteppedOptimisers(torch)
        ends = itertools.accumulate((size for size, _ in tensors.dtypes), initial=0)
        self._spans = [slice(start, stop) for start, stop in itertools.pairwise(ends)]
        # By bit: the tensors that may be followers, and a sample of those that this worker has never changed.
        self._candidates = set(range(len(self._spans)))
        self._samples = {bit: self._sample(values, bit) for bit in self._candidates}
        self.unchanged = self.changed = 0

    def close(self) -> None:
        self._optimisers.close()

    def _sample(self, values: np.ndarray, bit: int) -> np.ndarray:
        part = values[self._spans[bit]]
        return part[:: part.size // SAMPLED_VALUES | 1].copy()

    def before_mean(self, values: np.ndarray) -> None:
        """Call with the worker's own values, float32 (size,)."""
        if not self._candidates:
            return
        originals = self._tensors.originals()
        trained = {_identity(one) for one in self._optimisers.parameters()}
        self._candidates = {
            bit
            for bit in self._candidates
            if _identity(originals[bit]) not in trained and not _has_grad(originals[bit])
        }
        self._samples = {
            bit: sample
            for bit, sample in self._samples.items()
            if bit in self._candidates and np.array_equal(sample, self._sample(values, bit))
        }
        # A loop that sets its weights by a rule has no followers.
        has_gradients = len(self._candidates) < len(self._spans)
        self.unchanged = sum(1 << bit for bit in self._samples) if has_gradients else 0
        self.changed = sum(1 << bit for bit in self._candidates - self._samples.keys()) if has_gradients else 0

    def note_written(self) -> None:
        """Call after a mean or a join has changed the tensors, which may have rounded it."""
        if self._samples:
            originals = self._tensors.originals()
            for bit in self._samples:
                sample = self._tensors.tensor_of(self._sample(self._tensors.values, bit))
                self._samples[bit] = sample.to(originals[bit].dtype).float().numpy()

    def copy(self, values: np.ndarray, mask: int) -> Pieces:
        return {bit: (span, values[span].copy()) for bit, span in enumerate(self._spans) if mask >> bit & 1}


def restored(values: np.ndarray, pieces: Pieces, mask: int) -> np.ndarray:
    """The values with the pieces of this mask. A route may still use `values`, so they are not changed."""
    chosen = [piece for bit, piece in pieces.items() if mask >> bit & 1]
    result = values.copy() if chosen else values
    for span, own in chosen:
        result[span] = own
    return result


def _has_grad(tensor: Any) -> bool:
    return bool(tensor.is_leaf) and tensor.grad is not None


def _identity(tensor: Any) -> int:
    """Equal for a parameter and its entry in a `state_dict`."""
    return id(tensor) if is_sharded(tensor) else int(tensor.data_ptr())
