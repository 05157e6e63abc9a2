"""Faster forms of operators for which torch's CPU kernels are slow.

Each equals its plain form up to rounding, but for the border of `high_pass`.
"""

import torch
import torch.nn.functional as F

from degan.utils.device_backend import in_image_format


def high_pass(images: torch.Tensor) -> torch.Tensor:
    """Each pixel minus the mean of the 3 x 3 pixels around it. The border is repeated."""
    padded = F.pad(images, (1, 1, 1, 1), "replicate")
    rows = padded[:, :, :-2] + padded[:, :, 1:-1] + padded[:, :, 2:]
    return images - (rows[..., :-2] + rows[..., 1:-1] + rows[..., 2:]) / 9


def asinh(values: torch.Tensor) -> torch.Tensor:
    """For float32 values within about ±10; larger negative ones lose precision."""
    return (values + (values.square() + 1).sqrt()).log()


def add_noise(maps: torch.Tensor, noise: torch.Tensor, gains: torch.Tensor) -> torch.Tensor:
    """Add one map of noise, (batch, height * width), to all channels, with a gain for each.

    As a matrix product it keeps the channels-last format, and its backward pass needs no reduction.
    """
    pixels = maps.permute(0, 2, 3, 1)
    noisy = torch.addmm(pixels.flatten(0, 2), noise.reshape(-1, 1), gains.view(1, -1))
    return in_image_format(noisy.view_as(pixels).permute(0, 3, 1, 2))


def upsampling_taps() -> torch.Tensor:
    """The matrix (16, 9) from a 3 x 3 kernel to the transposed 4 x 4 kernel that also upsamples by 2."""
    rows = torch.tensor([[0.0, 0, 1], [0, 1, 1], [1, 1, 0], [1, 0, 0]])
    return (rows[:, None, :, None] * rows[None, :, None, :]).reshape(16, 9)


def upsample_and_convolve(maps: torch.Tensor, weight: torch.Tensor, taps: torch.Tensor) -> torch.Tensor:
    """Nearest-neighbour upsampling by 2, and a padded 3 x 3 convolution. `taps` is from `upsampling_taps`."""
    kernel = torch.bmm(taps.expand(weight.shape[1], -1, -1), weight.flatten(2).permute(1, 2, 0))
    kernel = in_image_format(kernel.unflatten(1, (4, 4)).permute(0, 3, 1, 2))
    return F.conv_transpose2d(maps, kernel, stride=2, padding=1)


def convolve_images(
    images: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, padding: int
) -> torch.Tensor:
    """A convolution of stride 2 on images with even sides, as one of stride 1 on blocks of 2 x 2 pixels.

    With only three channels, the gradient of the images would leave most lanes of a vector unit idle.
    """
    odd = weight.shape[-1] % 2
    kernel = F.pixel_unshuffle(F.pad(weight, (0, odd, 0, odd)), 2)
    blocks = F.pixel_unshuffle(F.pad(images, (padding,) * 4), 2)
    return F.conv2d(in_image_format(blocks), kernel, bias)
