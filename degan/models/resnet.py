"""Residual networks for images up to 128 x 128 pixels: blocks with a shortcut, from 4 x 4 pixels up and back.

Follows Miyato et al., "Spectral Normalization for Generative Adversarial Networks" (ICLR 2018, arXiv:1802.05957),
appendix B, tables 4 to 6. With `regularisation.spectral_norm: true` the discriminator is theirs.

For 32 x 32 pixels every layer has `width` channels (in the paper, 256 in the generator and 128 in the discriminator).
For larger images `width` is the number of channels at full resolution (64 in the paper), and layers at lower
resolutions have up to 16 times as many.

Departure: 64 x 64 pixels are not in the paper; the rule is that of 128 x 128.
"""

import torch
import torch.nn.functional as F
from torch import nn

from degan.models.weights import init_xavier
from degan.settings.schema.models import ResnetGan

START_SIDE = 4


def _widths(settings: ResnetGan) -> list[int]:
    """Return the channel counts at 4 x 4, 8 x 8, ... up to the full size."""
    doublings = (settings.image_size // START_SIDE).bit_length() - 1
    if settings.image_size == 32:
        return [settings.width] * (doublings + 1)
    return [settings.width * min(16, 2**level) for level in range(doublings, -1, -1)]


class Up(nn.Module):
    """A block of the generator: (batch, before, n, n) to (batch, after, 2 n, 2 n)."""

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.first_norm, self.second_norm = nn.BatchNorm2d(before), nn.BatchNorm2d(after)
        self.first = nn.Conv2d(before, after, 3, padding=1)
        self.second = nn.Conv2d(after, after, 3, padding=1)
        self.shortcut = nn.Conv2d(before, after, 1)

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        residual = F.interpolate(F.relu(self.first_norm(maps)), scale_factor=2)
        residual = self.second(F.relu(self.second_norm(self.first(residual))))
        larger: torch.Tensor = residual + F.interpolate(self.shortcut(maps), scale_factor=2)
        return larger


class Down(nn.Module):
    """A block of the discriminator: (batch, before, n, n) to (batch, after, n / 2, n / 2), or of the same size."""

    def __init__(self, before: int, after: int, is_halved: bool, is_first: bool = False) -> None:
        super().__init__()
        self.is_halved, self.is_first = is_halved, is_first
        self.first = nn.Conv2d(before, after, 3, padding=1)
        self.second = nn.Conv2d(after, after, 3, padding=1)
        self.shortcut = nn.Conv2d(before, after, 1) if is_halved or before != after else nn.Identity()

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        residual = self.second(F.relu(self.first(maps if self.is_first else F.relu(maps))))
        summed = residual + self.shortcut(maps)
        return F.avg_pool2d(summed, 2) if self.is_halved else summed


class Generator(nn.Module):
    """Latents (batch, latent) to images (batch, channels, size, size) in [-1, 1]."""

    def __init__(self, settings: ResnetGan, channels: int) -> None:
        super().__init__()
        self.latent = settings.latent
        widths = _widths(settings)
        self.dense = nn.Linear(settings.latent, widths[0] * START_SIDE**2)
        self.body = nn.Sequential(*(Up(before, after) for before, after in zip(widths, widths[1:], strict=False)))
        self.last_norm = nn.BatchNorm2d(widths[-1])
        self.last = nn.Conv2d(widths[-1], channels, 3, padding=1)

    def forward(self, latents: torch.Tensor) -> torch.Tensor:
        maps = self.body(self.dense(latents).unflatten(1, (-1, START_SIDE, START_SIDE)))
        return torch.tanh(self.last(F.relu(self.last_norm(maps))))


class Discriminator(nn.Module):
    """Images (batch, channels, size, size) to logits (batch,)."""

    def __init__(self, settings: ResnetGan, channels: int) -> None:
        super().__init__()
        widths = _widths(settings)[::-1]
        # 32 x 32 images are reduced to 8 x 8, and larger ones to 4 x 4.
        halved = 2 if settings.image_size == 32 else len(widths) - 1
        blocks = []
        before = channels
        for index, after in enumerate(widths):
            blocks.append(Down(before, after, index < halved, not index))
            before = after
        self.body = nn.Sequential(*blocks)
        self.dense = nn.Linear(before, 1)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.dense(F.relu(self.body(images)).sum(dim=(2, 3))).squeeze(1)
        return logits


def build(settings: ResnetGan, sample_shape: tuple[int, ...]) -> tuple[Generator, Discriminator]:
    """Create the generator and discriminator for images of `sample_shape` (channels, size, size)."""
    pair = Generator(settings, sample_shape[0]), Discriminator(settings, sample_shape[0])
    for network in pair:
        init_xavier(network)
    return pair
