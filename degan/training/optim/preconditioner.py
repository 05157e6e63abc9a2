"""SOAP's preconditioner: the eigenbasis of a weight tensor's gradient covariances, one for each axis.

A few directions hold most of a gradient, and limit Adam's learning rate. In the eigenbasis they are single coordinates,
which Adam scales down, so the others can move faster.

Source: Vyas et al., "SOAP: Improving and Stabilizing Shampoo using Adam", 2024. Departures: a kernel's taps are one
axis; the first steps are Adam's; and each refresh is a full eigendecomposition, not a step of the power iteration. The
eigenvectors are sorted, so the second moment stays with their rank. With `optimiser.refresh_delay`, they are used a
fixed number of steps after their covariances were copied.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import torch

from degan.training.device.layout import Layout
from degan.training.device.transfers import to_device, to_host_async

# A longer axis is not rotated: the cost of a step grows with its length, and that of a refresh with the cube.
MAX_SIDE = 256
# At each refresh, so a covariance covers about five of their intervals.
COVARIANCE_DECAY = 0.8
# The first gradients miss some directions. Their second moment begins at this share of the mean.
MIN_FIRST_SHARE = 0.01
# A smaller trace is that of a tensor that has no gradient.
MIN_TRACE = 1e-30


def _sides(shape: Sequence[int]) -> list[int]:
    """Outputs, inputs and taps, without axes of length 1; none for a vector, such as a bias."""
    sides = [side for side in (*shape[:2], math.prod(shape[2:])) if side != 1]
    return sides if len(sides) > 1 and all(sides) else []


def rotated_sides(shape: Sequence[int]) -> list[int]:
    """The lengths of a tensor's axes that have a covariance."""
    return [side for side in _sides(shape) if side <= MAX_SIDE]


def state_size(shape: Sequence[int]) -> int:
    """The values of a tensor's covariances and eigenvectors; 0 if no axis is rotated."""
    return sum(2 * side**2 for side in rotated_sides(shape))


class _Stack:
    """Tensors of one shape, which are rotated together. Their values are (tensors, values of one) throughout.

    Args:
        indices: the tensors' numbers in the vector.
        matrices: yields zeros, float32 (tensors, side, side): the covariances and then the bases of each rotated axis.

    Attributes:
        covariances, bases: by axis, (tensors, side, side).
    """

    def __init__(self, indices: list[int], shape: Sequence[int], matrices: Iterator[torch.Tensor]):
        self.indices = indices
        self.sides = _sides(shape)
        self.covariances: dict[int, torch.Tensor] = {}
        self.bases: dict[int, torch.Tensor] = {}
        for axis, side in enumerate(self.sides):
            if side <= MAX_SIDE:
                self.covariances[axis] = next(matrices)
                self.bases[axis] = next(matrices)
                self.bases[axis].diagonal(dim1=1, dim2=2).fill_(1)

    def rotate(self, values: torch.Tensor, accumulates: bool) -> torch.Tensor:
        # Each product moves the first axis to the end, so nothing is copied. It leaves the others' covariances alone.
        for axis, side in enumerate(self.sides):
            rows = values.reshape(len(self.indices), side, -1)
            values = torch.bmm(rows.mT, self.bases[axis]) if axis in self.bases else rows.mT
            if accumulates and axis in self.bases:
                self.covariances[axis].baddbmm_(rows, rows.mT)
        return values.flatten(1)

    def rotate_back(self, values: torch.Tensor) -> torch.Tensor:
        for axis, side in reversed(list(enumerate(self.sides))):
            rows = values.reshape(len(self.indices), -1, side).mT
            values = torch.bmm(self.bases[axis], rows) if axis in self.bases else rows
        return values.flatten(1)


