"""Notices that a training loop discards the means, because it keeps a copy of the weights. It imports no torch.

A pass's *gap* is the weights at its end minus those after the mean. Such a loop moves back along the gap in its next
pass. But so does ordinary training on unlike data, so the copy must be found too: a tensor outside the networks that
resembles the weights, follows their update in place, and has not moved with the mean.

Only a sample of the largest parameter is read, and nothing is changed.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.linalg import norm

SAMPLE_VALUES, WATCHED_PASSES = 1024, 1000
# Shares of the gap: what a suspicious pass undoes, and what a copy keeps.
UNDONE, KEPT = 0.3, 0.9
# The share of a pass's update that a copy has. An EMA lags behind.
FOLLOWED = 0.98
# A search of the heap is slow, so it follows only these counts of suspicious passes.
SEARCHES = (1, 4, 16, 64)
WARNING = "warning: the training discards each mean, fully or in part, because it keeps a copy of the weights"


class TorchTypes(NamedTuple):
    """The classes `torch.Tensor`, `torch.nn.Parameter` and `torch.optim.Optimizer`."""

    tensor: type
    parameter: type
    optimiser: type


class DiscardWatch:
    """Watches one network. Call `begin_pass` after each mean, and `end_pass` before the next.

    Args:
        weights: its averaged parameters, in order.
        averaged: gives all tensors that the means reach.
        types: the classes whose objects a search of the heap looks for.
        remedy, warn: the end of the warning, and what receives it, once.

    Attributes:
        pause: how many passes it skips after a mean, once it has watched that many. They count as one long pass.
    """

    # A process may have several workers.
    _all: ClassVar[weakref.WeakValueDictionary[int, DiscardWatch]] = weakref.WeakValueDictionary()

    def __init__(
        self,
        weights: Iterable[Any],
        averaged: Callable[[], Iterable[Any]],
        types: TorchTypes,
        remedy: str,
        warn: Callable[[str], None],
    ):
        self._averaged, self._remedy, self._warn = averaged, remedy, warn
        self._types = types
        weights = [one for one in weights if self._is_plain(one)]
        sizes = [one.numel() for one in weights]
        self._passes_left = WATCHED_PASSES if weights else 0
        if weights:
            index = sizes.index(max(sizes))
            self._weight = weights[index]
            # Where the parameter begins, by the size of a copy: of itself, or of all in one vector.
            self._offsets = {sum(sizes): sum(sizes[:index]), sizes[index]: 0}
        # The samples at the beginnings and ends of the latest passes, in turn.
        self._path = [self._sample(self._weight)] if weights else []
        self._suspects: list[tuple[weakref.ref[Any], np.ndarray]] = []
        self._suspicious_passes = self.pause = self._paused = 0
        self._all[id(self)] = self

    def _sample(self, tensor: Any) -> np.ndarray:
        size = self._weight.numel()
        values = tensor.detach().reshape(-1)[self._offsets.get(tensor.numel(), 0) :][: size : size // SAMPLE_VALUES | 1]
        return np.array(values.cpu().double().numpy())

    def end_pass(self) -> None:
        if self._passes_left and not self._paused and len(self._path) % 2:
            self._path = [*self._path[-3:], self._sample(self._weight)]

    def begin_pass(self) -> None:
        if not self._passes_left:
            return
        self._passes_left -= 1
        if self._paused:
            self._paused -= 1
            return
        sample = self._sample(self._weight)
        if self._path and np.array_equal(sample, self._path[-1]) and not len(self._path) % 2:
            # The mean was of another part, so the pass continues.
            self._path.pop()
            return
        self._path = [sample] if len(self._path) % 2 else [*self._path, sample]
        if WATCHED_PASSES - self._passes_left >= self.pause:
            self._paused = self.pause
        with np.errstate(all="ignore"):
            if len(self._path) >= 5 and self._has_copy():
                self._passes_left = 0
                self._warn(f"{WARNING}; {self._remedy}")

    def _has_copy(self) -> bool:
        earlier_end, start, end, shared = self._path[-4:]
        if not _share(end - start, earlier_end - start) > UNDONE:
            return False
        self._suspicious_passes += 1

        for reference, before in self._suspects:
            if (tensor := reference()) is not None and tensor.numel() in self._offsets:
                values = self._sample(tensor)
                has_trained = (values - before) @ (end - start) > 0 and _share(values - start, end - start) > FOLLOWED
                if has_trained and _resembles(values, end) and _share(values - shared, end - shared) > KEPT:
                    return True
                before[:] = values
        if self._suspicious_passes in SEARCHES:
            samples = ((weakref.ref(one), self._sample(one)) for one in self._search())
            self._suspects = [(reference, values) for reference, values in samples if _resembles(values, end)]
        return False

    def _search(self) -> list[Any]:
        """The tensors of a fitting size that no mean reaches, except for the parameters of idle networks."""
        kinds = [self._types.optimiser]
        for kind in kinds:
            kinds += kind.__subclasses__()
        objects = gc.get_referrers(self._types.tensor, self._types.parameter, *kinds)
        known = [one for reference in self._all.valuerefs() if (watch := reference()) for one in watch._averaged()]
        # In a tiny network a momentum may resemble the weights. Torch's optimisers hold no copy, but a wrapper may.
        optimisers = [one for one in objects if type(one) in kinds]
        if all(type(one).__module__.startswith("torch.optim.") for one in optimisers):
            known += [value for one in optimisers for state in [*one.state.values()] for value in [*state.values()]]
        memory = {one.untyped_storage().data_ptr() for one in (*known, self._weight.grad) if self._is_plain(one)}
        return [
            one
            for one in objects
            if self._is_plain(one) and one.numel() in self._offsets and one.untyped_storage().data_ptr() not in memory
            if type(one) is self._types.tensor or one.dtype != self._weight.dtype or one.grad is not None
        ]

    def _is_plain(self, value: Any) -> bool:
        """Whether this is a dense tensor of floats with memory of its own."""
        if type(value) not in (self._types.tensor, self._types.parameter):
            return False
        try:
            return bool(value.is_floating_point()) and value.data_ptr() != 0
        except RuntimeError:
            return False


def _resembles(values: np.ndarray, weights: np.ndarray) -> bool:
    return bool(norm(values - weights) < KEPT * norm(values))


def _share(vector: np.ndarray, gap: np.ndarray) -> float:
    return float(vector @ gap / (gap @ gap))
