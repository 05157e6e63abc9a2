"""The output layers that a grown generator has kept from its smaller sizes (`model.grown_from`).

Their images are enlarged, and added to that of the last layer before the tanh. So new levels only learn a residual,
and a last layer of zeros leaves the smaller generator's images as they were.

Source: the skip generator of Karras et al., "Analyzing and Improving the Image Quality of StyleGAN", CVPR 2020.
"""

from collections.abc import Callable, Sequence

import torch
import torch.nn.functional as F
from torch import nn

from degan.errors import SettingsError


class Skips(nn.ModuleDict):
    """The layers by the number of the level that they read.

    Args:
        sizes: the earlier image sizes.
        size: the side of the last level's images.
        widths: the channels of each level.
        layer: makes an output layer for so many channels.
    """

    def __init__(
        self, sizes: Sequence[int], size: int, widths: Sequence[int], layer: Callable[[int], nn.Module]
    ) -> None:
        super().__init__()
        for earlier in sorted(sizes):
            if earlier >= size:
                raise SettingsError(f"model.grown_from: expected sizes below {size}, but found {earlier}; remove it")
            level = len(widths) - (size // earlier).bit_length()
            self[str(level)] = layer(widths[level])

    def forward(self, images: torch.Tensor, levels: Sequence[torch.Tensor]) -> torch.Tensor:
        """Add to the last layer's images; `levels` has the feature maps of every level."""
        for level, layer in self.items():
            factor = 2.0 ** (len(levels) - 1 - int(level))
            images = images + F.interpolate(layer(levels[int(level)]), scale_factor=factor, mode="bilinear")
        return images
