"""The second stage of `model.two_stages`: a convolutional network that enlarges images and adds their detail.

It has no normalisation and no global operation, so it trains on crops and then runs on whole images. It starts as
bilinear upsampling, to which it learns a residual. Its noise inputs are fixed random projections of the latents, so a
latent determines its image.

Sources: Denton et al., "Deep Generative Image Models using a Laplacian Pyramid of Adversarial Networks", NIPS 2015;
Chai et al., "Any-resolution Training for High-resolution Image Synthesis", ECCV 2022, for the training on crops.
"""

import math

import torch
import torch.nn.functional as F
from torch import nn

from degan.models import fast_ops
from degan.utils.device_backend import in_image_format

RESIDUAL_LAYERS = 2
# The standard deviation of the initial gains of the noise.
NOISE_GAIN = 0.05
# The scales, and so under Adam the learning rates, of the classes' rows and of the last layer.
CLASS_GAIN = 3.0
OUTPUT_GAIN = 0.2
# The detail of an image is faint beside its colours, so the network also gets it amplified.
DETAIL_GAIN = 6.0


class Layer(nn.Module):
    """A convolution, noise, a gain and a bias for each class, and the activation."""

    def __init__(self, before: int, after: int, upsamples: bool = False) -> None:
        super().__init__()
        self._upsamples = upsamples
        self.weight = nn.Parameter(nn.init.kaiming_normal_(torch.empty(after, before, 3, 3), 0.2))
        self.noise_gains = nn.Parameter(NOISE_GAIN * torch.randn(after))
        self.of_classes = nn.Parameter(torch.zeros(1, 2 * after))

    def forward(
        self, maps: torch.Tensor, noise: torch.Tensor, number: int, labels: torch.Tensor | None
    ) -> torch.Tensor:
        """`noise` is (batch, pixels of the output image); the layer's `number` selects its piece of that."""
        if self._upsamples:
            maps = F.interpolate(maps, scale_factor=2.0, mode="bilinear")
        pieces = noise.split(int(maps.shape[2] * maps.shape[3]), dim=1)
        maps = fast_ops.add_noise(
            F.conv2d(maps, self.weight, padding=1), pieces[number % len(pieces)], self.noise_gains
        )

        rows = self.of_classes if labels is None else F.embedding(labels, self.of_classes)
        gain, bias = (CLASS_GAIN * rows)[:, :, None, None].chunk(2, dim=1)
        return F.leaky_relu((maps * (1 + gain)).add_(bias), 0.2, inplace=True)


class Upsampler(nn.Module):
    """Images or crops (batch, channels, height, width) to ones that are `factor` times as high and wide; not clipped.

    Args:
        width: the feature maps at the output's resolution; there are twice as many at the input's.
        factor: 2, 4 or 8.
        image_size: the side of the largest output.
    """

    def __init__(self, channels: int, latent: int, width: int, factor: int, image_size: int) -> None:
        super().__init__()
        self.factor = factor
        self.first = Layer(2 * channels, 2 * width)
        self.residuals = nn.ModuleList(Layer(2 * width, 2 * width) for _ in range(RESIDUAL_LAYERS))
        middle = [Layer(2 * width, 2 * width, upsamples=True) for _ in range(factor.bit_length() - 2)]
        self.finer = nn.ModuleList([*middle, Layer(2 * width, width), Layer(width, width, upsamples=True)])
        self.last_weight = nn.Parameter(torch.zeros(channels, width, 3, 3))
        self.last_bias = nn.Parameter(torch.zeros(channels))
        self.patterns: torch.Tensor
        self.register_buffer("patterns", noise_patterns(latent, image_size), persistent=False)

    def make_conditional(self, classes: int) -> None:
        """Give each class its gains and biases, initialised to the identity."""
        for layer in self.modules():
            if isinstance(layer, Layer):
                layer.of_classes = nn.Parameter(torch.zeros(classes, layer.of_classes.shape[1]))

    def forward(self, images: torch.Tensor, latents: torch.Tensor, labels: torch.Tensor | None) -> torch.Tensor:
        enlarged: torch.Tensor = F.interpolate(images, scale_factor=float(self.factor), mode="bilinear")
        noise = latents @ self.patterns[:, : int(enlarged.shape[2] * enlarged.shape[3])]

        maps = in_image_format(torch.cat([images, DETAIL_GAIN * fast_ops.high_pass(images)], dim=1))
        maps = self.first(maps, noise, 0, labels)
        for number, layer in enumerate(self.residuals, start=1):
            maps = maps.add(layer(maps, noise, number, labels), alpha=0.5)
        for number, layer in enumerate(self.finer, start=1 + RESIDUAL_LAYERS):
            maps = layer(maps, noise, number, labels)
        return enlarged + OUTPUT_GAIN * F.conv2d(maps, self.last_weight, self.last_bias, padding=1).contiguous()


def noise_patterns(latent: int, side: int) -> torch.Tensor:
    """The projection (latent, side * side) of a latent to a map of noise with unit variance.

    Signs from a fixed seed are equal on all machines, so they are neither stored nor sent.
    """
    signs = torch.randint(2, (latent, side * side), generator=torch.Generator().manual_seed(side))
    return (2 * signs - 1) / math.sqrt(latent)
