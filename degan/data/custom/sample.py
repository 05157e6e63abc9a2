"""Converts one sample of a custom dataset (a PIL image, an array or a tensor) into the networks' input.

| given | becomes |
| --- | --- |
| a PIL image of any mode | as its file in an image folder (`degan.data.pixels`), but without its colour profile |
| an array height x width, or height x width x 1, 3 or 4, of bytes or booleans | the same as a PIL image |
| such an array of wider integers, or of floats with its channels last | -1 to 1, by the rule of `degan.data.pixels` |
| any other array or tensor | -1 to 1 for bytes; otherwise unchanged |
"""

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from PIL import Image

from degan.data.base import to_floats
from degan.data.discarded import EXTRA_CHANNEL, GREYED, losses_of
from degan.data.pixels import COLOUR, FLOATS, GREY, INTEGERS, Scale, kind_of, make_upright, to_pixels, to_square
from degan.settings.schema.data import Fit

# Two more kinds of values: 8-bit data that is not a PIL image, and floats that are not rescaled.
BYTES, UNSCALED = "bytes", "free"
EIGHT_BITS = (GREY, COLOUR, BYTES)
# Pillow's weights of red, green and blue for conversion to greyscale.
_LUMA = np.array([0.299, 0.587, 0.114], dtype=np.float32)


class ParsedSample(NamedTuple):
    """A sample before scaling.

    Attributes:
        values: an upright PIL image, or an array: (values,), (channels, height, width), or with `is_last` (height,
            width, channels).
        is_last: whether the channels come last.
    """

    kind: str
    values: Image.Image | np.ndarray
    is_last: bool = False

    @property
    def shape(self) -> tuple[int, ...]:
        """(values,) or (channels, height, width). Alpha does not count as a channel."""
        if isinstance(self.values, Image.Image):
            return 3 if self.kind == COLOUR else 1, self.values.height, self.values.width
        if self.is_last:
            height, width, channels = self.values.shape
            return min(channels, 3), height, width
        return self.values.shape

    @property
    def numbers(self) -> np.ndarray:
        """The values before any scaling; 0 to 255 for 8 bits."""
        if isinstance(self.values, Image.Image) and self.kind in EIGHT_BITS:
            return to_pixels(self.values, self.shape[0], {})
        return np.asarray(self.values)

    def losses(self, channels: int | None) -> list[str]:
        """What a conversion to these channels discards, as in `degan.data.discarded`."""
        greyed = [GREYED] if channels == 1 and len(self.shape) == 3 and self.shape[0] == 3 else []
        if isinstance(self.values, Image.Image):
            return [*losses_of(self.values), *greyed]
        return [*([EXTRA_CHANNEL] if self.is_last and self.values.shape[2] == 4 else []), *greyed]

    def fit_and_convert(self, size: int | None, channels: int | None, fit: Fit) -> ParsedSample:
        """Make an image a square of `size`, and convert it to grey if `channels` is 1.

        Raises ValueError for a non-image.
        """
        if size is None and channels is None:
            return self
        if len(self.shape) != 3 or (channels and self.shape[0] not in (1, 3)):
            raise ValueError(f"it is {format_shape(self.shape)}, but data.size and data.channels apply only to images")
        out_channels = 1 if channels == 1 else self.shape[0]
        if isinstance(self.values, Image.Image) and self.kind in EIGHT_BITS:
            pixels = to_pixels(self.values, out_channels, {}, size, fit=fit)
            image = Image.fromarray(pixels[0] if out_channels == 1 else pixels.transpose(1, 2, 0))
            return ParsedSample(kind_of(image.mode), image)

        planes = np.asarray(self.values, dtype=np.float32)
        planes = planes[None] if planes.ndim == 2 else planes.transpose(2, 0, 1)[:3] if self.is_last else planes
        if out_channels < len(planes):
            planes = np.tensordot(_LUMA, planes, axes=1)[None]
        if size is not None:
            # The range of other values is not known yet, and the padding must not widen it.
            black = 0.0 if self.kind == BYTES else float(planes.min())
            squares = (
                to_square(Image.fromarray(one), size, fit, Image.Resampling.BILINEAR, black=black) for one in planes
            )
            planes = np.stack([np.asarray(square) for square in squares])
        return ParsedSample(self.kind, planes.round().astype(np.uint8) if self.kind == BYTES else planes)

    def tensor(self, shape: tuple[int, ...], scales: dict[str, Scale]) -> torch.Tensor:
        """Return the sample as float32 of `shape`. A greyscale image is expanded to 3 channels if necessary.

        Args:
            shape: the common shape of the dataset's samples.
            scales: the scale for each kind of value with more than 8 bits.
        """
        if isinstance(self.values, Image.Image):
            return to_floats(np.array(to_pixels(self.values, shape[0], scales)))
        values = scales[self.kind].floats(self.values) if self.kind in scales else self.values
        if self.is_last:
            if values.shape[2] == 4:
                alpha = (values[..., 3:] + 1) / 2
                values = values[..., :3] * alpha + (1 - alpha)
            values = values.transpose(2, 0, 1)
        if values.shape != shape:
            values = np.broadcast_to(values, shape)
        # Copy, because torch warns about read-only arrays.
        return to_floats(np.array(values)) if self.kind == BYTES else torch.from_numpy(np.array(values, np.float32))


