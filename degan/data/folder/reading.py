"""The rules by which DICOM and NIfTI files become samples. A run keeps the version of its first start, in its history.

| version | rules |
| --- | --- |
| 1 | DICOM as it is stored, NIfTI in axial slices, no spacing; CT by each file's window; every type of image |
| 2 | one orientation and square pixels (`geometry`); one range for all CT, and acquired images only (`medical`) |

A change of the pixels or of the choice of samples needs a new version.
"""

from __future__ import annotations

from typing import NamedTuple

FIRST, LATEST = 1, 2

# What a header says that its image is: a cross-section, another acquired image, or a value of `data.extra_images`.
SECTION, ACQUIRED = "sections", "acquired"
CAPTURE, LOCALISER, MASK, SCREEN = "secondary_captures", "localisers", "masks", "screens"


class Reading(NamedTuple):
    """How a run reads its files: the version of the rules, and `data.plane`."""

    version: int = LATEST
    plane: str | None = None

    @property
    def is_first(self) -> bool:
        return self.version == FIRST


# That of a new run without `data.plane`.
DEFAULT = Reading()
