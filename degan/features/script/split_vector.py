"""A vector whose pieces are separate tensors, so that a script's parameters need no flat copy.

Plain float32 tensors change in place, on any device. Of any other, only the blocks that change are *staged*: copied to
float32, until `flush` rounds them and writes them back. So a pass moves only its part to and from a device, waits for
it once, and computes bitwise what it would on a whole copy.
"""

import bisect
import functools
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch

from degan.training.device.transfers import assign, fetch_scalars, has_streams, uses_default_stream
from degan.training.learner.codecs import as_tensor
from peers.rules.remote import Remote
from peers.types import Slice

BLOCK_VALUES = 2**20
# A device gets temporary memory for about so many values; more are staged on the host.
MAX_DEVICE_VALUES = 2**25
SAMPLED_VALUES = 4096
HOST = torch.device("cpu")
# These convert to float32 and back without a change.
DTYPES = (torch.float32, torch.bfloat16, torch.float16)


class _Block:
    """Consecutive values of a tensor, as a view. `staged` is flat; it is that view if the block changes in place."""

    def __init__(self, view: torch.Tensor, is_in_place: bool, is_plain: bool):
        self.view, self.is_plain = view, is_plain
        self._unstaged = view if is_in_place else None
        self.staged = self._unstaged
        self.norm: float | None = None

    def values(self) -> torch.Tensor:
        return self.view.reshape(-1) if self.staged is None else self.staged

    def stage(self, device: torch.device, is_replaced: bool = False) -> torch.Tensor:
        self.staged = torch.empty(self.view.numel(), dtype=torch.float32, device=device)
        if not is_replaced:
            assign(self.staged.view(self.view.shape), self.view)
        return self.staged

    @property
    def is_dirty(self) -> bool:
        return self.staged is not None and self.staged is not self.view

    def flush(self) -> None:
        if self.is_dirty:
            assign(self.view, self.values().view(self.view.shape))
            self.staged = self._unstaged


