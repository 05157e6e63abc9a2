"""The processes of one script, as under torchrun: rank 0 is the worker, and the others get everything from it.

They communicate in a separate Gloo group, on the CPU and without the script's timeout, because a round may take
hours.
"""

import datetime
import hashlib
import os
from typing import Any

import safetensors.torch
import torch
import torch.distributed as dist

from degan.errors import UsageError
from degan.features.script import environment
from degan.features.script.kept_state import Kept
from degan.features.script.tensors import Tensors
from degan.settings.schema.modes.leader import MAX_PASS_S
from degan.storage.artifacts.tensor_file import tensor_bytes
from degan.training.device.transfers import assign
from degan.training.tasks import state_tree


def rank() -> int:
    """This process's rank; 0 for the only one."""
    return int(dist.get_rank()) if dist.is_available() and dist.is_initialized() else 0


class Ranks:
    """All ranks call each method, in the same order.

    Raises:
        UsageError: several ranks run, and the script has made no process group.
    """

    def __init__(self) -> None:
        has_group = dist.is_available() and dist.is_initialized()
        if not has_group and environment.is_under_torchrun() and os.environ.get("WORLD_SIZE", "1") != "1":
            raise UsageError("several ranks run this script; call torch.distributed.init_process_group before the loop")
        self.rank = rank()
        self.count = dist.get_world_size() if has_group else 1
        timeout = datetime.timedelta(seconds=MAX_PASS_S)
        self._group: Any = dist.new_group(backend="gloo", timeout=timeout) if self.count > 1 else None

    def tell(self, tree: Any = None, source: int = 0) -> Any:
        """Broadcast a value that `degan.training.tasks.state_tree` can serialise."""
        if self.count == 1:
            return tree
        is_source = self.rank == source
        data = safetensors.torch.save(state_tree.flatten(tree)) if is_source else b""
        size = torch.tensor(len(data), device="cpu")
        dist.broadcast(size, source, self._group)

        buffer = torch.frombuffer(bytearray(data) if is_source else bytearray(int(size)), dtype=torch.uint8)
        dist.broadcast(buffer, source, self._group)
        return tree if is_source else state_tree.unflatten(safetensors.torch.load(buffer.numpy().tobytes()))

    @torch.no_grad()
    def share(self, tensors: Tensors, names: list[str]) -> None:
        """Broadcast these tensors from rank 0, in place."""
        for name in names if self.count > 1 else ():
            values = tensors[name].detach().cpu().clone(memory_format=torch.contiguous_format)
            # As bytes, because Gloo does not support every dtype.
            dist.broadcast(values.reshape(-1).view(torch.uint8), 0, self._group)
            if self.rank:
                assign(tensors[name], values)

    def sum(self, *values: float) -> list[float]:
        """The sum of each value over the ranks; so it returns when every rank has called it."""
        if self.count == 1:
            return list(values)
        sums = torch.tensor(values, dtype=torch.float64, device="cpu")
        dist.all_reduce(sums, group=self._group)
        return sums.tolist()

    def gather(self, kept: Kept) -> list[Kept]:
        """Gather each rank's state. A state that equals rank 0's, as most optimiser states do, is left empty."""
        if self.count == 1:
            return [kept]
        digests = [_digest(one) for one in kept]
        first = self.tell(digests)
        own = [{} if mine == theirs else one for one, mine, theirs in zip(kept, digests, first, strict=True)]
        return [kept, *(self.tell(own, source) for source in range(1, self.count))]

    def select_own(self, gathered: list[Kept]) -> Kept:
        """This rank's state from the result of `gather`, which may come from a run with fewer ranks."""
        own = gathered[self.rank] if self.rank < len(gathered) else gathered[0]
        return [mine or first for mine, first in zip(own, gathered[0], strict=True)]


def _digest(tensors: Tensors) -> str:
    digest = hashlib.sha256(repr([(name, one.dtype, one.shape) for name, one in tensors.items()]).encode())
    for tensor in tensors.values():
        for block in tensor_bytes(tensor):
            digest.update(block)
    return digest.hexdigest()
