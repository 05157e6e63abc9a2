"""Converts an image file to pixels: value range, transparency, orientation, and resizing to a square.

8-bit files have values from 0 to 255. Wide values (16- and 32-bit integers, and floats) have no fixed range. Their
range is chosen over all files in the training and test sets, never per image:

* integers: the first of 0..1, 0..255, 0..4095 (12 bits), 0..65535 (16 bits) that holds all values,
* floats: the first of 0..1, -1..1, 0..255 that holds all values,
* otherwise from the lowest to the highest value in the dataset.

`data.window` replaces this rule. The lower end becomes -1 and the upper end 1.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import numpy as np
from PIL import ExifTags, Image, ImageOps

from degan.data.colour_profiles import to_srgb
from degan.settings.schema.data import Fit

# An image has colour if, at this size, the channels of a pixel differ by more grey levels than compression explains.
COLOUR_CHECK_SIDE, MAX_CHROMA_NOISE = 64, 6

_EXIF_TRANSPOSES = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_EXIF_QUARTER_TURNS = 5, 6, 7, 8
GREY, COLOUR, INTEGERS, FLOATS = "grey", "colour", "integers", "floats"
WIDE_KINDS = (INTEGERS, FLOATS)
# Values of more than 8 bits whose display range comes from their own file's header.
FILE_RANGE = "DICOM values"
# DICOM values that are Hounsfield units. A dataset has one scale for all of them.
CT = "CT"
RULE_OF_8_BITS = "8 bits, 0 to 255 becomes -1 to 1"
_STANDARD_RANGES = {
    INTEGERS: ((0.0, 1.0), (0.0, 255.0), (0.0, 4095.0), (0.0, 65535.0)),
    FLOATS: ((0.0, 1.0), (-1.0, 1.0), (0.0, 255.0)),
}


@dataclass(frozen=True)
class Scale:
    """The range of wide values that maps to 0..255. `is_usual` is False if it is derived from this data's extremes."""

    low: float
    high: float
    is_usual: bool = True

    def apply(self, values: np.ndarray) -> np.ndarray:
        """Scale any numbers to uint8."""
        span = (self.high - self.low) or 1.0
        scaled = (values.astype(np.float64) - self.low) * (255.0 / span)
        return scaled.clip(0, 255).round().astype(np.uint8)

    def floats(self, values: np.ndarray) -> np.ndarray:
        """Scale any numbers to float32 in [-1, 1], without the rounding of `apply`."""
        span = (self.high - self.low) or 1.0
        return (2 * (values.astype(np.float64) - self.low) / span - 1).clip(-1, 1).astype(np.float32)

    def rule(self, kind: str, samples: str) -> str:
        """Describe the scaling of one kind of value; `samples` is the noun for the dataset's samples."""
        return f"{kind}, {self} becomes -1 to 1" + ("" if self.is_usual else f" (the range of all {samples})")

    def __str__(self) -> str:
        return f"{self.low:g} to {self.high:g}"


# The range of CT scanners, starting at air.
HOUNSFIELD = Scale(-1024, 3071)
# The values of air or padding in CT. No other kind of image has its minimum in this range.
_AIR_OR_PADDING = -3100, -900
_BONE = 1000


class Ranges(dict[str, tuple[float, float]]):
    """The lowest and highest value of each kind in a dataset."""

    def widen(self, kind: str, low: float, high: float) -> None:
        """Extend the range of a kind to include these values."""
        lowest, highest = self.get(kind, (low, high))
        self[kind] = min(lowest, low), max(highest, high)

    def scales(self, window: tuple[float, float] | None = None, is_site: bool = False) -> dict[str, Scale]:
        """Return the scale for each kind of wide values in the dataset.

        Args:
            window: the declared range of all kinds.
            is_site: whether other sites must infer the same scale. Values that look like CT then get the Hounsfield
                range.
        """
        scales = {}
        for kind in (kind for kind in WIDE_KINDS if kind in self):
            low, high = self[kind]
            is_ct = is_site and looks_like_ct(low, high)
            scales[kind] = Scale(*window) if window else HOUNSFIELD if is_ct else choose_scale(kind, low, high)
        return scales

    def ct_without_window(self, scales: Mapping[str, Scale]) -> str:
        """Ask for `data.window` if the values look like CT, whose whole range leaves a tissue few grey levels."""
        for kind in (kind for kind in WIDE_KINDS if kind in self):
            low, high = self[kind]
            # Values that end at a round number below bone, such as -1000 to 400, are already clipped to a window.
            is_clipped = high < _BONE and high % 50 == 0 and scales.get(kind) != HOUNSFIELD
            if looks_like_ct(low, high) and not is_clipped:
                return f"the values from {low:g} to {high:g} look like CT; {ask_for_window(Scale(low, high))}"
        return ""


def looks_like_ct(low: float, high: float) -> bool:
    return _AIR_OR_PADDING[0] <= low <= _AIR_OR_PADDING[1] and high > 0


def ask_for_window(whole: Scale) -> str:
    return f"set data.window, to [-160, 240] for soft tissue, or to [{whole.low:g}, {whole.high:g}] for all values"


def choose_scale(kind: str, low: float, high: float) -> Scale:
    """Choose the scale of a dataset's wide values, by the rule in the module's docstring.

    Args:
        kind: INTEGERS or FLOATS.
        low, high: the lowest and the highest value of all files.
    """
    for range_min, range_max in _STANDARD_RANGES[kind]:
        if range_min <= low and high <= range_max:
            return Scale(range_min, range_max)
    return Scale(low, high, is_usual=False)


