"""How a run has turned its data into samples: all that is needed to treat one more file alike.

Training infers some of this from the whole dataset, such as the range of 16-bit images. A model keeps what was
inferred, so a prediction never depends on the files beside its own. What a run has not recorded stays unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec

from degan.data.custom.sample import FREE
from degan.data.dataset_summary import Found
from degan.data.folder.reading import FIRST, LATEST
from degan.data.history import History
from degan.data.pixels import CT, HOUNSFIELD, OWN_RANGE, RULE_OF_8_BITS, WIDE, Scale
from degan.settings.schema.data import Data, Own

# Who has made the samples: degan of a folder or an .npz file, degan of a built-in dataset, or the user's `dataset`.
Origin = Literal["files", "built_in", "dataset"]
EIGHT_BITS = "8 bits"


class Preprocessing(msgspec.Struct, frozen=True, kw_only=True):
    """The steps from an image to a sample, in their order; None for a step that is not taken.

    Attributes:
        ranges: by the kind of values, those that become black and white. An image of another kind has no known range,
            but `free` floats of a dataset stay as they are, and `DICOM values` have that of their file.
        window: `data.window`, where the ranges are declared and not inferred.
        kinds: of a custom dataset, whether it gave `8 bits` and `free` floats; None where that is unknown.
        plane, reading: as of `degan.data.folder.reading.Reading`; `reading` is None where it is unknown.
        jpeg_draft: the side that Pillow's `draft` gets, so that a large JPEG is decoded at a fraction of its size.
        orientation, background, mode: the image is turned upright, put on this colour, and converted to this mode.
        crop, size, resize: its largest central square is resampled to this side with this filter.
        mean, std: a sample is `(pixels - mean) / std` for pixels from 0 to 255, with its channels first.
    """

    origin: Origin
    ranges: dict[str, tuple[float, float]] = {}
    window: tuple[float, float] | None = None
    kinds: tuple[str, ...] | None = None
    plane: Literal["axial", "coronal", "sagittal"] | None = None
    reading: Annotated[int, msgspec.Meta(ge=FIRST, le=LATEST)] | None = None
    jpeg_draft: int | None = None
    orientation: Literal["exif"] | None = None
    background: Literal["white"] | None = None
    mode: Literal["L", "RGB"] | None = None
    crop: Literal["centre"] | None = None
    size: int | None = None
    resize: Literal["lanczos", "bilinear"] | None = None
    mean: float | None = None
    std: float | None = None

    @property
    def scales(self) -> dict[str, Scale]:
        """The ranges as the readers take them."""
        return {kind: Scale(*ends) for kind, ends in self.ranges.items() if kind != EIGHT_BITS}

    def with_window(self, window: tuple[float, float]) -> Preprocessing:
        """The same with one range for all values of more than 8 bits, as `data.window` declares it."""
        kinds = (*WIDE, FREE) if self.origin == "dataset" else (*WIDE, OWN_RANGE)
        narrow = {kind: ends for kind, ends in self.ranges.items() if kind == EIGHT_BITS}
        return msgspec.structs.replace(self, window=window, ranges=narrow | dict.fromkeys(kinds, window))


def of_run(
    data: Data, sample_shape: tuple[int, ...], history: History | None, found: Found | None, is_current: bool
) -> Preprocessing:
    """The preprocessing of a run, by its settings and the records of one worker.

    Args:
        history, found: None where the folder lacks them, as that of a study's organiser does.
        is_current: without a history, whether the sites are known to read DICOM and NIfTI by today's rules.
    """
    origin: Origin = "files" if data.name == "folder" else "dataset" if data.name == "own" else "built_in"
    scales = dict(history.scales) if history else _stored_scales(found.scales if found else {})
    reading = history.reading if history else LATEST if is_current else None
    if origin == "files" and isinstance(data.split, Own) and history is None and is_current:
        # The organiser has read no data, but every site scales CT so.
        scales.setdefault(CT, HOUNSFIELD)

    steps = Preprocessing(origin=origin, ranges={kind: (one.low, one.high) for kind, one in scales.items()})
    if origin == "dataset" and sample_shape and found is not None:
        rules = found.values.split("; ")
        has_8_bits = RULE_OF_8_BITS in rules
        has_free = FREE in scales or len(rules) > has_8_bits + len(scales)
        steps = msgspec.structs.replace(steps, kinds=(*[EIGHT_BITS] * has_8_bits, *[FREE] * has_free))
    if len(sample_shape) == 3 and sample_shape[0] in (1, 3) and steps.kinds != (FREE,):
        size = data.size if origin == "dataset" else sample_shape[1]
        is_known = origin != "dataset" or steps.kinds is not None
        steps = msgspec.structs.replace(
            steps,
            ranges={EIGHT_BITS: (0.0, 255.0)} | steps.ranges,
            plane=data.plane,
            reading=reading if origin == "files" else LATEST,
            jpeg_draft=2 * sample_shape[1] if origin == "files" else None,
            orientation="exif",
            background="white",
            mode="L" if sample_shape[0] == 1 else "RGB",
            crop="centre" if size else None,
            size=size,
            resize=None if not size else "bilinear" if origin == "built_in" else "lanczos",
            mean=127.5 if is_known else None,
            std=127.5 if is_known else None,
        )
    return steps.with_window(data.window) if data.window else steps


def _stored_scales(texts: Mapping[str, str]) -> dict[str, Scale]:
    """The scales of a run that is older than its history. Its summary has them as `0 to 4095`, in six digits."""
    scales = {}
    for kind, text in texts.items():
        low, _, high = text.partition(" to ")
        try:
            scales[kind] = Scale(float(low), float(high))
        except ValueError:
            continue
    return scales
