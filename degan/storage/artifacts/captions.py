"""Writes short texts under images, in Pillow's built-in font."""

import math
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from degan.storage.artifacts.image_grids import magnification

LINE_PIXELS, _FONT_PIXELS, _MARGIN_PIXELS = 13, 11, 2
# A longer line is cut.
MAX_WIDTH_PIXELS = 160


def can_show(text: str) -> bool:
    """Whether the font has all its characters."""
    return text.isascii() and text.isprintable()


def captioned(images: np.ndarray, captions: Sequence[Sequence[str]]) -> np.ndarray:
    """Magnify uint8 images (n, height, width, channels) as a grid does, and put each one's lines under it."""
    font = ImageFont.load_default(_FONT_PIXELS)
    factor = magnification(*images.shape[1:3])
    images = images.repeat(factor, axis=1).repeat(factor, axis=2)
    count, height, width, _ = images.shape
    text_width = 2 * _MARGIN_PIXELS + max(font.getlength(line) for lines in captions for line in lines)
    cell_width = max(width, min(math.ceil(text_width), MAX_WIDTH_PIXELS))
    strip_height = LINE_PIXELS * max(map(len, captions)) + _MARGIN_PIXELS

    cells = np.full((count, height + strip_height, cell_width, 3), 255, np.uint8)
    cells[:, :height, :width] = images
    for cell, lines in zip(cells, captions, strict=True):
        strip = Image.new("L", (cell_width, strip_height), 255)
        for number, line in enumerate(lines):
            ImageDraw.Draw(strip).text((_MARGIN_PIXELS, number * LINE_PIXELS), line, fill=0, font=font)
        cell[height:] = np.asarray(strip)[..., None]
    return cells
