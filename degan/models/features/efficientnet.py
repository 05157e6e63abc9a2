"""The late maps of timm's EfficientNet-Lite0, frozen.

Source: Tan and Le, "EfficientNet", ICML 2019; the Lite variant has no squeeze-and-excitation, and ReLU6.
"""

from typing import Any

import torch
from torch import nn

from degan.models.features.frozen import FrozenNetwork
from degan.settings.schema.models import EFFICIENTNET
from degan.utils.device_backend import in_image_format

ARCHITECTURE = "efficientnet_lite0"


class FrozenEfficientnet(FrozenNetwork):
    channels = 112, 320
    strides = 16, 32

    def __init__(self) -> None:
        super().__init__(EFFICIENTNET)

    def _build(self, tensors: dict[str, torch.Tensor]) -> nn.Module:
        import timm  # It takes seconds to load.

        with torch.device("meta"):
            network: nn.Module = timm.create_model(ARCHITECTURE, features_only=True, out_indices=(3, 4))
        network.load_state_dict({name: tensors[name] for name in network.state_dict()}, assign=True)
        for block in list(network.eval().modules()):
            _fold_batch_norms(block)
        return network

    def _maps(self, layers: nn.Module, images: torch.Tensor) -> list[torch.Tensor]:
        return list(layers(in_image_format(images)))


def _fold_batch_norms(block: nn.Module) -> None:
    """In timm's blocks a BatchNorm follows its convolution, and holds the activation."""
    children: list[tuple[str, Any]] = list(block.named_children())
    for (name, layer), (norm_name, norm) in zip(children, children[1:], strict=False):
        if isinstance(layer, nn.Conv2d) and isinstance(norm, nn.BatchNorm2d):
            setattr(block, name, nn.utils.fuse_conv_bn_eval(layer, norm))
            setattr(block, norm_name, norm.act)
