"""Lets a trial with made-up inputs fail on an accelerator as it would on the CPU.

An index out of range raises an ordinary error on the CPU. On CUDA it trips a device-side assert, which surfaces at some
later call and leaves the GPU unusable until the process ends. So each function that takes indices runs on the CPU
first. That waits for the device and copies the arguments, so it is for trials only. Compiled code and TorchScript are
not checked.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

# The prefixes of the functions whose kernels check their indices.
INDEXING = (
    *("__getitem__", "__setitem__", "index_", "gather", "scatter", "take"),
    *("embedding", "one_hot", "cross_entropy", "nll_loss"),
)


class _CheckedIndices(TorchFunctionMode):
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        if not torch.compiler.is_compiling() and getattr(func, "__name__", "").startswith(INDEXING):
            tensors = [one for one in tree_leaves((args, kwargs)) if isinstance(one, torch.Tensor)]
            if any(one.dtype in (torch.int32, torch.int64) for one in tensors):
                copied_args, copied_kwargs = tree_map_only(torch.Tensor, _copy_on_cpu, (args, kwargs))
                func(*copied_args, **copied_kwargs)
        return func(*args, **kwargs)


def _copy_on_cpu(tensor: torch.Tensor) -> torch.Tensor:
    copied = tensor.detach().to("cpu", copy=True)
    # The device's autocast does not reconcile the types of these copies.
    return copied.float() if copied.is_floating_point() else copied


def checked_indices(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """A context in which an index out of range raises in this thread before it reaches the device."""
    return contextlib.nullcontext() if device.type == "cpu" else _CheckedIndices()