class Rotation(NamedTuple):
    """Changes the basis of some tensors in a vector. Its results are copies.

    Attributes:
        sizes: the number of values of each tensor of the vector.
    """

    stacks: Sequence[_Stack]
    sizes: list[int]

    def rotate(self, vector: torch.Tensor, accumulates: bool = False) -> torch.Tensor:
        """The vector in the eigenbases. With `accumulates` it is a gradient, and is added to the covariances."""
        return self._mapped(vector, lambda stack, values: stack.rotate(values, accumulates))

    def rotate_back(self, vector: torch.Tensor) -> torch.Tensor:
        return self._mapped(vector, _Stack.rotate_back)

    def _mapped(self, vector: torch.Tensor, function: Callable[[_Stack, torch.Tensor], torch.Tensor]) -> torch.Tensor:
        if not self.stacks:
            return vector.clone()
        tensors = list(vector.split(self.sizes))
        for stack in self.stacks:
            chosen = [tensors[index] for index in stack.indices]
            values = torch.stack(chosen) if len(chosen) > 1 else chosen[0][None]
            for index, result in zip(stack.indices, function(stack, values), strict=True):
                tensors[index] = result
        return torch.cat(tensors)


class Axis(NamedTuple):
    """One rotated axis of a tensor.

    Attributes:
        place, sides, number: the tensor's values in the vector, their axes, and which of those this is.
        covariance, basis: (side, side).
    """

    place: slice
    sides: list[int]
    number: int
    covariance: torch.Tensor
    basis: torch.Tensor


class Preconditioners:
    """The covariances and eigenvectors of all tensors in a vector.

    An accelerator rotates the tensors of one shape together, because it takes longer to start a small product than to
    compute it. A CPU rotates each by itself, so that it can leave out those that do not move.

    Attributes:
        memory: the whole state with padding, in an order that depends on the device.
        size: its number of values without the padding.
        axes: in the order of the vector.
        unrotated: the indices of the axes whose basis is the identity. Asking the device would make it wait.
    """

    def __init__(self, shapes: Sequence[Sequence[int]], device: torch.device):
        self._sizes = [math.prod(shape) for shape in shapes]
        groups: dict[object, list[int]] = defaultdict(list)
        for index, shape in enumerate(shapes):
            if state_size(shape):
                groups[index if device.type == "cpu" else tuple(shape)].append(index)

        layout = Layout(
            (len(indices), side, side)
            for indices in groups.values()
            for side in rotated_sides(shapes[indices[0]])
            for _ in range(2)
        )
        self.size = layout.size
        self.memory = torch.zeros(layout.padded_size, device=device)
        matrices = iter(layout.views(self.memory))
        self._stacks = [_Stack(indices, shapes[indices[0]], matrices) for indices in groups.values()]

        self._places = list(itertools.starmap(slice, itertools.pairwise([0, *itertools.accumulate(self._sizes)])))
        axes = [
            Axis(self._places[index], stack.sides, axis, stack.covariances[axis][row], stack.bases[axis][row])
            for stack in self._stacks
            for row, index in enumerate(stack.indices)
            for axis in stack.bases
        ]
        self.axes = sorted(axes, key=lambda one: one.place.start)
        self.unrotated = set(range(len(axes)))

    def of_moving(self, mean: torch.Tensor) -> Rotation:
        """The rotation for a step with this first moment."""
        if not mean.is_cpu:
            return Rotation(self._stacks, self._sizes)
        # A resting stage, or a tensor outside the part that has arrived, does not move.
        tensors = [mean[self._places[stack.indices[0]]] for stack in self._stacks]
        return Rotation([stack for stack, one in zip(self._stacks, tensors, strict=True) if one.dot(one)], self._sizes)

    def _matrices(self) -> list[torch.Tensor]:
        return [matrix.view(-1) for one in self.axes for matrix in (one.covariance, one.basis)]

    def read(self) -> torch.Tensor:
        """The state in the order of a checkpoint: the covariance and then the basis of each axis."""
        return torch.cat(self._matrices()) if self.axes else self.memory

    def write(self, values: torch.Tensor) -> None:
        """The inverse of `read`."""
        if matrices := self._matrices():
            sizes = [len(one) for one in matrices]
            torch._foreach_copy_(matrices, to_device(values, self.memory.device).split(sizes))
            bases = values.cpu().split(sizes)[1::2]
            self.unrotated = {
                index for index, one in enumerate(self.axes) if _is_identity(bases[index].view_as(one.basis))
            }


def _is_identity(basis: torch.Tensor) -> bool:
    return torch.equal(basis, torch.eye(len(basis)))


