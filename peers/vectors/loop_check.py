"""Refuses a training loop in which the means are useless. It imports no torch.

Two signs are certain. An optimiser has a copy of the weights that is not averaged, from which it overwrites each mean.
Or all workers compute the same update, because they have the same data and seed.

A hook names the optimisers that step in the first rounds. Only samples of the values are read, and nothing is changed.
"""

import functools
import math
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any

import numpy as np
from numpy.linalg import norm

from peers.errors import SetupError

SAMPLE_VALUES = 2**16
# Optimisers are inspected in rounds 1, 2, 4 and so on; a copy shows twice in a row. A Lookahead makes its copy late.
LAST_CHECKED_ROUND = 16
# A copy is at most this far from the weights, relative to their norm. A smaller tensor may be that near by chance.
MAX_COPY_DISTANCE, MIN_COPY_SIZE = 0.5, 8
# Equal updates differ by less than this share of their norm, in so many rounds from the start.
MAX_UPDATE_DIFFERENCE, EQUAL_ROUNDS = 1e-4, 8
# The state of torch's optimisers, which other optimisers share. It may resemble the weights, but never overwrites them.
HARMLESS_STATE = frozenset(
    {"momentum_buffer", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "square_avg", "grad_avg", "acc_delta"}
    | {"sum", "prev", "step_size", "ax"}
)


class _Thread(threading.local):
    def __init__(self) -> None:
        self.watchers: list[weakref.WeakSet[Any]] = []


_thread = _Thread()


@functools.cache
def _register_hook(torch: ModuleType) -> None:
    """The hook stays, because its removal would break a step in another thread."""

    def note_step(optimiser: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            for optimisers in _thread.watchers:
                optimisers.add(optimiser)

    # `torch.optim` hides this module.
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(note_step)


class SteppedOptimisers(weakref.WeakSet[Any]):
    """The optimisers that have stepped in the calling thread, until `close`."""

    def __init__(self, torch: ModuleType):
        super().__init__()
        self._watchers = _thread.watchers
        self._watchers.append(self)
        _register_hook(torch)

    def close(self) -> None:
        self._watchers[:] = [one for one in self._watchers if one is not self]

    def parameters(self) -> list[Any]:
        return [one for optimiser in list(self) for group in optimiser.param_groups for one in group["params"]]


class LoopCheck:
    """Watches the calling thread's loop. Call `before_mean` and `after_mean` in each round, and `close` at the end.

    Args:
        averaged: returns the tensors that are averaged.
        values: their initial values, float32 (size,).
        is_synchronous: whether a round returns the exact mean of the same round's values.
    """

    def __init__(
        self, torch: ModuleType, averaged: Callable[[], Iterable[Any]], values: np.ndarray, is_synchronous: bool
    ):
        self._torch, self._averaged, self._is_synchronous = torch, averaged, is_synchronous
        self._optimisers = SteppedOptimisers(torch)
        self._rounds = self._equal_rounds = 0
        self._suspect = ""
        self._before = self._own = _sample(values)
        weight = self._largest_weight()
        self._initial = None if weight is None else _sample(weight)

    def close(self) -> None:
        self._optimisers.close()
        self._rounds = LAST_CHECKED_ROUND + 1

    def before_mean(self, values: np.ndarray) -> None:
        """Raises SetupError: an optimiser has a copy of the weights that is not averaged."""
        self._rounds += 1
        if self._rounds > LAST_CHECKED_ROUND:
            self.close()
            return
        self._own = _sample(values)
        if self._rounds.bit_count() > 1:
            return
        earlier, copy = self._suspect, self._find_copy()
        self._suspect = copy
        if copy and copy == earlier:
            raise SetupError(
                f"{copy} is a copy of the weights that is not averaged, so it would undo each mean; take one step "
                "first, then add the optimiser's tensors to `module`: module=[*net.state_dict().values(), *copies]"
            )

    def after_mean(self, mean: np.ndarray, has_peers: bool) -> None:
        """Raises SetupError: all workers compute the same update."""
        if self._rounds > LAST_CHECKED_ROUND or not self._is_synchronous:
            return
        before, self._before = self._before, _sample(mean)
        with np.errstate(all="ignore"):
            is_equal = norm(self._before - self._own) < MAX_UPDATE_DIFFERENCE * norm(self._own - before)
        self._equal_rounds = self._equal_rounds + 1 if is_equal and has_peers and self._optimisers else 0
        if self._equal_rounds == self._rounds == EQUAL_ROUNDS:
            raise SetupError(
                "all workers compute the same update, so averaging gains nothing; give each worker its own data, or "
                "its own order of batches: torch.manual_seed(worker)"
            )

    def _largest_weight(self) -> Any:
        tensors = [one for one in self._averaged() if self._is_plain(one) and one.numel() >= MIN_COPY_SIZE]
        trained = [one for one in tensors if one.requires_grad]
        return max(trained or tensors, key=lambda one: one.numel(), default=None)

    def _find_copy(self) -> str:
        """Describe a tensor of an optimiser that resembles the largest weight, now or at the start; "" for none."""
        weight = self._largest_weight()
        if weight is None or not self._optimisers:
            return ""
        memory = {one.untyped_storage().data_ptr() for one in self._averaged() if self._is_plain(one)}
        references = [one for one in (_sample(weight), self._initial) if one is not None]
        for name, tensor in self._tensors_of_optimisers():
            if tensor.shape != weight.shape or tensor.untyped_storage().data_ptr() in memory:
                continue
            sample = _sample(tensor)
            if any(one.size == sample.size and _resembles(sample, one) for one in references):
                return name
        return ""

    def _tensors_of_optimisers(self) -> Iterator[tuple[str, Any]]:
        for optimiser in list(self._optimisers):
            kind = type(optimiser).__name__
            tensors = [(f"a parameter of {kind}", one) for group in optimiser.param_groups for one in group["params"]]
            for state in optimiser.state.values():
                items = state.items() if isinstance(state, dict) else ()
                tensors += [(f"the state {key!r} of {kind}", one) for key, one in items if key not in HARMLESS_STATE]
            yield from ((name, one) for name, one in tensors if self._is_plain(one))

    def _is_plain(self, value: Any) -> bool:
        """Whether this is a dense tensor of floats that is not sharded."""
        torch = self._torch
        is_tensor = type(value) in (torch.Tensor, torch.nn.Parameter)
        return is_tensor and value.layout == torch.strided and value.is_floating_point()


def _sample(values: Any) -> np.ndarray:
    """At most about `SAMPLE_VALUES` values of an array or a tensor, as float64."""
    step = math.prod(values.shape) // SAMPLE_VALUES | 1
    if isinstance(values, np.ndarray):
        return values.reshape(-1)[::step].astype(np.float64)
    return np.array(values.detach().reshape(-1)[::step].cpu().double().numpy())


def _resembles(values: np.ndarray, weights: np.ndarray) -> bool:
    # Equal values, such as a norm's initial weights, also resemble any constant state.
    with np.errstate(all="ignore"):
        return bool(norm(values - weights) < MAX_COPY_DISTANCE * norm(weights - weights.mean()))
