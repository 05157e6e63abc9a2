"""The frozen half of a projected discriminator: a pretrained ResNet's first features, mixed at random.

The stem and each stage give the maps of one scale. Fixed random 1 x 1 convolutions mix their channels, and each
scale gets the coarser ones added, so that a head cannot focus on a few features and ignore the others.

Invariant: this is not a module, so its weights are in no exchanged vector, message or checkpoint. The weights are read
at the first use, so a stored generator loads without them.

Source: Sauer et al., "Projected GANs Converge Faster", NeurIPS 2021. Departures, for speed on CPUs: a ResNet-18 and not
an EfficientNet, by default three scales and not four, images at their own size, no 3 x 3 convolutions in the mixing.
"""

import functools

import torch
import torch.nn.functional as F
import xxhash
from torch.nn.utils.fusion import fuse_conv_bn_weights

from degan.errors import WeightsError
from degan.models import fast_ops, pretrained
from degan.utils.device_backend import image_format, in_image_format

# The channels and the total strides of the stem and of the stages, and the channels of each scale after the mixing.
STAGES = 64, 64, 128, 256, 512
STRIDES = 4, 4, 8, 16, 32
MAPS = 64
# The residual blocks of the stages, with their strides.
BLOCKS = [{f"layer{stage}.0": min(stage, 2), f"layer{stage}.1": 1} for stage in range(1, 5)]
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
        self._name = name
        self._stages = BLOCKS[: scales - 1]
        self.sides = tuple(image_size // stride for stride in STRIDES[:scales])
        self._mixing = [torch.randn(MAPS, maps, 1, 1, generator=random) / maps**0.5 for maps in STAGES[:scales]]
        self._layers: dict[str, list[torch.Tensor]] = {}
        self._kept: dict[bytes, torch.Tensor] = {}

    @functools.cached_property
    def digest(self) -> str:
        """The SHA-256 of the weights; the first access loads them. Raises WeightsError."""
        tensors, digest = pretrained.load(self._name)
        blocks = {block: stride for stage in self._stages for block, stride in stage.items()}
        norms = {"conv1": "bn1"} | {f"{block}.conv{n}": f"{block}.bn{n}" for block in blocks for n in (1, 2)}
        norms |= {f"{block}.downsample.0": f"{block}.downsample.1" for block in blocks if blocks[block] > 1}
        try:
            for layer, norm in norms.items():
                folded = fuse_conv_bn_weights(
                    conv_w=tensors[f"{layer}.weight"],
                    conv_b=None,
                    bn_rm=tensors[f"{norm}.running_mean"],
                    bn_rv=tensors[f"{norm}.running_var"],
                    bn_eps=1e-5,
                    bn_w=tensors[f"{norm}.weight"],
                    bn_b=tensors[f"{norm}.bias"],
                )
                self._layers[layer] = [in_image_format(folded[0].data), folded[1].data]
            if "layer1.2.conv1.weight" not in tensors:
                return digest
        except KeyError:
            pass
        raise WeightsError(
            f"model.features: {self._name} is not a ResNet-18 with torchvision's parameter names; choose one"
        )

    def __call__(self, images: torch.Tensor) -> torch.Tensor:
        """Return the features of images (batch, channels, size, size) as (batch, values); see `maps`."""
        self._place_weights(images.device)
        maps = self._stem(pretrained.normalise(images))
        scales = [maps]
        for stage in self._stages:
            for block, stride in stage.items():
                inner = self._conv(f"{block}.conv1", maps, stride).relu_()
                skip = maps if stride == 1 else self._conv(f"{block}.downsample.0", maps, stride)
                maps = (self._conv(f"{block}.conv2", inner, 1) + skip).relu_()
            scales.append(maps)

        mixed = [F.conv2d(scale, mixing) for scale, mixing in zip(scales, self._mixing, strict=True)]
        for fine in reversed(range(len(mixed) - 1)):
            mixed[fine] = mixed[fine] + F.interpolate(mixed[fine + 1], self.sides[fine])
        return torch.cat([one.permute(0, 2, 3, 1).flatten(1) for one in mixed], dim=1)

    @torch.inference_mode(False)
    def _place_weights(self, device: torch.device) -> None:
        """Load them, and move them to a device. A later pass may need them for its gradient."""
        if self.digest and self._mixing[0].device != device:
            self._mixing = [mixing.to(device) for mixing in self._mixing]
            self._layers = {
                name: [weight.to(device, memory_format=image_format(device)), bias.to(device)]
                for name, (weight, bias) in self._layers.items()
            }

    def _stem(self, images: torch.Tensor) -> torch.Tensor:
        weight, bias = self._layers["conv1"]
        return F.max_pool2d(fast_ops.convolve_images(images, weight, bias, 3), 3, 2, 1).relu()

    def _conv(self, layer: str, maps: torch.Tensor, stride: int) -> torch.Tensor:
        weight, bias = self._layers[layer]
        return F.conv2d(maps, weight, bias, stride, weight.shape[-1] // 2)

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
