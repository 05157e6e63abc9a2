"""The stem and the first stages of `degan.models.backbone`, frozen."""

import torch
import torch.nn.functional as F
from torch import nn

from degan.models import fast_ops
from degan.models.backbone import WIDTHS, Backbone
from degan.models.features.frozen import FrozenNetwork

# Of the stem, and of each stage.
CHANNELS = WIDTHS[0], *WIDTHS
STRIDES = 4, 4, 8, 16, 32


class FrozenResnet(FrozenNetwork):
    """A ResNet-18, up to so many maps."""

    def __init__(self, name: str, count: int):
        super().__init__(name)
        self.channels = CHANNELS[:count]
        self.strides = STRIDES[:count]

    def _build(self, tensors: dict[str, torch.Tensor]) -> nn.Module:
        with torch.device("meta"):
            backbone = Backbone()
        del backbone.stages[len(self.channels) - 1 :]
        backbone.to_empty(device="cpu").load_folded(tensors, f"model.features: {self.name}")
        return backbone

    def _maps(self, layers: nn.Module, images: torch.Tensor) -> list[torch.Tensor]:
        assert isinstance(layers, Backbone), "`_build` has made it"
        height, width = images.shape[2:]
        if height % 2 or width % 2:
            images = F.pad(images, (0, width % 2, 0, height % 2))
        stem = fast_ops.convolve_images(images, layers.conv1.weight, layers.conv1.bias, 3)
        maps = [F.max_pool2d(stem, 3, 2, 1).relu()]
        for stage in layers.stages:
            maps.append(stage(maps[-1]))
        return maps
