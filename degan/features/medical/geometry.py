"""Orients a slice in the radiological convention, however it is stored.

| plane | right of the image | top of the image |
| --- | --- | --- |
| axial | the patient's left | anterior |
| coronal | the patient's left | superior |
| sagittal | posterior | superior |

Directions are in DICOM's patient coordinates: x to the patient's left, y to posterior, z to superior. They move with
the patient, so prone and feet-first scans need no special rule. An oblique slice is flipped and rotated by multiples of
90 degrees to the nearest of these views, without resampling.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

# Indexed by the plane's normal axis (x, y, z).
PLANES = SAGITTAL, CORONAL, AXIAL = "sagittal", "coronal", "axial"
# The directions of the image's right and bottom.
_DISPLAY_AXES = {
    SAGITTAL: ((0, 1, 0), (0, 0, -1)),
    CORONAL: ((1, 0, 0), (0, 0, -1)),
    AXIAL: ((1, 0, 0), (0, 1, 0)),
}
# The tolerance for square pixels, because headers round their spacings.
_ASPECT_TOLERANCE = 1e-3


class SliceView(NamedTuple):
    """The transform from a stored slice to its display orientation.

    Attributes:
        plane: the anatomical plane; "" if the file gives no directions.
        is_transposed: whether rows and columns are exchanged.
        steps: the step of the rows and of the columns after transposing; -1 flips.
        aspect: a pixel's height divided by its width, after transposing.
    """

    plane: str = ""
    is_transposed: bool = False
    steps: tuple[int, int] = (1, 1)
    aspect: float = 1.0

    @property
    def is_as_stored(self) -> bool:
        return self == SliceView(self.plane)

    def apply(self, values: np.ndarray, rows_axis: int = 0) -> np.ndarray:
        """Transpose and flip the axes `rows_axis` and `rows_axis + 1`."""
        values = values.swapaxes(rows_axis, rows_axis + 1) if self.is_transposed else values
        return np.flip(values, tuple(rows_axis + axis for axis, step in enumerate(self.steps) if step < 0))

    def size(self, width: int, height: int) -> tuple[int, int]:
        """Return the displayed (width, height) of a stored slice, in square pixels of the finer spacing."""
        width, height = (height, width) if self.is_transposed else (width, height)
        return round(width / min(self.aspect, 1)), round(height * max(self.aspect, 1))


def view_of(directions: Sequence[float], spacing: Sequence[float]) -> SliceView:
    """Return the display transform of a slice. Missing or invalid directions and spacings are ignored.

    Args:
        directions: three numbers along a row, then three along a column, as in ImageOrientationPatient.
        spacing: the distance between the rows and between the columns, as in PixelSpacing.
    """
    has_spacing = len(spacing) == 2 and all(0 < length < math.inf for length in spacing)
    aspect = spacing[0] / spacing[1] if has_spacing else 1.0
    aspect = 1.0 if abs(aspect - 1) < _ASPECT_TOLERANCE else aspect
    if len(directions) != 6 or not all(map(math.isfinite, directions)):
        return SliceView(aspect=aspect)

    right = directions[:3]
    down = directions[3:]
    normal = [abs(right[axis - 2] * down[axis - 1] - right[axis - 1] * down[axis - 2]) for axis in range(3)]
    if not any(normal):
        return SliceView(aspect=aspect)
    plane = PLANES[normal.index(max(normal))]

    to_right, to_bottom = _DISPLAY_AXES[plane]
    as_stored = _dot(down, to_bottom), _dot(right, to_right)
    transposed = _dot(right, to_bottom), _dot(down, to_right)
    is_transposed = sum(map(abs, transposed)) > sum(map(abs, as_stored))
    rows, columns = (1 if cosine >= 0 else -1 for cosine in (transposed if is_transposed else as_stored))
    return SliceView(plane, is_transposed, (rows, columns), 1 / aspect if is_transposed else aspect)


def _dot(one: Sequence[float], other: Sequence[float]) -> float:
    return sum(a * b for a, b in zip(one, other, strict=True))
