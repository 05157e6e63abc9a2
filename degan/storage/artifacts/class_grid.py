"""A grid of images with one named row for each class. Generated and real images have the same layout."""

import functools
import math
import unicodedata
from collections.abc import Callable, Sequence

import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFont

from degan.storage.artifacts.image_grids import grid

# Images per row. With more than `FEW_CLASSES` classes, rows are short and arranged in blocks side by side.
LONG_ROW, SHORT_ROW, FEW_CLASSES = 8, 4, 12
MAX_CLASSES = 100
# In pixels.
_NAME_HEIGHT, _FONT_SIZE, _MARGIN, _BLOCK_GAP = 27, 21, 4, 12
_BACKGROUND, _TEXT_COLOUR = (32, 38, 46), (240, 243, 246)

Font = ImageFont.FreeTypeFont | ImageFont.ImageFont


def class_grid(
    names: Sequence[str], shape: Sequence[int], take: Callable[[int, int], torch.Tensor | None], absent: str
) -> np.ndarray:
    """Render a grid of the first `MAX_CLASSES` classes, uint8 `(height, width, 3)`.

    Args:
        names: all class names, in label order.
        shape: `(1 or 3, height, width)` of an image.
        take: maps `(label, count)` to at most `count` images of that class in [-1, 1], or to None if there are none.
        absent: the text in a row without images.
    """
    drawn_names = names[:MAX_CLASSES]
    count = LONG_ROW if len(drawn_names) <= FEW_CLASSES else SHORT_ROW
    blocks = 1 if len(drawn_names) <= FEW_CLASSES else round(math.sqrt(len(drawn_names) / SHORT_ROW))
    rows = math.ceil(len(drawn_names) / blocks)
    height, width = grid(torch.zeros(count, *shape), count).shape[:2]
    height += _NAME_HEIGHT

    footer = _NAME_HEIGHT if len(drawn_names) < len(names) else 0
    canvas = Image.new("RGB", (blocks * (width + _BLOCK_GAP) - _BLOCK_GAP, rows * height + footer), _BACKGROUND)
    for label, name in enumerate(drawn_names):
        left = label // rows * (width + _BLOCK_GAP)
        top = label % rows * height
        _draw_text(canvas, drawable_name(name) or f"class {label}", left, top, width)
        images = take(label, count)
        if images is None:
            _draw_text(canvas, f"({absent})", left, top + _NAME_HEIGHT, width)
        else:
            canvas.paste(Image.fromarray(grid(images, count)), (left, top + _NAME_HEIGHT))
    if footer:
        _draw_text(canvas, f"and {len(names) - len(drawn_names):,} more classes", 0, rows * height, canvas.width)
    return np.asarray(canvas)


def drawable_name(name: str) -> str:
    """The name on one line, without accents if the font lacks them; "" if the font cannot show it."""
    name = " ".join(name.split())
    unaccented = "".join(each for each in unicodedata.normalize("NFKD", name) if not unicodedata.combining(each))
    return next((text for text in (name, unaccented) if all(map(_has_glyph, text))), "")


def _draw_text(canvas: Image.Image, text: str, left: int, top: int, width: int) -> None:
    """Draw a line of text. Long text is shortened in the middle, because similar names often differ at their end."""
    shortened = text
    length = min(len(text), width)
    while length > 2 and _font().getlength(shortened) > width - 2 * _MARGIN:
        length -= 1
        shortened = f"{text[: length - length // 2]}...{text[-(length // 2) :]}"
    ImageDraw.Draw(canvas).text((left + _MARGIN, top), shortened, _TEXT_COLOUR, _font())


@functools.cache
def _font() -> Font:
    """DejaVu Sans, which covers most alphabets, if it is installed; else Pillow's default font."""
    try:
        return ImageFont.truetype("DejaVuSans.ttf", _FONT_SIZE)
    except OSError, ImportError:
        return ImageFont.load_default(_FONT_SIZE)


@functools.cache
def _has_glyph(character: str) -> bool:
    if character.isascii():
        return character.isprintable()
    font = _font()
    if not character.isprintable() or not isinstance(font, ImageFont.FreeTypeFont):
        return False
    # U+FFFF is a noncharacter, so it is drawn as the font's placeholder.
    return bytes(font.getmask(character)) != bytes(font.getmask("\uffff"))
