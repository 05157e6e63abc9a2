"""Colour differences are small compared with brightness differences, but often distinguish two classes."""

from __future__ import annotations

import torch

CHROMA_GAIN = 4.0


def with_strong_chroma(images: torch.Tensor) -> torch.Tensor:
    """Images (batch, channels, height, width) with each pixel's distance from grey enlarged; a linear map.

    A loss or a discriminator that sees them weighs an error of hue about as much as one of brightness.
    """
    if images.shape[1] != 3:
        return images
    grey = images.mean(dim=1, keepdim=True)
    return grey + CHROMA_GAIN * (images - grey)
