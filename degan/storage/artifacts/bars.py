"""Finds the black bars that a generator has learnt from `data.fit: pad`.

Padding centres an image, and keeps its longer side. So bars lie along one axis only, and are equal up to one pixel.
"""

from typing import NamedTuple

import torch

# The highest mean of a line of a bar, where black is -1. A generator draws it only roughly.
_MAX_MEAN = -0.85
# One odd sample in so many does not prevent a common crop.
_ODD_SAMPLES = 10


class Bars(NamedTuple):
    """Their widths in pixels."""

    top: int = 0
    bottom: int = 0
    left: int = 0
    right: int = 0

    def removed_from(self, images: torch.Tensor) -> torch.Tensor:
        height, width = images.shape[-2:]
        return images[..., self.top : height - self.bottom, self.left : width - self.right]


def of_image(image: torch.Tensor) -> Bars:
    """`image` is (channels, height, width) in [-1, 1]."""
    brightness = image.float().amax(dim=0).clamp(min=-1)
    rows, columns = (_at_both_ends(brightness.mean(dim=axis) <= _MAX_MEAN) for axis in (1, 0))
    return Bars(*rows, 0, 0) if sum(rows) >= sum(columns) else Bars(0, 0, *columns)


def in_common(images: torch.Tensor) -> Bars:
    """The bars that nearly all of these images have."""
    widths = torch.tensor([of_image(image) for image in images])
    return Bars(*widths.sort(dim=0).values[len(images) // _ODD_SAMPLES].tolist())


def _at_both_ends(is_black: torch.Tensor) -> tuple[int, int]:
    if is_black.all():
        return 0, 0
    first, last = (int(lines.int().cumprod(dim=0).sum()) for lines in (is_black, is_black.flip(0)))
    most = min(first, last) + 1
    return min(first, most), min(last, most)
