"""Tells a copy of this site's earlier weights from a copy of an earlier joint model.

A few values of two tensors of each network, its *sentinels*, are kept after each step and after each round. They stay
on their device, so that a step does not wait for it.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch

from degan.features.script.tensors import Tensors, is_copy

WINDOW_VALUES, ROWS_PER_BLOCK = 16, 1024
# The mean of a single worker differs from its own weights by rounding.
ROUNDING = 1e-6


def memory_axes(tensor: torch.Tensor) -> tuple[int, ...]:
    """The order of the axes in which `torch.save` writes the values."""
    if tensor.is_contiguous():
        return tuple(range(tensor.ndim))
    return tuple(sorted(range(tensor.ndim), key=lambda axis: -tensor.stride()[axis]))


def window_start(count: int, length: int = WINDOW_VALUES) -> int:
    """Where so many values are sampled. The first rows of an embedding are often constant, so it is the middle."""
    return max(0, min(count // 2, count - length))


def window_of(tensor: torch.Tensor) -> torch.Tensor:
    """A copy of a few values that are adjacent in memory."""
    values = tensor.detach()
    if not values.is_contiguous():
        values = values.permute(memory_axes(values))
    start = window_start(values.numel())
    return values.reshape(-1)[start : start + WINDOW_VALUES].clone()


class Origin(NamedTuple):
    """Whether some values are a sentinel's in a joint model, at this site during a pass, and at present."""

    is_joint: bool
    is_own: bool
    is_live: bool


class _Rows:
    """The windows of one tensor over time."""

    def __init__(self) -> None:
        self._blocks: list[torch.Tensor] = []
        self._recent: list[torch.Tensor] = []

    def add(self, tensor: torch.Tensor) -> None:
        if self._recent and (len(self._recent) == ROWS_PER_BLOCK or self._recent[0].device != tensor.device):
            self._blocks.append(torch.stack(self._recent))
            self._recent = []
        self._recent.append(window_of(tensor))

    def on_host(self) -> torch.Tensor:
        """All of them, as (time, values)."""
        blocks = [*self._blocks, *([torch.stack(self._recent)] if self._recent else [])]
        self._blocks, self._recent = ([torch.cat([one.cpu() for one in blocks])] if blocks else []), []
        return self._blocks[0] if blocks else torch.empty(0, 1, device="cpu")


class WeightHistory:
    """The sentinels among the tensors with these names, which the function returns. By default it records nothing.

    Attributes:
        names: of the sentinels.
        is_complete: whether it has every joint model of the run that the script may hold; not so after a resume.
    """

    def __init__(self, tensors: Callable[[], Tensors] = dict, candidates: Collection[str] = ()):
        self._read = tensors
        usable = {name: one for name, one in tensors().items() if name in candidates and _has_values(one)}
        self.names = _sentinels(usable)
        self._tensors = {name: usable[name] for name in self.names}
        self.is_complete = True
        self._own = {name: _Rows() for name in self.names}
        self._joint = {name: _Rows() for name in self.names}

    def refresh(self) -> None:
        """Look the sentinels up again, because a script may replace the tensors of an EMA."""
        for name, tensor in self._read().items() if self.names else ():
            if name in self._own and tensor.shape == self._tensors[name].shape and _has_values(tensor):
                self._tensors[name] = tensor

    def note_own(self) -> None:
        for name, rows in self._own.items():
            rows.add(self._tensors[name])

    def note_joint(self) -> None:
        for name, rows in self._joint.items():
            rows.add(self._tensors[name])

    def live(self, name: str) -> torch.Tensor:
        return window_of(self._tensors[name]).cpu()

    def is_joint(self) -> bool:
        """Whether the sentinels have the values of a joint model now."""
        return all(self.origin(name, self.live(name)).is_joint for name in self.names)

    def count(self, name: str) -> int:
        """The number of values of a sentinel."""
        return self._tensors[name].numel()

    def windows(self, name: str) -> torch.Tensor:
        """All that a sentinel has had, as (time, values)."""
        rows = (self._own[name].on_host(), self._joint[name].on_host(), self.live(name)[None])
        return torch.cat([one for one in rows if len(one)])

    def origin(self, name: str, window: torch.Tensor) -> Origin:
        """Of values from a file, in the file's type."""
        own, joint = (rows[name].on_host().to(window.dtype) for rows in (self._own, self._joint))
        return Origin(
            is_joint=bool(torch.isclose(joint, window, rtol=ROUNDING, atol=ROUNDING / 100).all(1).any()),
            is_own=bool((own == window).all(1).any()),
            is_live=torch.equal(self.live(name).to(window.dtype), window),
        )


def _has_values(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() and tensor.numel() > 0 and not tensor.is_meta


def _sentinels(tensors: Tensors) -> Sequence[str]:
    """Of each network the largest tensor, which any copy has, and a small one, whose gradient is seldom sparse."""
    names = [name for name in tensors if not is_copy(name)]
    chosen = []
    for network in dict.fromkeys(name.partition(".")[0] for name in names):
        ordered = sorted((name for name in names if name.startswith(f"{network}.")), key=lambda n: tensors[n].numel())
        chosen += [ordered[-1], *[name for name in ordered[:-1] if tensors[name].numel() >= WINDOW_VALUES][:1]]
    return chosen
