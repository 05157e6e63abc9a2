"""What a dataset's images look like: drawings or photos, grey or in colour."""

import numpy as np
import torch.nn.functional as F
from PIL import Image

from degan.data.base import Source
from degan.data.pixels import COLOUR_CHECK_SIDE, shows_colour
from degan.utils import advancing

# In drawings more than the fraction FLAT of the pixels match their neighbour's colour, within one level of 255.
MIN_FLAT_FRACTION, FLAT_TOLERANCE = 0.6, 2.5 / 255
# A scan on a black ground is mostly flat too, but its other pixels fill areas, and not only edges and strokes. A patch
# is textured if few of its pixels are flat. For each pixel that is not flat, digits have 0.3 of these, scans 0.5 to 1.
PATCH_SIDE, MAX_FLAT_IN_TEXTURE, MAX_TEXTURED_PATCHES = 11, 0.3, 0.45
SAMPLED_IMAGES = 64


def are_drawings(source: Source) -> bool:
    """Whether the images are flat colours with edges, judged by evenly spaced samples."""
    images = source.take(np.linspace(0, len(source) - 1, SAMPLED_IMAGES).astype(np.int64))
    is_flat = (images.diff(dim=3).abs().amax(dim=1, keepdim=True) <= FLAT_TOLERANCE).float()
    flat = float(is_flat.mean())
    textured = float((F.avg_pool2d(is_flat, PATCH_SIDE, stride=1) < MAX_FLAT_IN_TEXTURE).float().mean())
    return flat > MIN_FLAT_FRACTION and textured <= MAX_TEXTURED_PATCHES * (1 - flat)


def has_colour(source: Source) -> bool:
    """Whether any RGB image has visible colour. A sample of the images would miss a rare class."""
    small = source.resized(COLOUR_CHECK_SIDE)
    images = (
        small.compact([index])[0].permute(1, 2, 0).numpy()
        for index in advancing.counted(range(len(small)), "looking for colour")
    )
    return any(shows_colour(Image.fromarray(image)) for image in images)
