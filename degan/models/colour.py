"""Amplifies colour differences, which are small compared with brightness but often distinguish two classes."""

import torch

CHROMA_GAIN = 4.0


def amplify_chroma(images: torch.Tensor) -> torch.Tensor:
    """Amplify each pixel's distance from grey in images (batch, channels, height, width). This is a linear map.

    A loss or a discriminator that sees the result weighs hue errors about as much as brightness errors.
    """
    if images.shape[1] != 3:
        return images
    grey = images.mean(dim=1, keepdim=True)
    return grey + CHROMA_GAIN * (images - grey)
