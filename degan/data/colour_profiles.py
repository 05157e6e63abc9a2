"""Converts an image from its embedded ICC profile to sRGB, as a viewer does. An image without one is taken for sRGB."""

import functools
import io
import itertools
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image

if TYPE_CHECKING:
    from PIL.ImageCms import ImageCmsTransform

# The colour space of each mode with 8 bits. Values of more bits are measurements, and have their own range.
_SPACES = {"L": "L", "LA": "L", "P": "RGB", "PA": "RGB", "RGB": "RGB", "RGBA": "RGB", "CMYK": "CMYK"}
# A profile that moves no mixture of these levels by more than one level is a variant of sRGB, and is not applied.
_PROBED_LEVELS = range(0, 256, 15)


class ProfileError(ValueError):
    """A profile is damaged or of another colour space, or Pillow lacks LittleCMS."""


def transform_of(image: Image.Image) -> ImageCmsTransform | None:
    """The conversion to sRGB; None if the image needs none. Raises ProfileError."""
    profile = image.info.get("icc_profile")
    if not profile or image.mode not in _SPACES:
        return None
    return _transform(profile, _SPACES[image.mode])


def to_srgb(image: Image.Image) -> Image.Image:
    """The image in sRGB, with its transparency. An unusable profile is ignored; `degan.data.discarded` warns of it."""
    try:
        transform = transform_of(image)
    except ProfileError:
        return image
    if transform is None:
        return image

    alpha = None
    if image.has_transparency_data:
        alpha = image.convert("RGBA").getchannel("A")
    colours = image.convert("RGBA") if image.mode == "P" else image
    converted: Image.Image = transform.apply(colours.convert(_SPACES[image.mode]))
    if alpha is not None:
        converted.putalpha(alpha)
    return converted


@functools.lru_cache(maxsize=64)
def _transform(profile: bytes, space: str) -> ImageCmsTransform | None:
    try:
        from PIL import ImageCms

        srgb = ImageCms.createProfile("sRGB")
        transform: ImageCmsTransform = ImageCms.buildTransform(io.BytesIO(profile), srgb, space, "RGB")
    except Exception as error:  # Pillow raises many exception types.
        raise ProfileError(str(error)) from None
    if space == "CMYK":
        return transform

    colours = np.array([list(itertools.product(_PROBED_LEVELS, repeat=3))], np.uint8)
    probe = Image.fromarray(colours).convert(space)
    change = np.asarray(transform.apply(probe), int) - np.asarray(probe.convert("RGB"))
    return transform if np.abs(change).max() > 1 else None
