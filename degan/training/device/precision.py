"""Mixed precision: passes in bfloat16 or float16, with weights, gradients and outputs in float32.

bfloat16 has the range of float32. In float16 small gradients underflow, so the loss is scaled. A gradient is unscaled
before anything else sees it, so each worker has its own scales, and workers may use different dtypes.
"""

import contextlib
import itertools
import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.utils._pytree import tree_map_only

from degan.errors import UsageError
from degan.settings.schema.models import Optimiser
from degan.training.device import float32_operators

# The flag belongs to the process. A second thread would restore the first one's value, and `torch.export` refuses that.
_TF32_LOCK = threading.RLock()

HALF_DTYPES = torch.bfloat16, torch.float16
# The defaults of `torch.amp.GradScaler`.
INITIAL_SCALE = 2.0**16
GROWTH_INTERVAL = 2000
# Without the lower limit, batches with NaN in their data would shrink the scale until every gradient is zero.
SCALE_LIMITS = 1.0, 2.0**32


def has_bfloat16(device: torch.device) -> bool:
    """Whether a device computes in bfloat16, without emulation; NVIDIA GPUs do from compute capability 8.0."""
    if device.type == "mps":
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    if device.type != "cuda" or torch.version.hip is not None:
        return True
    return torch.cuda.get_device_capability(device) >= (8, 0)


def dtype_of(optimiser: Optimiser, device: torch.device) -> torch.dtype | None:
    """The dtype for `optimiser.mixed_precision` on a device; None if it is off.

    Raises:
        UsageError: the device does not support it.
    """
    if not (requested := optimiser.mixed_precision):
        return None
    if not torch.amp.is_autocast_available(device.type):
        raise UsageError(f"optimiser.mixed_precision: torch has no autocast for {device}; leave it out")
    if requested != "float16" and has_bfloat16(device):
        return torch.bfloat16
    if requested == "bfloat16":
        raise UsageError(f"optimiser.mixed_precision: the GPU {device} has no bfloat16; set it to true or float16")
    return torch.float16


def autocast(device: torch.device, dtype: torch.dtype | None) -> contextlib.AbstractContextManager[Any]:
    """torch's autocast without its cache of weights, which goes stale if a loss changes them between two passes."""
    if dtype is None:
        return contextlib.nullcontext()
    float32_operators.register(device.type)
    return torch.autocast(device.type, dtype, cache_enabled=False)


def grad_scaler(device: torch.device, dtype: torch.dtype | None) -> GradScaler:
    """The loss scaler for an optimiser of `torch.optim`; disabled unless `dtype` is float16."""
    return GradScaler(device.type, INITIAL_SCALE, enabled=dtype == torch.float16)


def as_float32(outputs: Any) -> Any:
    """Outputs of any structure, with 16-bit tensors cast to float32."""
    return tree_map_only(torch.Tensor, lambda one: one.float() if one.dtype in HALF_DTYPES else one, outputs)


@contextlib.contextmanager
def _with_float32_outputs(network: nn.Module) -> Iterator[None]:
    handle = add_float32_hook(network)
    try:
        yield
    finally:
        if handle is not None:
            handle.remove()


def add_float32_hook(network: nn.Module) -> torch.utils.hooks.RemovableHandle | None:
    """Make a network return float32, so that a loss sums in that type. TorchScript takes no hook."""
    return None if isinstance(network, torch.jit.ScriptModule) else network.register_forward_hook(_float32_outputs)


def _float32_outputs(network: nn.Module, inputs: Any, outputs: Any) -> Any:
    return as_float32(outputs)


@contextlib.contextmanager
def for_evaluation(optimiser: Optimiser, network: nn.Module) -> Iterator[None]:
    """Evaluation is in float32, unless the network has 16-bit tensors, such as a frozen base, and may need autocast."""
    tensors = itertools.chain(network.parameters(), network.buffers())
    half = next((one for one in tensors if one.dtype in HALF_DTYPES), None) if optimiser.mixed_precision else None
    if half is None:
        yield
        return
    with autocast(half.device, dtype_of(optimiser, half.device)), _with_float32_outputs(network):
        yield


class LossScale(NamedTuple):
    """The dynamic scale of `torch.amp.GradScaler`, updated on the device without synchronising.

    A gradient that has overflowed stays non-finite, so `degan.training.learner.guard` skips its step.

    Attributes:
        factor: float32 (), a power of two.
        streak: float32 (), the number of finite gradients since the factor last changed.
    """

    factor: torch.Tensor
    streak: torch.Tensor

    @classmethod
    def first(cls, device: torch.device, factor: float = INITIAL_SCALE) -> LossScale:
        return cls(torch.full((), factor, device=device), torch.zeros((), device=device))

    def unscale(self, gradients: Sequence[torch.Tensor]) -> LossScale:
        """Divide the gradients in place; returns the scale for the next pass."""
        is_finite = torch.stack([one.div_(self.factor).sum() for one in gradients]).isfinite().all()
        streak = (self.streak + 1) * is_finite
        factor = torch.where(streak < GROWTH_INTERVAL, self.factor, self.factor * 2)
        return LossScale(torch.where(is_finite, factor, factor / 2).clamp(*SCALE_LIMITS), streak % GROWTH_INTERVAL)


@contextlib.contextmanager
def without_tf32(device: torch.device) -> Iterator[None]:
    """By default, cuDNN rounds the inputs of a convolution to 10 bits, and the CPU does not."""
    if device.type == "cpu":
        yield
        return
    convolutions = torch.backends.cudnn.conv  # type: ignore[attr-defined]
    with _TF32_LOCK:
        before = convolutions.fp32_precision
        convolutions.fp32_precision = "ieee"
        try:
            yield
        finally:
            convolutions.fp32_precision = before
