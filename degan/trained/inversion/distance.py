"""The loss of a projection: the squared error of the pixels, plus that of a pretrained ResNet-18's first features.

Pixels alone favour blurred reconstructions. The features are normalised at each position, as in LPIPS (Zhang et al.,
CVPR 2018), but have no learned weights. DINOv2 must never be used here, because it judges the results.
"""

import torch
import torch.nn.functional as F

from degan.models.features.resnet import FrozenResnet

STAGES = 2
FEATURE_WEIGHT = 0.1
# Larger images are shrunk for the ResNet, as in StyleGAN2's projector.
MAX_FEATURE_SIDE = 256


class Distance:
    """Compares images (batch, channels, height, width) in [-1, 1], each with its own target.

    Args:
        weights: the name of the ResNet-18 on the hub; None to compare only the pixels.

    Raises:
        WeightsError: the weights are neither cached nor downloadable.
    """

    def __init__(self, weights: str | None = None) -> None:
        self._network = None if weights is None else FrozenResnet(weights, 1 + STAGES)
        if self._network is not None:
            self._network.load()

    def features(self, images: torch.Tensor) -> list[torch.Tensor]:
        """The tensors that `between` compares; the first is the images."""
        if self._network is None:
            return [images]

        _, *stages = self._network(F.avg_pool2d(images, max(1, max(images.shape[2:]) // MAX_FEATURE_SIDE)))
        return [images, *(maps * (maps.square().mean(dim=1, keepdim=True) + 1e-6).rsqrt() for maps in stages)]

    def between(self, images: torch.Tensor, targets: list[torch.Tensor]) -> torch.Tensor:
        """The loss of each image, (batch,), given the `features` of the targets."""
        pairs = zip(self.features(images), targets, strict=True)
        pixels, *stages = ((one - target).square().mean(dim=(1, 2, 3)) for one, target in pairs)
        return pixels + FEATURE_WEIGHT * sum(stages)
