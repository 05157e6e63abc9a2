"""The interface of an image format that Pillow does not read, and the metadata that a scan of any image gives."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec
import numpy as np

from degan.data.folder.reading import ACQUIRED, Reading
from degan.data.formats import EIGHT_BITS, Format
from degan.data.history import short_hash
from degan.data.names import normal
from degan.data.pixels import WIDE_KINDS, Ranges, Scale

# The header fields that `data.group_by` may name.
IDENTIFIERS = ("PatientID", "StudyInstanceUID", "SeriesInstanceUID")


class ValueRange(msgspec.Struct, frozen=True, array_like=True):
    """The lowest and highest value of a decoded image, whether its bands are constant, and if it is grey in RGB."""

    low: float
    high: float
    is_constant: bool
    looks_grey: bool = False


class ImageMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of one image file.

    Attributes:
        marks: the file's `ImageFile.marks` when it was scanned.
        digest: 16 hex digits over samples of its bytes (`sampled_digest`).
        kind: the kind of its values (`degan.data.pixels.kind_of`).
        size: (width, height) as stored; as displayed, if its header states an orientation.
        is_animation: whether it holds more than one image.
        values: the range of its values; None if the image was not decoded.
        frames: its number of frames or slices; 0 for a file that is not an image, such as a report.
        blank: the indices of the constant slices.
        identifiers: a hash of each of `IDENTIFIERS`, or "" if the header lacks it; empty if the format has none.
        window: the display window (lowest, highest) of a CT image; else None.
        has_text: whether the header says that text is burned into the pixels.
        image_type: as in `degan.data.folder.reading`.
        planes: the distinct planes of its frames; empty if the file states no orientation.
        is_transformed: whether decoding reorients, stretches or remaps its pixels; the dataset's digest says so.
        other_unit: the RescaleType of a CT image that gets the Hounsfield range, for lack of a window, although it
            states another unit; else "".
        header_format: how its header scales its values; None if it does not.
        losses: what decoding discards, as in `degan.data.discarded`.
        pixels: a pixel digest that duplicates share even if their headers differ; "" for a blank or a large ordinary
            image.
        has_profile: whether it has a colour profile that changes its pixels.
    """

    marks: tuple[int, ...]
    digest: str
    kind: str
    size: tuple[int, int]
    is_animation: bool
    values: ValueRange | None
    frames: int = 1
    blank: tuple[int, ...] = ()
    identifiers: tuple[str, ...] = ()
    window: tuple[float, float] | None = None
    has_text: bool = False
    image_type: str = ACQUIRED
    planes: tuple[str, ...] = ()
    is_transformed: bool = False
    pixels: str = ""
    other_unit: str = ""
    header_format: Format | None = None
    losses: tuple[str, ...] = ()
    has_profile: bool = False

    @property
    def format(self) -> Format:
        return self.header_format or Format(self.kind if self.kind in WIDE_KINDS else EIGHT_BITS, planes=self.planes)


class ScanRequest(NamedTuple):
    """An open file with its `ImageMetadata.marks` and `digest`. With `must_decode`, all its values must be read."""

    path: Path
    stream: BinaryIO
    marks: tuple[int, ...]
    digest: str
    reading: Reading
    must_decode: bool


class ImageFormat(NamedTuple):
    """The functions that read one format. They may raise any exception for a damaged file.

    Attributes:
        images: takes the scale of each kind of value and the numbers of some frames. Yields each frame as uint8
            (height, width) or (height, width, 3), with its pixel aspect ratio.
        values: returns the values as (frames, height, width[, channels]).
        value_versions: like `values`, for each version of them that a converter to another format may write.
        is_volume: whether the frames may be cut along any axis.
        has_signature: whether the first 132 bytes of a file without a known suffix have this format.
        extremes: returns the lowest and the highest value, if the header may scale them to 8 bits.
        family_name: returns the patient's family name or "", if the header identifies the patient.
    """

    suffixes: tuple[str, ...]
    scan: Callable[[ScanRequest], ImageMetadata]
    images: Callable[[Path, dict[str, Scale], list[int], Reading], Iterable[tuple[np.ndarray, float]]]
    values: Callable[[Path], np.ndarray]
    value_versions: Callable[[Path], Iterable[np.ndarray]]
    is_volume: bool = False
    has_signature: Callable[[bytes], bool] | None = None
    extremes: Callable[[Path], tuple[float, float]] | None = None
    family_name: Callable[[Path], str] | None = None


def ranges_of(files: Iterable[ImageMetadata]) -> Ranges:
    """Return the extremes of the decoded files."""
    ranges = Ranges()
    for metadata in files:
        if metadata.values:
            ranges.widen(metadata.kind, metadata.values.low, metadata.values.high)
    return ranges


def hash_identifier(value: str) -> str:
    """Hash a patient ID or a UID; "" if it is empty."""
    return short_hash(normal(value.strip())) if value.strip() else ""