class SplitVector:
    """See `peers.rules.remote.Remote`. Make it on the thread that trains.

    Args:
        tensors: of `DTYPES`, on any device, and in any memory format.

    Attributes:
        is_plain: whether no tensor is of a subclass, and the script computes on no stream of its own.
        has_seen_nan: whether a sample of a gathered part was not finite.
    """

    def __init__(self, tensors: Sequence[torch.Tensor]):
        self._tensors = [one.detach() for one in tensors]
        # Other kernels would have to be ordered with the script's own stream.
        devices = {device for device in {one.device for one in self._tensors} if uses_default_stream(device)}
        plain = [type(one) is torch.Tensor and one.device in devices for one in self._tensors]
        storages = [
            one.untyped_storage().data_ptr() if is_plain and one.dtype == torch.float32 else None
            for one, is_plain in zip(self._tensors, plain, strict=True)
        ]
        # Parameters with a common storage may overlap, and would be changed twice.
        users = Counter(filter(None, storages))
        self._blocks_of = [
            [_Block(view, users[storage or 0] == 1, is_plain) for view in _blocks(one)]
            if one.is_contiguous()
            else [_Block(one, False, is_plain)]
            for one, storage, is_plain in zip(self._tensors, storages, plain, strict=True)
        ]
        self.is_plain = all(plain)
        self.has_seen_nan = False
        self._device_values = 0
        self._blocks = [block for blocks in self._blocks_of for block in blocks]
        self._starts = [0, *itertools.accumulate(block.view.numel() for block in self._blocks)]
        self.size = self._starts[-1]

    def tensors(self) -> Iterator[torch.Tensor]:
        """The tensors as `flush` would leave them; copies only of those that it would change."""
        for tensor, blocks in zip(self._tensors, self._blocks_of, strict=True):
            if any(block.is_dirty for block in blocks):
                yield torch.cat([block.values().cpu().to(tensor.dtype) for block in blocks]).view(tensor.shape)
            else:
                yield tensor

    def norms(self) -> list[float]:
        """Of each tensor; finite if and only if its values are. A block is read again only after it has changed."""
        unknown = [block for block in self._blocks if block.norm is None]
        for block, norm in zip(unknown, fetch_scalars([_norm(one.values()) for one in unknown]), strict=True):
            block.norm = float(block.values().cpu().double().norm()) if math.isinf(norm) else norm
        return [math.hypot(*(block.norm or 0.0 for block in blocks)) for blocks in self._blocks_of]

    def stage(self) -> None:
        """Let the next `flush` write all blocks, but for those that change in place on the CPU."""
        for block in self._blocks:
            if not block.is_dirty and (block.staged is None or not block.view.is_cpu):
                block.stage(HOST)

    def flush(self) -> None:
        for block in self._blocks:
            block.flush()
        self._device_values = 0

    def _writable(self, block: _Block, is_replaced: bool = False) -> torch.Tensor:
        block.norm = None
        if block.staged is not None:
            return block.staged
        # MPS may convert a view wrongly, and shares its memory with the host anyway.
        has_room = has_streams(block.view.device) and self._device_values < MAX_DEVICE_VALUES
        if is_replaced or not block.is_plain or not has_room:
            return block.stage(HOST, is_replaced)
        self._device_values += block.view.numel()
        return block.stage(block.view.device)

    def _overlaps(self, part: Slice) -> Iterator[tuple[_Block, slice, slice]]:
        """Yield each block within a part, with the overlap's place in that block and in the part."""
        for index in range(bisect.bisect_right(self._starts, part.start) - 1, len(self._blocks)):
            offset = self._starts[index]
            if offset >= part.stop:
                return
            start, stop = max(part.start, offset), min(part.stop, self._starts[index + 1])
            yield (
                self._blocks[index],
                slice(start - offset, stop - offset),
                slice(start - part.start, stop - part.start),
            )

    def gather(self, part: Slice, out: np.ndarray | None = None) -> np.ndarray:
        """Copy a part into `out`, float32 (part.size,), or into a new array."""
        out = np.empty(part.size, np.float32) if out is None else out
        pieces: list[torch.Tensor] = []
        start = 0
        for block, inner, place in self._overlaps(part):
            piece = block.values()[inner]
            if pieces and not _can_join(pieces[-1], piece, place.start - start):
                _copy_joined(pieces, out[start : place.start])
                pieces, start = [], place.start
            pieces.append(piece)
        if pieces:
            _copy_joined(pieces, out[start:])
        if not np.isfinite(out[:: out.size // SAMPLED_VALUES + 1]).all():
            self.has_seen_nan = True
        return out

    def read(self, part: Slice) -> Callable[[], np.ndarray]:
        # The function hands the copy over, so it does not keep it alive.
        return [self.gather(part)].pop

    def write(self, part: Slice, values: np.ndarray) -> None:
        for block, inner, place in self._overlaps(part):
            target = self._writable(block, is_replaced=inner == slice(0, block.view.numel()))[inner]
            assign(target, _tensor(values[place]), is_async=has_streams(target.device))

    def add(self, part: Slice, values: np.ndarray) -> None:
        for block, inner, place in self._overlaps(part):
            target, change = self._writable(block)[inner], _tensor(values[place])
            if not target.is_cpu:
                change, on_host = torch.empty_like(target), change
                assign(change, on_host, is_async=has_streams(target.device))
            target.add_(change)

    def clear(self, part: Slice) -> None:
        for block, inner, _ in self._overlaps(part):
            self._writable(block)[inner].zero_()

    def divide(self, divisor: int) -> None:
        # CUDA would multiply by the reciprocal of a Python scalar, which rounds differently from a peer's CPU.
        divisor_on = functools.cache(lambda device: torch.full((), divisor, dtype=torch.float32, device=device))
        for block in self._blocks:
            values = self._writable(block)
            values.div_(divisor_on(values.device))

    def accumulate(self, other: Remote) -> None:
        for start, stop in itertools.pairwise(self._starts):
            self.add(Slice(start, stop), other.read(Slice(start, stop))())

    def beside(self, values: np.ndarray) -> SplitVector:
        return SplitVector([torch.from_numpy(values.copy())])


def _tensor(values: np.ndarray) -> torch.Tensor:
    # torch has no negative strides.
    return as_tensor(np.ascontiguousarray(values))


def _blocks(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    flat = tensor.view(-1)
    return flat.split(BLOCK_VALUES) if flat.numel() > BLOCK_VALUES else [flat]


def _norm(values: torch.Tensor) -> torch.Tensor | float:
    values = values.float()
    return math.sqrt(torch.dot(values, values)) if values.is_cpu else values.norm()


def _can_join(last: torch.Tensor, piece: torch.Tensor, joined_values: int) -> bool:
    """Pieces on a device are joined there, because the host waits for each copy."""
    if piece.is_cpu or joined_values >= MAX_DEVICE_VALUES:
        return False
    return (piece.device, piece.dtype) == (last.device, last.dtype) and type(piece) is type(last) is torch.Tensor


def _copy_joined(pieces: list[torch.Tensor], out: np.ndarray) -> None:
    assign(torch.from_numpy(out), pieces[0] if len(pieces) == 1 else torch.cat(pieces))
