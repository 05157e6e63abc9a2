"""SOAP's preconditioner: the eigenbasis of a weight tensor's gradient covariances, one for each axis.

A few directions hold most of a gradient, and limit Adam's learning rate. In the eigenbasis they are single coordinates,
which Adam scales down, so the others can move faster.

Source: Vyas et al., "SOAP: Improving and Stabilizing Shampoo using Adam", 2024. Departures: a kernel's taps are one
axis; the first steps are Adam's; and each refresh is a full eigendecomposition, not a step of the power iteration. The
eigenvectors are sorted, so the second moment stays with their rank. With `optimiser.refresh_delay`, they are used a
fixed number of steps after their covariances were copied.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import torch

from degan.training.transfers import to_device, to_host_async

# A longer axis is not rotated: the cost of a step grows with its length, and that of a refresh with the cube.
MAX_SIDE = 256
REFRESH_EVERY = 10
# At each refresh, so a covariance covers about 50 steps.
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


class Preconditioner:
    """Rotates the values of one tensor, which are flat in all arguments and results.

    Args:
        state: zeros, float32 (`state_size`,). It holds the whole state, so load it in place.
    """

    def __init__(self, shape: Sequence[int], state: torch.Tensor):
        self._sides = _sides(shape)
        self.covariances: dict[int, torch.Tensor] = {}
        self._bases: dict[int, torch.Tensor] = {}
        rotated = {axis: side for axis, side in enumerate(self._sides) if side <= MAX_SIDE}
        pairs = state.split([2 * side**2 for side in rotated.values()])
        for (axis, side), pair in zip(rotated.items(), pairs, strict=True):
            self.covariances[axis], self._bases[axis] = pair.view(2, side, side)
            self._bases[axis].diagonal().fill_(1)
        # The axes whose basis is the identity. Asking the device would make it wait.
        self._unrotated = set(rotated)

    def rotate(self, values: torch.Tensor, accumulates: bool = False) -> torch.Tensor:
        """The values in the eigenbasis. With `accumulates` they are a gradient, and are added to the covariances."""
        # Each product moves the first axis to the end, so nothing is copied. It leaves the others' covariances alone.
        for axis, side in enumerate(self._sides):
            rows = values.reshape(side, -1)
            values = rows.T @ self._bases[axis] if axis in self._bases else rows.T
            if accumulates and axis in self._bases:
                self.covariances[axis].addmm_(rows, rows.T)
        return values.reshape(-1)

    def rotate_back(self, values: torch.Tensor) -> torch.Tensor:
        for axis, side in reversed(list(enumerate(self._sides))):
            rows = values.reshape(-1, side).T
            values = self._bases[axis] @ rows if axis in self._bases else rows
        return values.reshape(-1)

    def adopt(self, axis: int, found: Eigenvectors, basis: torch.Tensor, square: torch.Tensor) -> None:
        """Use new eigenvectors. The first ones also change `square`, Adam's second moment, to their basis.

        Args:
            basis: `found.basis` on the device.
        """
        if axis in self._unrotated:
            along = square.view(self._sides).movedim(axis, -1)
            along.copy_(along.sum(-1, keepdim=True) * to_device(found.shares, square.device))
        self._bases[axis].copy_(basis.view_as(self._bases[axis]))
        self._unrotated.discard(axis)
        if _is_identity(found.basis):
            self._unrotated.add(axis)

    def note_loaded(self) -> None:
        """After the state was overwritten."""
        self._unrotated = {axis for axis, basis in self._bases.items() if _is_identity(basis.cpu())}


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


def eigenvectors(covariance: torch.Tensor) -> Eigenvectors | None:
    """None for a covariance that is zero or has overflowed."""
    covariance = covariance.double()
    trace = float(covariance.trace())
    if not MIN_TRACE < trace < math.inf:
        return None
    shares, vectors = torch.linalg.eigh(covariance / trace)
    return Eigenvectors(vectors.float().contiguous(), shares.clamp(min=MIN_FIRST_SHARE / len(shares)).float())


class Refresh:
    """Renews the eigenvectors of all tensors of an optimiser, with one copy to the host and one back.

    Small matrices are decomposed faster on the CPU, and MPS has no float64.

    Args:
        tensors: the preconditioners, each with the place of its tensor in the optimiser's vector.
        is_late: whether steps lie between `begin` and `end`. A thread then computes meanwhile.

    Attributes:
        copied: the covariances at the latest `begin`, float32. The next `end` depends on nothing else, so a state
            that includes them continues bitwise.
    """

    def __init__(self, tensors: Sequence[tuple[slice, Preconditioner]], device: torch.device, is_late: bool):
        self._axes = [(place, one, axis) for place, one in tensors for axis in one.covariances]
        self._covariances = [one.covariances[axis] for _, one, axis in self._axes]
        self._is_late = is_late
        self.copied = torch.zeros(sum(one.numel() for one in self._covariances), device=device)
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
        usable = []
        for (place, one, axis), found in zip(self._axes, result(), strict=True):
            if found is None:
                one.covariances[axis].zero_()
            else:
                usable.append((place, one, axis, found))
        if not usable:
            return

        flat = [found.basis.view(-1) for *_, found in usable]
        bases = to_device(torch.cat(flat), square.device).split([len(one) for one in flat])
        for (place, one, axis, found), basis in zip(usable, bases, strict=True):
            one.adopt(axis, found, basis, square[place])

    def note_loaded(self) -> None:
        """After `copied` was overwritten: discard what is being computed from its earlier values."""
        self._result = None
