"""Checks that an algorithm has not made a running variance of BatchNorm negative.

`self.model` ends with the running statistics. A mean of variances is a variance, but momentum or any other
extrapolation can cross zero. Training does not read them, so the losses look fine while every evaluation is NaN. Later
steps may make the variance positive again, so it is logged at once, and is an error only in the result of the last
step.
"""

import functools
from collections.abc import Callable, Mapping

import torch
from torch import nn

from degan.errors import UsageError
from degan.settings.schema.modes.base import ModeSettings
from degan.training.learner.protocol import Learner
from degan.training.optim.names import AVERAGE

VARIANCE_BUFFER = "running_var"
FIX = (
    "self.model ends with the running statistics, which may only be averaged: apply momentum and other steps to "
    "self.model[self.trained] alone"
)
PEER_CAUSE = "a peer has sent it, or mode.codec is too coarse for it"


class Variances:
    """The running variances of one worker's networks.

    Attributes:
        is_last_step: whether the networks are those of the run's last step.
    """

    def __init__(self, mode: ModeSettings, learner: Learner, log: Callable[[str], None]):
        self._mode, self._learner, self._log = mode, learner, log
        self._is_due = self._has_logged = self.is_last_step = False

    def note_load(self) -> None:
        self._is_due = True

    @functools.cached_property
    def _layers(self) -> dict[str, nn.Module]:
        return _layers_with_variance(self._learner.trained_modules)

    def warn(self) -> None:
        """Log the first negative variance among the values that were loaded since the last call."""
        is_due = self._is_due
        self._is_due = False
        if is_due and not self._has_logged and (problem := _find_negative_variance(self._layers)):
            self._has_logged = True
            self._log(f"{problem}; {FIX if self._mode.is_own else PEER_CAUSE}")

    def check(self) -> None:
        """As `warn`; in the last step also check the network that the run evaluates.

        A built-in algorithm only averages variances. In that case the cause is a peer or a codec, and a peer must not
        be able to stop this worker.

        Raises:
            UsageError: a custom algorithm has left a variance with which that network gives NaN.
        """
        self.warn()
        if self.is_last_step and self._has_logged and self._mode.is_own:
            networks = self._learner.modules
            evaluated = AVERAGE if AVERAGE in networks else next(iter(networks))
            if problem := _find_negative_variance(_layers_with_variance({evaluated: networks[evaluated]})):
                raise UsageError(f"{self._mode.algorithm}: {problem}; {FIX}")


def _layers_with_variance(networks: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    return {
        name: layer
        for network, module in networks.items()
        for name, layer in module.named_modules(prefix=network)
        if isinstance(getattr(layer, VARIANCE_BUFFER, None), torch.Tensor)
    }


def _find_negative_variance(layers: Mapping[str, nn.Module]) -> str:
    """The first variance with which its layer gives NaN, as a message; "" if there is none."""
    variances = [getattr(layer, VARIANCE_BUFFER).detach() for layer in layers.values()]
    if not variances or not torch.cat([one if one.dim() == 1 else one.reshape(-1) for one in variances]).min() < 0:
        return ""
    for (name, layer), variance in zip(layers.items(), variances, strict=True):
        if (lowest := float(variance.min())) < -getattr(layer, "eps", 0.0):
            return f"{name}.{VARIANCE_BUFFER} is {lowest:.2g}, and with a negative variance BatchNorm gives NaN"
    return ""