class Eigenvectors(NamedTuple):
    """Those of one covariance, on the CPU.

    Attributes:
        basis: float32 (side, side), a vector in each column.
        shares: float32 (side,), their shares of a first second moment.
    """

    basis: torch.Tensor
    shares: torch.Tensor
    is_identity: bool


def eigenvectors(covariance: torch.Tensor) -> Eigenvectors | None:
    """None for a covariance that is zero or has overflowed."""
    covariance = covariance.double()
    trace = float(covariance.trace())
    if not MIN_TRACE < trace < math.inf:
        return None
    shares, vectors = torch.linalg.eigh(covariance / trace)
    basis = vectors.float().contiguous()
    return Eigenvectors(basis, shares.clamp(min=MIN_FIRST_SHARE / len(shares)).float(), _is_identity(basis))


def _change_basis(square: torch.Tensor, axis: Axis, first: Eigenvectors) -> None:
    """Change Adam's second moment of the whole vector to the first eigenvectors of an axis."""
    along = square[axis.place].view(axis.sides).movedim(axis.number, -1)
    along.copy_(along.sum(-1, keepdim=True) * to_device(first.shares, square.device))


class Refresh:
    """Renews the eigenvectors of all tensors of an optimiser, with one copy to the host and one back.

    Small matrices are decomposed faster on the CPU, and MPS has no float64.

    Args:
        is_late: whether steps lie between `begin` and `end`. A thread then computes meanwhile.

    Attributes:
        copied: the covariances at the latest `begin`, float32. The next `end` depends on nothing else, so a state
            that includes them continues bitwise.
    """

    def __init__(self, preconditioners: Preconditioners, is_late: bool):
        self._preconditioners = preconditioners
        self._covariances = [one.covariance for one in preconditioners.axes]
        self._is_late = is_late
        self.copied = preconditioners.memory.new_zeros(sum(one.numel() for one in self._covariances))
        self._result: Callable[[], list[Eigenvectors | None]] | None = None

    def begin(self) -> None:
        """Copy the covariances, and let them decay."""
        if self._covariances:
            torch.cat([one.view(-1) for one in self._covariances], out=self.copied)
            torch._foreach_mul_(self._covariances, COVARIANCE_DECAY)
            self._result = self._start()

    def _start(self) -> Callable[[], list[Eigenvectors | None]]:
        """Returns a function that waits for the eigenvectors of `copied`."""
        fetch = to_host_async(self.copied)
        sides = [len(one) for one in self._covariances]

        def decompose() -> list[Eigenvectors | None]:
            matrices = torch.from_numpy(fetch()).split([side**2 for side in sides])
            return [eigenvectors(one.view(side, side)) for one, side in zip(matrices, sides, strict=True)]

        if not self._is_late:
            return decompose
        # The number of threads changes the rounding. A new thread takes the process's when it first asks for it.
        thread = ThreadPoolExecutor(1, "eigenvectors", initializer=torch.get_num_threads)
        future = thread.submit(decompose)
        thread.shutdown(wait=False)
        return future.result

    def end(self, square: torch.Tensor) -> None:
        """Wait for the eigenvectors, and use them. `square` is Adam's second moment of the whole vector."""
        result = self._result or self._start()
        self._result = None
        axes, unrotated = self._preconditioners.axes, self._preconditioners.unrotated
        usable = {}
        for index, found in enumerate(result()):
            if found is not None:
                usable[index] = found
        if dropped := [one.covariance for index, one in enumerate(axes) if index not in usable]:
            torch._foreach_zero_(dropped)
        if not usable:
            return

        flat = [found.basis.view(-1) for found in usable.values()]
        bases = to_device(torch.cat(flat), square.device).split([len(one) for one in flat])
        torch._foreach_copy_([axes[index].basis.view(-1) for index in usable], bases)
        for index, found in usable.items():
            if index in unrotated:
                _change_basis(square, axes[index], found)
            if found.is_identity:
                unrotated.add(index)
            else:
                unrotated.discard(index)

    def note_loaded(self) -> None:
        """After `copied` was overwritten: discard what is being computed from its earlier values."""
        self._result = None