def shows_colour(image: Image.Image) -> bool:
    """Whether an 8-bit image has visible colour, unlike a grey one that is stored as RGB."""
    small = _remove_alpha(image, "RGB").resize((COLOUR_CHECK_SIDE, COLOUR_CHECK_SIDE), Image.Resampling.BOX)
    return bool(np.ptp(np.stack([np.asarray(band) for band in small.split()]), axis=0).max() > MAX_CHROMA_NOISE)


def kind_of(mode: str) -> str:
    """Return the kind of values in a Pillow mode. GREY and COLOUR have at most 8 bits."""
    if mode == "F":
        return FLOATS
    if mode.startswith("I"):
        return INTEGERS
    return GREY if mode in ("1", "L", "LA", "La") else COLOUR


def decode(
    file: Path | BinaryIO,
    sample_shape: tuple[int, ...],
    scales: dict[str, Scale],
    applies_profile: bool = True,
    fit: Fit = "crop",
) -> np.ndarray:
    """Decode an image file to uint8 `(C, size, size)`, made square by `to_square`.

    Args:
        sample_shape: (1 or 3, size, size).
        scales: the scale for each kind of wide values in the dataset.

    Raises:
        Exception: Pillow's decoders may raise any type.
    """
    channels, size, _ = sample_shape
    with Image.open(file) as opened:
        opened.draft(None, (2 * size, 2 * size))  # a large JPEG is decoded at a fraction of its size
        image = make_upright(opened)
        return to_pixels(to_srgb(image) if applies_profile else image, channels, scales, size, fit=fit)


def to_pixels(
    image: Image.Image,
    channels: int,
    scales: dict[str, Scale],
    size: int | None = None,
    aspect: float = 1.0,
    fit: Fit = "crop",
) -> np.ndarray:
    """Convert an upright image of any mode to uint8 `(C, height, width)`, composited on white.

    Args:
        channels: 1 for a greyscale dataset, else 3.
        scales: the scale for each kind of wide values in the dataset.
        size: the side of the resulting square, in pixels; None for the whole image at its own size.
        aspect, fit: as in `to_square`.

    Raises:
        Exception: Pillow's decoders may raise any type.
    """
    kind = kind_of(image.mode)
    if kind in scales:
        values = np.asarray(image)
        scaled = scales[kind].apply(values)
        if "transparency" in image.info:
            scaled[values == image.info["transparency"]] = 255
        image = Image.fromarray(scaled)
    image = _remove_alpha(image, "L" if channels == 1 else "RGB")
    if size is not None:
        image = to_square(image, size, fit, Image.Resampling.LANCZOS, aspect)
    pixels = np.asarray(image, dtype=np.uint8)
    return pixels[None] if channels == 1 else pixels.transpose(2, 0, 1)


def to_square(
    image: Image.Image, size: int, fit: Fit, method: Image.Resampling, aspect: float = 1.0, black: float = 0
) -> Image.Image:
    """Resize an image to a square of `size` pixels, as `data.fit` says.

    Args:
        aspect: a pixel's height divided by its width; cropping and padding keep the shapes in physical units.
        black: the value of the padding.
    """
    if fit == "stretch":
        return image.resize((size, size), method)
    if fit == "pad":
        # `ImageOps.pad` knows no pixel aspect, and fails if a side shrinks to nothing.
        sides = image.width, image.height * aspect
        inner_width, inner_height = (max(1, round(side / max(sides) * size)) for side in sides)
        square = Image.new(image.mode, (size, size), black)
        corner = round((size - inner_width) / 2), round((size - inner_height) / 2)
        square.paste(image.resize((inner_width, inner_height), method), corner)
        return square
    if aspect == 1:
        return ImageOps.fit(image, (size, size), method)

    width = min(image.width, image.height * aspect)
    height = min(image.height, image.width / aspect)
    left, top = (image.width - width) / 2, (image.height - height) / 2
    return image.resize((size, size), method, (left, top, image.width - left, image.height - top))


def upright_size(image: Image.Image) -> tuple[int, int]:
    """Return the (width, height) that `make_upright` gives, from the header alone."""
    try:
        # A PNG's own method would decode the image.
        orientation = Image.Image.getexif(image).get(ExifTags.Base.Orientation, 1)
    except Exception:  # Pillow raises many exception types for a damaged EXIF
        return image.size
    # Pillow turns a TIFF itself.
    if orientation in _EXIF_QUARTER_TURNS and image.format != "TIFF":
        return image.height, image.width
    return image.size


def make_upright(image: Image.Image) -> Image.Image:
    """Apply the image's EXIF orientation, if the EXIF is readable.

    `ImageOps.exif_transpose` also rewrites the EXIF, and fails on tags that are unrelated to the orientation.
    """
    image.load()
    try:
        transpose = _EXIF_TRANSPOSES.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except Exception:  # Pillow raises many exception types for a damaged EXIF
        transpose = None
    return image if transpose is None else image.transpose(transpose)


def _remove_alpha(image: Image.Image, mode: str) -> Image.Image:
    """Convert an 8-bit image to "L" or "RGB", without transparency."""
    if image.has_transparency_data:
        if image.mode in ("La", "RGBa"):
            image = image.convert("LA" if image.mode == "La" else "RGBA")
        rgba = image.convert("RGBA")
        image = Image.alpha_composite(Image.new("RGBA", rgba.size, "white"), rgba)
    if image.mode == "LAB":
        # Pillow converts it only to colour.
        image = image.convert("RGB")
    return image.convert(mode)
