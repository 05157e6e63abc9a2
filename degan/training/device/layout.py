"""Where tensors lie in a flat memory: each starts at a multiple of 16 bytes, as one that torch allocates does.

cuDNN's batch normalisation fails on other addresses, and so may a user's kernel. Every device has the same layout.

    memory    [w w w . | w w w w | w w . . | w]     networks and optimisers; the padding stays zero
    dense     [w w w | w w w w | w w | w]           peers, algorithms and checkpoints

Invariant: the padding never leaves a learner. So no average over values sees it, and no stored format has it.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch

from degan.training.device.transfers import copy_into, to_device
from degan.utils.device_backend import ALIGNMENT_BYTES

# The alignment in float32 values.
ALIGNMENT = ALIGNMENT_BYTES // 4


class _Run(NamedTuple):
    """Consecutive dense values without padding between them, which lie `shift` values later in the memory."""

    start: int
    stop: int
    shift: int


class Layout:
    """The places of float32 tensors of these shapes.

    Attributes:
        size: the number of their values.
        padded_size: the length of the memory.
        padded_shapes: the shapes that fill the memory; each gap is a vector.
    """

    def __init__(self, shapes: Iterable[Sequence[int]]):
        self.shapes = [tuple(shape) for shape in shapes]
        self.padded_shapes: list[tuple[int, ...]] = []
        self.size = self.padded_size = 0
        self._starts: list[int] = []
        self._runs = [_Run(0, 0, 0)]
        for shape in self.shapes:
            count = math.prod(shape)
            gap = -self.padded_size % ALIGNMENT
            if gap and count:
                self.padded_shapes.append((gap,))
                self.padded_size += gap
                self._runs.append(_Run(self.size, self.size, self.padded_size - self.size))
            self.padded_shapes.append(shape)
            self._starts.append(self.padded_size)
            self.size += count
            self.padded_size += count
            self._runs[-1] = self._runs[-1]._replace(stop=self.size)

    def views(self, memory: torch.Tensor) -> list[torch.Tensor]:
        """The tensors, as views of the memory."""
        places = zip(self._starts, self.shapes, strict=True)
        return [memory[start : start + math.prod(shape)].view(shape) for start, shape in places]

    def dense(self, memory: torch.Tensor, section: tuple[int, int] | None = None) -> DenseView:
        """The values of the memory without the padding: all, or those between two dense indices."""
        start, stop = section or (0, self.size)
        pieces = [
            memory[max(start, run.start) + run.shift : min(stop, run.stop) + run.shift]
            for run in self._runs
            if max(start, run.start) < min(stop, run.stop)
        ]
        return DenseView(pieces or [memory[:0]])


class DenseView:
    """Reads and writes some pieces of a memory as one vector.

    Attributes:
        has_gaps: whether there are several pieces, so that reading copies them.
    """

    def __init__(self, pieces: list[torch.Tensor]):
        self._pieces = pieces
        self._sizes = [len(piece) for piece in pieces]
        self.has_gaps = len(pieces) > 1

    def read(self, out: torch.Tensor | None = None) -> torch.Tensor:
        """The vector: without gaps the memory itself, else a copy, in `out` if that is given."""
        return torch.cat(self._pieces, out=out) if self.has_gaps else self._pieces[0]

    def write(self, values: torch.Tensor) -> None:
        """The inverse of `read`, for values on any device."""
        first = self._pieces[0]
        if not self.has_gaps:
            copy_into(first, values)
            return
        torch.split_with_sizes_copy(to_device(values, first.device, first.dtype), self._sizes, out=self._pieces)
