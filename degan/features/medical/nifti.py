"""NIfTI volumes, read with nibabel. Each slice is a sample, oriented like a DICOM image (`geometry`).

A volume is sliced in the plane `data.plane`. By default, thick slices and thin slabs keep their acquisition plane, and
other volumes are sliced axially. A single slice stays one slice. Only the first volume of a time series is used.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from degan.data.base import sha256_of
from degan.data.discarded import EXTRA_CHANNEL
from degan.data.extras import import_extra
from degan.data.folder.image_format import ImageFormat, ImageMetadata, ScanRequest, ValueRange
from degan.data.folder.reading import ACQUIRED, DEFAULT, MASK, SECTION, Reading
from degan.data.pixels import COLOUR, FLOATS, GREY, INTEGERS, Scale
from degan.features.medical.geometry import AXIAL, PLANES, SliceView, view_of

# NIFTI_INTENT_LABEL and NIFTI_INTENT_NEURONAME: each value is the index of a label.
_LABEL_INTENTS = (1002, 1003)
# A slice is thick if its voxels are at least this many times as long as they are wide.
_THICK_SLICE_RATIO = 1.5
# A volume is a slab if it is at least this many times as wide as it is deep.
_SLAB_RATIO = 4


class Volume(NamedTuple):
    """The slices of a file, starting from inferior, anterior or the patient's right.

    Attributes:
        slices: (slices, height, width), or uint8 (slices, height, width, 3); scaled by the header's slope.
        kind: the kind of the values (`degan.data.pixels`).
        is_series: whether the file has more volumes than this one.
        view: the plane and pixel aspect ratio of `slices`, which are already reoriented.
        image_type: as in `degan.data.folder.reading`.
        is_transformed: whether the slices differ from the plain axial ones.
        has_alpha: whether the file has a fourth colour channel, which `slices` lacks.
    """

    slices: np.ndarray
    kind: str
    is_series: bool
    view: SliceView
    image_type: str
    is_transformed: bool
    has_alpha: bool


def read(path: Path, reading: Reading = DEFAULT) -> Volume:
    """Read a file. nibabel may raise any exception."""
    image = _nibabel().load(path, mmap=False)
    if not hasattr(image, "affine") or len(image.shape) < 2:
        raise ValueError("it holds no volume")
    stored = np.atleast_3d(image.dataobj[(...,) + (0,) * (len(image.shape) - 3)])

    plain = _axial_slices(stored, image.affine)
    slices, view = _slices(stored, image.affine, reading.plane) if reading.applies_geometry else (plain, SliceView())
    # Both are views of one array.
    is_transformed = view.aspect != 1 or slices.__array_interface__ != plain.__array_interface__
    is_mask = int(image.header["intent_code"]) in _LABEL_INTENTS
    image_type = MASK if is_mask else SECTION if len(slices) > 1 else ACQUIRED
    is_series = any(length > 1 for length in image.shape[3:])
    return Volume(
        *_to_finite_real(slices), is_series, view, image_type, is_transformed, "A" in (stored.dtype.names or ())
    )


def images(
    path: Path, scales: dict[str, Scale], numbers: list[int], reading: Reading
) -> Iterator[tuple[np.ndarray, float]]:
    """Yield these slices as uint8 (height, width) or (height, width, 3), each with its pixel aspect ratio."""
    volume = read(path, reading)
    for index in numbers:
        image_slice = volume.slices[index]
        scale = scales.get(volume.kind)
        yield np.ascontiguousarray(scale.apply(image_slice) if scale else image_slice), volume.view.aspect


def scan(request: ScanRequest) -> ImageMetadata:
    slices, kind, is_series, view, image_type, is_transformed, has_alpha = read(request.path, request.reading)
    blank = tuple(number for number, one in enumerate(slices) if one.min() == one.max())
    values = ValueRange(float(slices.min()), float(slices.max()), len(blank) == len(slices))
    size = view.size(slices.shape[2], slices.shape[1])
    planes = (view.plane,) if view.plane else ()
    metadata = ImageMetadata(request.marks, request.digest, kind, size, is_series, values, len(slices), blank)
    pixels = "" if values.is_constant else sha256_of([slices])[:16]
    losses = (EXTRA_CHANNEL,) if has_alpha else ()
    return msgspec.structs.replace(
        metadata, image_type=image_type, planes=planes, is_transformed=is_transformed, pixels=pixels, losses=losses
    )


def _values(path: Path) -> np.ndarray:
    return read(path).slices


FORMAT = ImageFormat((".nii", ".nii.gz"), scan, images, _values, lambda path: [_values(path)], is_volume=True)


def _nibabel() -> Any:
    return import_extra("nibabel", "NIfTI files")


def _slices(values: np.ndarray, affine: np.ndarray, plane: str | None) -> tuple[np.ndarray, SliceView]:
    """Reorient the stored values to (slices, height, width), and return them with their plane and aspect ratio."""
    # (axis of the array, axis of the patient), in millimetres. NIfTI's x and y are opposite to DICOM's.
    steps = affine[:3, :3].T * (-1, -1, 1)
    lengths = np.linalg.norm(steps, axis=1)
    directions = steps / np.where(lengths > 0, lengths, 1)[:, None]
    extents = lengths * values.shape

    if values.shape.count(1) == 1:
        slice_axis = values.shape.index(1)
    elif plane is None and lengths.max() >= _THICK_SLICE_RATIO * np.median(lengths):
        slice_axis = int(lengths.argmax())
    elif plane is None and np.median(extents) >= _SLAB_RATIO * extents.min():
        slice_axis = int(extents.argmin())
    else:
        slice_axis = int(np.abs(directions[:, PLANES.index(plane or AXIAL)]).argmax())
    columns, rows = (axis for axis in range(3) if axis != slice_axis)
    view = view_of([*directions[columns], *directions[rows]], lengths[[rows, columns]].tolist())

    slices = view.apply(values.transpose(slice_axis, rows, columns), rows_axis=1)
    is_reversed = view.plane and directions[slice_axis, PLANES.index(view.plane)] < 0
    return slices[::-1] if is_reversed else slices, SliceView(view.plane, aspect=view.aspect)


def _axial_slices(values: np.ndarray, affine: np.ndarray) -> np.ndarray:
    """Slice axially in nibabel's canonical orientation; a single slice stays as it is stored."""
    if values.shape[2] > 1 or values.shape[:2] == (1, 1):
        values = _nibabel().apply_orientation(values, _nibabel().io_orientation(affine))[::-1, ::-1]
    return values.transpose(2, 1, 0)


def _to_finite_real(values: np.ndarray) -> tuple[np.ndarray, str]:
    """Convert values of any dtype to finite real numbers, and return them with their kind."""
    if values.dtype.names:
        return np.stack([values[band] for band in "RGB"], axis=-1), COLOUR
    if values.dtype.kind == "c":
        values = np.abs(values)
    if values.dtype.kind == "f":
        # Some tools write NaN outside their mask.
        is_finite = np.isfinite(values)
        values = np.where(is_finite, values, values[is_finite].min() if is_finite.any() else 0)
    is_integral = values.dtype.kind in "ui" or bool((values == values.round()).all())
    return values, GREY if values.dtype == np.uint8 else INTEGERS if is_integral else FLOATS
