"""Gives the random tensors that user code creates on an accelerator the values that they would have on the CPU.

All workers must start with the same weights. Seeding each device would not do: from the same seed a GPU draws
different numbers from a CPU, and from a GPU of another type.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from degan.utils import device_backend

# The other functions of `torch.nn.init` call these.
RANDOM_FUNCTIONS = frozenset(
    {"rand", "randn", "randint", "randperm", "rand_like", "randn_like", "randint_like"}
    | {"normal", "bernoulli", "multinomial", "poisson"}
    | {"uniform_", "normal_", "kaiming_uniform_", "bernoulli_", "random_", "exponential_", "log_normal_", "cauchy_"}
)


class _DrawnOnCpu(TorchFunctionMode):
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        # The call may use the default device, so only the result shows the device.
        result = func(*args, **(kwargs := kwargs or {}))
        if getattr(func, "__name__", "") not in RANDOM_FUNCTIONS or kwargs.get("generator") is not None:
            return result
        if not isinstance(result, torch.Tensor) or result.is_cpu or result.is_meta:
            return result

        args, options = tree_map_only(torch.Tensor, lambda one: one.detach().cpu(), (args, dict(kwargs)))
        if "device" in options or not any(isinstance(one, torch.Tensor) for one in tree_leaves((args, options))):
            options["device"] = "cpu"
        result.data.copy_(func(*args, **options))
        return result


def drawn_on_cpu() -> contextlib.AbstractContextManager[Any]:
    """A context in which this thread draws the random tensors of all devices from the CPU's generator."""
    return _DrawnOnCpu() if device_backend.may_have_devices() else contextlib.nullcontext()