def common(one: tuple[int, ...], other: tuple[int, ...]) -> tuple[int, ...] | None:
    """Return the common shape of two samples, with 3 channels if only one is colour; None if they are incompatible."""
    if one == other:
        return one
    is_compatible = len(one) == len(other) == 3 and one[1:] == other[1:] and {one[0], other[0]} == {1, 3}
    return (3, *one[1:]) if is_compatible else None


def read(given: Any) -> ParsedSample:
    """Parse a sample of a dataset.

    Raises:
        TypeError: it is not an image, or a numeric array or tensor.
        ValueError: its shape is invalid or ambiguous.
        OSError: Pillow cannot read the image.
    """
    if isinstance(given, Image.Image):
        return ParsedSample(kind_of(given.mode), make_upright(given))
    is_tensor = isinstance(given, torch.Tensor)
    if is_tensor:
        given = given.detach().cpu()
        given = given.float() if given.is_floating_point() else given
    array = np.asarray(given)
    if array.dtype.kind not in "buif":
        kind = "complex" if array.dtype.kind == "c" else type(given).__name__
        fix = "; open the file with PIL.Image.open" if isinstance(given, str | Path) else ""
        raise TypeError(f"a {kind} is not a tensor, array or image{fix}")
    if array.ndim not in (1, 2, 3) or not array.size:
        shape = format_shape(array.shape) or "a single value"
        raise ValueError(f"it is {shape}; expected a vector, or channels x height x width")
    is_last = array.ndim == 3 and _is_channels_last(array.shape, is_tensor)
    is_image = is_last or (array.ndim == 2 and not is_tensor)
    if is_image and array.dtype.kind == "b":
        array = array.astype(np.uint8) * 255
    if is_image and array.dtype == np.uint8:
        image = Image.fromarray(np.ascontiguousarray(array.squeeze(2) if array.shape[2:] == (1,) else array))
        return ParsedSample(kind_of(image.mode), image)
    if is_last:
        return ParsedSample(FLOATS if array.dtype.kind == "f" else INTEGERS, array, is_last)
    kind = BYTES if array.dtype == np.uint8 else INTEGERS if is_image and array.dtype.kind in "ui" else UNSCALED
    return ParsedSample(kind, array[None] if array.ndim == 2 else array)


def _is_channels_last(shape: tuple[int, ...], is_tensor: bool) -> bool:
    """Whether the channels come last. Raises ValueError if that is ambiguous, or if a tensor has them last."""
    first, middle, last = shape
    if last > 4 or min(first, middle) == 1 or (is_tensor and first <= 4):
        return False
    if is_tensor:
        raise ValueError(
            f"it is {format_shape(shape)}, but a tensor must have its channels first; use permute(2, 0, 1)"
        )
    if last == 2 or (first <= 4 and last > 1):
        raise ValueError(
            f"it is {format_shape(shape)}; expected channels x height x width, or 1, 3 or 4 channels at the end"
        )
    return True


def format_shape(shape: tuple[int, ...]) -> str:
    """Format (3, 32, 32) as "3 x 32 x 32"."""
    return " x ".join(map(str, shape))
