"""The decisions by which a run decodes its files, and the image types that a header can state."""

import msgspec

# The image types that a header can state: a cross-section, another acquired image, or a value of `data.extra_images`.
SECTION, ACQUIRED = "sections", "acquired"
CAPTURE, LOCALISER, MASK, SCREEN = "secondary_captures", "localisers", "masks", "screens"
# The value of `data.extra_images` for files of any type that declare text in their pixels.
TEXT = "burned_in_text"
# Values of RescaleType with which spectral CT stores other quantities than Hounsfield units.
NOT_HOUNSFIELD = ("MGML", "Z_EFF", "ED", "EDW", "PCT")


class Reading(msgspec.Struct, frozen=True):
    """How a run decodes its files. Its history and its exports store these values.

    Attributes:
        plane: `data.plane`, the plane in which volumes are sliced; None to choose it by each volume's shape.
        applies_geometry: whether slices get one orientation and square pixels. If not, volumes are sliced axially.
        applies_profiles: whether embedded colour profiles are applied (`degan.data.colour_profiles`).
        ct_by_header: whether each CT file is scaled by its own window, instead of one range for all.
    """

    plane: str | None = None
    applies_geometry: bool = True
    applies_profiles: bool = True
    ct_by_header: bool = False

    def with_plane(self, plane: str | None) -> Reading:
        return msgspec.structs.replace(self, plane=plane)


# That of a new run, without `data.plane`.
DEFAULT = Reading()
