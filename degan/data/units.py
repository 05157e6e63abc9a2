"""The units of images with more than 8 bits, in which a generator's samples are written.

Training maps a window of the values to -1..1, and `Units.restore` is the inverse. Data has units only if one window
holds for all its images. The ranges in which 8-bit images are commonly stored, such as floats from 0 to 1, are none.
"""

from collections.abc import Collection
from typing import Literal

import msgspec
import numpy as np

from degan.data.custom.sample import UNSCALED
from degan.data.formats import EIGHT_BITS, HEADER_KINDS, WINDOWED_8_BITS
from degan.data.pixels import CT, FILE_RANGE, FLOATS, INTEGERS
from degan.data.preprocessing import Preprocessing

# The array of an .npz file of samples that holds `Units.window`.
WINDOW_KEY = "window"
_8_BIT_RANGES = ((0, 1), (-1, 1), (0, 255))

DType = Literal["uint16", "int16", "int32", "float32"]
_INTEGER_TYPES: tuple[DType, ...] = ("uint16", "int16", "int32")


class Units(msgspec.Struct, frozen=True):
    """How a generator's outputs map to the values of its training data.

    Attributes:
        window: the values that -1 and 1 stand for; descending for MONOCHROME1, which the training has inverted.
        dtype: the type in which samples are stored.
    """

    window: tuple[float, float]
    dtype: DType

    def restore(self, samples: np.ndarray) -> np.ndarray:
        """Convert floats in [-1, 1] to these units; values outside are clipped, and NaN counts as -1."""
        black, white = self.window
        values = black + (np.nan_to_num(samples.astype(np.float64), nan=-1.0).clip(-1, 1) + 1) / 2 * (white - black)
        restored: np.ndarray = (values if self.dtype == "float32" else np.rint(values)).astype(self.dtype)
        return restored

    def __str__(self) -> str:
        return "{} in the training data's units, window {:.10g} to {:.10g}".format(self.dtype, *self.window)


def units_of(steps: Preprocessing, scaled_kinds: Collection[str]) -> Units | None:
    """Return the units of a run's images; None for 8 bits, for several windows, and if the run does not record them.

    Args:
        scaled_kinds: the kinds of values that a custom dataset has returned and that were scaled.
    """
    if steps.formats is not None:
        kinds: Collection[str] = steps.formats.kinds
    elif steps.origin == "dataset":
        kinds = {*scaled_kinds, *(steps.kinds or ())}
    else:
        # The formats are private, or only the sites know them; a declared window holds for all.
        kinds = (FILE_RANGE,) if steps.window and steps.origin == "files" else ()

    windows = {_window_of(steps, kind) for kind in kinds}
    inverted = set(steps.formats.inverted if steps.formats else ())
    if len(windows) != 1 or len(inverted) > 1 or (window := windows.pop()) is None or window in _8_BIT_RANGES:
        return None
    return Units(window[::-1] if True in inverted else window, _dtype_of(kinds, *window))


def has_wide_files(steps: Preprocessing) -> bool:
    """Whether some training files are known to have values beyond 8 bits, whatever their windows."""
    kinds = set(steps.formats.kinds if steps.formats else ()) - {EIGHT_BITS, WINDOWED_8_BITS}
    return any(_window_of(steps, kind) not in _8_BIT_RANGES for kind in kinds)


def _window_of(steps: Preprocessing, kind: str) -> tuple[float, float] | None:
    """The window of all images of a kind; None for 8 bits, and if each file has its own."""
    if kind in (EIGHT_BITS, WINDOWED_8_BITS):
        return None
    shared = steps.formats.header_range if steps.formats and kind in HEADER_KINDS else None
    return steps.window or steps.ranges.get(kind) or shared


def _dtype_of(kinds: Collection[str], low: float, high: float) -> DType:
    # DICOM's rescaled values may be fractions. Rounding keeps the training's 256 levels only in a wide window.
    may_round = {*kinds} <= {INTEGERS, CT} or (high - low >= 255 and not {FLOATS, UNSCALED} & {*kinds})
    fitting = (one for one in _INTEGER_TYPES if np.iinfo(one).min <= low and high <= np.iinfo(one).max)
    return next(fitting, "float32") if may_round else "float32"
