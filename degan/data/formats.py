"""The formats of a model's training images: what `degan.data.scaling` needs to scale other formats in the same way."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from degan.data.pixels import FILE_RANGE, FLOATS, INTEGERS

# Further kinds of values, besides those of `degan.data.pixels`. Here, FILE_RANGE is DICOM with a window or a VOI LUT.
EIGHT_BITS = "8 bits"
WINDOWED_8_BITS = "8-bit DICOM with a window"
STORED_BITS = "DICOM without a window"
# The kinds of more than 8 bits whose range comes from each file's header.
HEADER_KINDS = (FILE_RANGE, STORED_BITS)


class Format(NamedTuple):
    """The format of one file or array.

    Attributes:
        header_range: the linear range that its header gives to all frames; None if there is none.
        has_window: whether its header has a display window or a VOI LUT.
        is_inverted: whether it is MONOCHROME1.
        planes: the planes of its slices; empty if it states no orientation.
        has_other_unit: whether it is CT without a window whose RescaleType is not HU.
    """

    kind: str
    header_range: tuple[float, float] | None = None
    has_window: bool = False
    is_inverted: bool = False
    planes: tuple[str, ...] = ()
    has_other_unit: bool = False

    @classmethod
    def of_array(cls, array: np.ndarray) -> Format:
        return cls(EIGHT_BITS if array.dtype == np.uint8 else FLOATS if array.dtype.kind == "f" else INTEGERS)


class Formats(msgspec.Struct, frozen=True, kw_only=True):
    """The formats of a dataset.

    Attributes:
        kinds: the kinds of its values.
        header_range: the range that all files of `HEADER_KINDS` share; None if they differ, or if there are none.
        inverted: the distinct values of `Format.is_inverted`.
        planes: the planes of the files that state one.
        has_details: False for a run that recorded only its ranges. `EIGHT_BITS` and `FILE_RANGE` then stand for files
            with and without a window, and the three fields above are unknown.
        has_all_sites: False if further sites, whose formats are unknown, have trained the model.
    """

    kinds: tuple[str, ...]
    header_range: tuple[float, float] | None = None
    inverted: tuple[bool, ...] = ()
    planes: tuple[str, ...] = ()
    has_details: bool = True
    has_all_sites: bool = True

    @classmethod
    def of(cls, files: Collection[Format]) -> Formats:
        return cls.union(
            [
                cls(kinds=(one.kind,), header_range=one.header_range, inverted=(one.is_inverted,), planes=one.planes)
                for one in set(files)
            ]
        )

    @classmethod
    def union(cls, parts: Sequence[Formats | None]) -> Formats:
        """Combine the formats of several datasets; None stands for a dataset whose formats are unknown."""
        known = [one for one in parts if one is not None]
        ranges = {one.header_range for one in known if one.uses_headers}
        return cls(
            kinds=tuple(sorted({kind for one in known for kind in one.kinds})),
            header_range=ranges.pop() if len(ranges) == 1 else None,
            inverted=tuple(sorted({value for one in known for value in one.inverted})),
            planes=tuple(sorted({plane for one in known for plane in one.planes})),
            has_details=all(one.has_details for one in known),
            has_all_sites=all(one is not None and one.has_all_sites for one in parts),
        )

    @property
    def uses_headers(self) -> bool:
        """Whether some files are of `HEADER_KINDS`."""
        return any(kind in self.kinds for kind in HEADER_KINDS)

    def lacks(self, other: Formats) -> tuple[set[str], set[str]]:
        """Return the kinds and the planes of `other` that are known not to be among these."""
        merged = {} if self.has_details else {WINDOWED_8_BITS: EIGHT_BITS, STORED_BITS: FILE_RANGE}
        kinds = {kind for kind in other.kinds if merged.get(kind, kind) not in self.kinds}
        return kinds, set(other.planes) - set(self.planes) if self.planes else set()
