"""How a learner runs its forward and backward passes: in which precision, and with which memory format."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from degan.settings.schema.models import Optimiser
from degan.training.device import precision
from degan.training.device.channels_last import ChannelsLast
from degan.training.device.precision import LossScale

# In a checkpoint, the prefix of a loss scale's key.
SCALE_PREFIX = "loss_scale."


class Passes:
    """Runs the passes of some networks. Without mixed precision and channels-last weights, it just calls torch.

    Args:
        networks: as in `ChannelsLast`.

    Attributes:
        dtype: the autocast dtype; None without mixed precision.

    Raises:
        UsageError: the device does not support the precision.
    """

    def __init__(self, networks: Sequence[nn.Module], optimiser: Optimiser, device: torch.device):
        self.dtype = precision.dtype_of(optimiser, device)
        self.is_scaled = self.dtype == torch.float16
        self.channels_last = ChannelsLast(networks)
        self._device = device
        self._is_plain = not self.is_scaled and not self.channels_last
        self._scales: dict[str, LossScale] = {}
        self._initial_scale = precision.INITIAL_SCALE

    def forward[Result](self, function: Callable[..., Result]) -> Callable[..., Result]:
        """Wrap a function that runs forward passes in autocast and channels-last; its results are float32."""
        if self.dtype is None and not self.channels_last:
            return function

        def covered(*arguments: Any) -> Result:
            with self.channels_last.in_use(), precision.autocast(self._device, self.dtype):
                result = function(*arguments)
            return result if self.dtype is None else precision.as_float32(result)

        return covered

    def backward(
        self,
        name: str,
        loss: torch.Tensor,
        gradients: Sequence[torch.Tensor],
        run: Callable[[torch.Tensor], object] = torch.Tensor.backward,
    ) -> None:
        """Run the backward pass of a loss.

        Args:
            name: the name of the loss scale to use.
            gradients: the tensors into which the pass accumulates.
            run: runs the pass.
        """
        if self._is_plain:
            run(loss)
            return
        with self.channels_last.in_use():
            if not self.is_scaled:
                run(loss)
                return
            if name not in self._scales:
                self._scales[name] = LossScale.first(self._device, self._initial_scale)
            scale = self._scales[name]
            for gradient in gradients:
                gradient.mul_(scale.factor)
            run(loss * scale.factor)
        # In place, for a recorded step.
        for tensor, updated in zip(scale, scale.unscale(gradients), strict=True):
            tensor.copy_(updated)

    @property
    def tensors(self) -> list[torch.Tensor]:
        """Those that a backward pass changes, other than the gradients."""
        return [tensor for scale in self._scales.values() for tensor in scale]

    @contextlib.contextmanager
    def trial_mode(self) -> Iterator[None]:
        """A context for trial passes: the loss scale is 1, and the real scales stay unchanged."""
        before = self._scales, self._initial_scale
        self._scales = {}
        self._initial_scale = 1.0
        try:
            yield
        finally:
            self._scales, self._initial_scale = before

    def state(self) -> dict[str, torch.Tensor]:
        """The loss scales by name, on the device; copies."""
        return {SCALE_PREFIX + name: torch.stack(scale) for name, scale in self._scales.items()}

    def load(self, state: Mapping[str, torch.Tensor]) -> None:
        """The inverse of `state`, ignoring other keys; a missing scale is reinitialised."""
        saved = {name.removeprefix(SCALE_PREFIX): one for name, one in state.items() if name.startswith(SCALE_PREFIX)}
        self._scales = {name: LossScale(*one.to(self._device).clone()) for name, one in saved.items() if self.is_scaled}
