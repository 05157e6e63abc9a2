"""Checks the memory that networks for large images need, before they are built."""

from collections.abc import Callable, Iterable

import torch
from torch import nn

from degan.utils import memory

# The networks for smaller images fit on any host.
LARGE = 3 * 256 * 256
# A worker holds for each weight at least the weight, its gradient and two optimiser moments, in float32.
WEIGHT_BYTES = 16


def check(make: Callable[[], Iterable[nn.Module]], sample_shape: tuple[int, ...], name: str) -> None:
    """Refuse networks for large images that need more memory than there is.

    Args:
        make: builds the networks; called on the meta device.
        sample_shape: (channels, height, width).
        name: the setting that chooses them, for the error.

    Raises:
        UsageError: there is not enough memory.
    """
    channels, height, width = sample_shape
    if channels * height * width <= LARGE:
        return
    with torch.device("meta"):
        values = sum(weight.numel() for network in make() for weight in network.parameters())
    what = f"{name} has {values:,} weights for images of {height} x {width}, which"
    memory.check(WEIGHT_BYTES * values, what, "use smaller images, or other networks")
