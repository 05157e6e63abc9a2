"""The interface of a frozen pretrained network: images to maps, with their channels and strides, and a digest.

Invariant: it is not a module, so its weights are in no exchanged vector, message or checkpoint. They are read at the
first use, so a stored generator loads without them. Building one draws no random numbers.
"""

import functools
from abc import ABC, abstractmethod

import torch
from torch import nn

from degan.models import pretrained
from degan.utils.device_backend import in_image_format


class FrozenNetwork(ABC):
    """A network with the weights of this name on the hub.

    Attributes:
        channels, strides: of each of its maps, the finest first.
    """

    channels: tuple[int, ...]
    strides: tuple[int, ...]

    def __init__(self, name: str):
        self.name = name
        self._device: torch.device | None = None

    @abstractmethod
    def _build(self, tensors: dict[str, torch.Tensor]) -> nn.Module:
        """The layers with these weights. Raises WeightsError: they are those of another architecture."""

    @abstractmethod
    def _maps(self, layers: nn.Module, images: torch.Tensor) -> list[torch.Tensor]:
        """The maps of images that `pretrained.normalise` has prepared."""

    @functools.cached_property
    def _loaded(self) -> tuple[nn.Module, str]:
        # A later pass may need the weights for its gradient.
        with torch.inference_mode(False):
            tensors, digest = pretrained.load(self.name)
            return self._build(tensors).eval().requires_grad_(False), digest

    def load(self) -> str:
        """Read the weights, unless that has been done; returns their SHA-256. Raises WeightsError."""
        return self._loaded[1]

    def __call__(self, images: torch.Tensor) -> list[torch.Tensor]:
        """The maps of images (batch, 1 or 3, height, width) in [-1, 1], on their device."""
        layers, _ = self._loaded
        if self._device != images.device:
            with torch.inference_mode(False):
                for weight in layers.to(images.device).parameters():
                    weight.data = in_image_format(weight.data) if weight.dim() == 4 else weight.data
            self._device = images.device
        return self._maps(layers, pretrained.normalise(images))
