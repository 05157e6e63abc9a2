"""The versioned rules for decoding files. A run's history pins the version of its first start.

| version | rules |
| --- | --- |
| 1 | DICOM as it is stored, NIfTI in axial slices, no spacing; CT by each file's window; every type of image |
| 2 | one orientation and square pixels (`geometry`); one range for all CT, and acquired images only (`header_rules`) |
| 3 | embedded colour profiles are applied (`degan.data.colour_profiles`) |
| 4 | no files that declare burned-in text; a site uses the window that its CT files share; `degan.data.readiness` |

Any change to the pixels or to the selection of samples needs a new version.
"""

from __future__ import annotations

from typing import NamedTuple

FIRST, WITHOUT_PROFILES, UNCHECKED, LATEST = 1, 2, 3, 4

# The image types that a header can state: a cross-section, another acquired image, or a value of `data.extra_images`.
SECTION, ACQUIRED = "sections", "acquired"
CAPTURE, LOCALISER, MASK, SCREEN = "secondary_captures", "localisers", "masks", "screens"
# The value of `data.extra_images` for files of any type that declare text in their pixels.
TEXT = "burned_in_text"
# Values of RescaleType with which spectral CT stores other quantities than Hounsfield units.
NOT_HOUNSFIELD = ("MGML", "Z_EFF", "ED", "EDW", "PCT")


class Reading(NamedTuple):
    """How a run decodes its files: the version of the rules, and `data.plane`."""

    version: int = LATEST
    plane: str | None = None

    @property
    def is_first(self) -> bool:
        return self.version == FIRST

    @property
    def applies_profiles(self) -> bool:
        return self.version > WITHOUT_PROFILES


# The rules of a new run without `data.plane`.
DEFAULT = Reading()
