"""Decides which buffers of custom networks have a meaningful mean. No I/O.

A running statistic estimates the same quantity at every worker. A codebook or a queue is a *table* whose rows each
worker fills in its own order, so a mean mixes unrelated rows. The evidence is in the values: rows lie nearer to other
rows of a peer's table than to their counterparts. A vector gives no such evidence, because the running means of unlike
data may differ as much. So it is only reported.
"""

import math
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from degan.models import class_statistics
from degan.training.learner.keep_local import local_tensors
from degan.training.learner.protocol import Learner, Place

# The buffers of torch's normalisations and of degan's own layers, whose mean is right or is repaired.
KNOWN = {"running_mean", "running_var", "_u", "_v", "weight_u", "weight_v"}
KNOWN |= {class_statistics.MIX, class_statistics.SUMS, class_statistics.COUNTS}
# Tables are compared by at most so many rows and columns.
MAX_SIDE = 128
# Unrelated tables have this share of misplaced rows, and this `_disagreement`.
MISPLACED_SHARE, TABLE_DISAGREEMENT = 0.05, 0.02
MIN_VECTOR_SIZE, VECTOR_DISAGREEMENT = 8, 0.5
# The relative change of a constant in a mean, which may have been sent in 16 bits.
MEAN_ROUNDING = 1e-2
WATCHED_VALUES = 1024


def places_of(shapes: Iterable[tuple[str, tuple[int, ...]]]) -> dict[str, Place]:
    """Where these tensors lie in their concatenation."""
    places = {}
    start = 0
    for name, shape in shapes:
        places[name] = Place(slice(start, start + math.prod(shape)), shape)
        start += math.prod(shape)
    return places


def custom_buffers(learner: Learner) -> dict[str, Place]:
    """Those of `Learner.buffers` that are neither known nor scalars."""
    return {
        name: one
        for name, one in learner.buffers.items()
        if name.rpartition(".")[2] not in KNOWN and math.prod(one.shape) > 1
    }


def is_table(shape: Sequence[int]) -> bool:
    return sum(size > 1 for size in shape) > 1 or (len(shape) == 2 and shape[0] > 1)


def are_unrelated(one: np.ndarray, other: np.ndarray) -> bool:
    """Whether two workers' values of a buffer, in its shape, do not correspond by position."""
    if not (np.isfinite(one).all() and np.isfinite(other).all()):
        return False
    if not is_table(one.shape):
        pair = np.stack([one.reshape(-1, 1), other.reshape(-1, 1)]).astype(np.float64)
        return one.size >= MIN_VECTOR_SIZE and _disagreement(pair) > VECTOR_DISAGREEMENT

    pair = np.stack([one, other]).reshape(2, -1, one.squeeze().shape[-1])
    if pair.shape[1] > 1:
        # A row that a worker has never filled, such as that of a class which it lacks, says nothing.
        pair = pair[:, pair.any(2).all(0)][:, :, pair.any(1).all(0)]
    pair = pair[:, :: 1 + pair.shape[1] // MAX_SIDE, :: 1 + pair.shape[2] // MAX_SIDE].astype(np.float64)
    return bool(pair.size) and (_has_misplaced_rows(pair) or _has_misplaced_rows(pair.swapaxes(1, 2)))


def _disagreement(pair: np.ndarray) -> float:
    """Of (2, rows, columns): 0 for equal tables, and about 1 if counterparts differ as much as any two rows."""
    spread = pair.var(1).sum()
    return float((pair[0] - pair[1]).var(0).sum() / spread) if spread else 0.0


def _has_misplaced_rows(pair: np.ndarray) -> bool:
    if _disagreement(pair) <= TABLE_DISAGREEMENT:
        return False
    # Without BLAS, whose rounding differs between hosts.
    distances = np.square(pair[0][:, None] - pair[1][None]).sum(2)
    return bool(np.mean(distances.min(1) < distances.diagonal()) >= MISPLACED_SHARE)


class TableWatch:
    """Names the tables that the training changes, in any mode. It reads them only before steps 1, 2, 4, 8 and so on.

    Args:
        consequence: the end of the warning: what the mode does with such a buffer.
    """

    def __init__(self, learner: Learner, keep_local: Sequence[str], consequence: str, warn: Callable[[str], None]):
        self._learner, self._consequence, self._warn = learner, consequence, warn
        self._tables = {name: one for name, one in custom_buffers(learner).items() if is_table(one.shape)}
        networks = learner.trained_modules
        local = local_tensors(keep_local, networks) if networks else {}
        self._frozen = {
            f"{network}.{path}": one
            for network, module in networks.items()
            for path, one in module.named_parameters()
            if not one.requires_grad and path not in local[network]
            if one.dtype == torch.float32 and one.layout == torch.strided and is_table(one.shape)
        }
        self._initial: dict[str, np.ndarray] = {}
        self._steps = 0

    def begin_step(self) -> None:
        self._steps += 1
        if self._steps.bit_count() > 1:
            return
        statistics = torch.from_numpy(self._learner.statistics() if self._tables else np.zeros(0))
        if changed := [name for name, (place, _) in self._tables.items() if self._has_changed(name, statistics[place])]:
            self._tables = {name: one for name, one in self._tables.items() if name not in changed}
            self._warn(f"the training changes the buffer {listed(changed)}; {self._consequence}")
        if changed := [name for name, one in self._frozen.items() if self._has_changed(name, one)]:
            self._frozen = {name: one for name, one in self._frozen.items() if name not in changed}
            self._warn(
                f"the training changes the frozen parameter {listed(changed)}, which is never sent, so each worker "
                "ends with its own; make it a buffer, or name it in keep_local"
            )

    def _has_changed(self, name: str, table: torch.Tensor) -> bool:
        sample = table.detach().reshape(-1)[:: table.numel() // WATCHED_VALUES | 1].cpu().numpy().copy()
        return not np.allclose(sample, self._initial.setdefault(name, sample), MEAN_ROUNDING, 1e-6, equal_nan=True)


def listed(names: Sequence[str], most: int = 4) -> str:
    """Tensor names for a message."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")
