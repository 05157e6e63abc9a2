"""The frozen half of a projected discriminator: a pretrained ResNet's first features, mixed at random.

The stem and each stage give the maps of one scale. Fixed random 1 x 1 convolutions mix their channels, and each
scale gets the coarser ones added, so that a head cannot focus on a few features and ignore the others.

Invariant: like its frozen network, this is not a module, so the mixing is in no vector, message or checkpoint.

Source: Sauer et al., "Projected GANs Converge Faster", NeurIPS 2021. Departures, for speed on CPUs: a ResNet-18 and not
an EfficientNet, by default three scales and not four, images at their own size, no 3 x 3 convolutions in the mixing.
"""

import torch
import torch.nn.functional as F
import xxhash

from degan.models.features.resnet import FrozenResnet
from degan.utils.device_backend import in_image_format

# The channels of each scale after the mixing.
MAPS = 64
# The size limit of the cache of real images' features.
MAX_CACHE_BYTES = 2**30


class Projection:
    """Images to features.

    Args:
        name: the name of the weights on the hub.
        image_size: the side of the images, in pixels.
        scales: the number of scales.
        random: draws the mixing; by default torch's global generator, as for the initial weights of a network.

    Attributes:
        sides: the side of the feature maps at each scale, the finest first.
    """

    def __init__(self, name: str, image_size: int, scales: int = 3, random: torch.Generator | None = None):
        self.network = FrozenResnet(name, scales)
        self.sides = tuple(image_size // stride for stride in self.network.strides)
        self._mixing = [torch.randn(MAPS, maps, 1, 1, generator=random) / maps**0.5 for maps in self.network.channels]
        self._kept: dict[bytes, torch.Tensor] = {}

    def __call__(self, images: torch.Tensor) -> torch.Tensor:
        """Return the features of images (batch, channels, size, size) as (batch, values); see `maps`."""
        if self._mixing[0].device != images.device:
            # A later pass may need them for its gradient.
            with torch.inference_mode(False):
                self._mixing = [mixing.to(images.device) for mixing in self._mixing]

        scales = self.network(images)
        mixed = [F.conv2d(scale, mixing) for scale, mixing in zip(scales, self._mixing, strict=True)]
        for fine in reversed(range(len(mixed) - 1)):
            mixed[fine] = mixed[fine] + F.interpolate(mixed[fine + 1], self.sides[fine])
        return torch.cat([one.permute(0, 2, 3, 1).flatten(1) for one in mixed], dim=1)

    def maps(self, features: torch.Tensor) -> list[torch.Tensor]:
        """Unpack features (batch, values) into the feature maps of each scale, (batch, MAPS, side, side)."""
        parts = features.split([MAPS * side**2 for side in self.sides], dim=1)
        return [
            in_image_format(part.reshape(-1, side, side, MAPS).contiguous().permute(0, 3, 1, 2))
            for part, side in zip(parts, self.sides, strict=True)
        ]

    @torch.no_grad()
    def cached_features(self, images: torch.Tensor) -> torch.Tensor:
        """Like `__call__`, but cached, for images that recur."""
        if not images.is_cpu:
            # An accelerator recomputes them faster than the host could fetch and hash the images.
            return self(images)
        keys = [xxhash.xxh3_128_digest(image.tobytes()) for image in images.numpy()]
        if all(key in self._kept for key in keys):
            return torch.stack([self._kept[key] for key in keys])
        # Compute the whole batch: at another size a convolution may round differently, and a resumed run would differ.
        features = self(images)
        for key, row in zip(keys, features, strict=True):
            if key not in self._kept and len(self._kept) * row.nbytes < MAX_CACHE_BYTES:
                self._kept[key] = row.clone()
        return features
