"""Records how a run converted its data into samples, so that new files can be preprocessed identically.

Training infers some of this from the whole dataset, such as the range of 16-bit images. A model stores what was
inferred, so a prediction never depends on the other input files. What a run did not record stays unknown.
"""

from collections.abc import Mapping
from typing import Literal

import msgspec

from degan.data.custom.sample import UNSCALED
from degan.data.dataset_summary import DatasetSummary
from degan.data.folder.reading import DEFAULT, Reading
from degan.data.formats import EIGHT_BITS, Format, Formats
from degan.data.history import History
from degan.data.pixels import CT, FILE_RANGE, HOUNSFIELD, RULE_OF_8_BITS, WIDE_KINDS, Scale
from degan.settings.schema.data import Data, Fit, Own, RunData

# Where the samples came from: a folder or .npz file, a built-in dataset, or the user's `dataset`.
Origin = Literal["files", "built_in", "dataset"]


class Preprocessing(msgspec.Struct, frozen=True, kw_only=True):
    """The steps from an image to a sample, in order; None for a step that is skipped.

    Attributes:
        ranges: the values that map to black and white, for each kind of value. `degan.data.scaling` has the rules
            for other kinds. A custom dataset's `free` floats are unchanged.
        formats: the formats of the training images; None if they are unknown, and for a custom dataset.
        by_site: the kinds whose range is that of one site; other sites have trained, or may have, with their own.
        window: `data.window`, if the ranges are declared instead of inferred.
        kinds: for a custom dataset, which of `8 bits` and `free` floats it returned; None if that is unknown.
        plane, applies_geometry, ct_by_header: as in `degan.data.folder.reading.Reading`.
        jpeg_draft: the size passed to Pillow's `draft`, which decodes a large JPEG at a fraction of its size.
        orientation, colour_profile, background, mode: the image is rotated upright, converted from its embedded profile
            to this one, composited on this colour, and converted to this mode.
        fit, size, resize: it becomes a square of this side, as `data.fit` says, with this filter.
        crop: the square that `fit: crop` takes.
        aspect: for a generator of stretched images, the width of its samples divided by their height.
        mean, std: a sample is `(pixels - mean) / std` for pixels from 0 to 255, with its channels first.
    """

    origin: Origin
    ranges: dict[str, tuple[float, float]] = {}
    formats: Formats | None = None
    by_site: tuple[str, ...] = ()
    window: tuple[float, float] | None = None
    kinds: tuple[str, ...] | None = None
    plane: Literal["axial", "coronal", "sagittal"] | None = None
    applies_geometry: bool = True
    ct_by_header: bool = False
    jpeg_draft: int | None = None
    orientation: Literal["exif"] | None = None
    colour_profile: Literal["sRGB"] | None = None
    background: Literal["white"] | None = None
    mode: Literal["L", "RGB"] | None = None
    fit: Fit = "crop"
    crop: Literal["centre"] | None = None
    size: int | None = None
    resize: Literal["lanczos", "bilinear"] | None = None
    aspect: float | None = None
    mean: float | None = None
    std: float | None = None

    @property
    def decoding(self) -> Reading:
        """How the model's files are decoded."""
        applies_profiles = self.colour_profile is not None or self.origin == "dataset"
        return Reading(self.plane, self.applies_geometry, applies_profiles, self.ct_by_header)

    @property
    def scales(self) -> dict[str, Scale]:
        """The ranges in the form that the decoders take."""
        return {kind: Scale(*bounds) for kind, bounds in self.ranges.items() if kind != EIGHT_BITS}

    @classmethod
    def of_evaluated_model(cls, data: Data) -> Preprocessing | None:
        """Return `RunData.preprocessing`, with the data's window; None if the data determines its own scaling."""
        if not isinstance(data, RunData) or not data.preprocessing:
            return None
        steps = msgspec.json.decode(data.preprocessing, type=cls)
        return steps.with_window(data.window) if data.window else steps

    def with_window(self, window: tuple[float, float]) -> Preprocessing:
        """Return a copy with one range for all values of more than 8 bits, as `data.window` declares it."""
        kinds = (*WIDE_KINDS, UNSCALED) if self.origin == "dataset" else (*WIDE_KINDS, FILE_RANGE)
        ranges_8_bit = {kind: bounds for kind, bounds in self.ranges.items() if kind == EIGHT_BITS}
        return msgspec.structs.replace(
            self, window=window, by_site=(), ranges=ranges_8_bit | dict.fromkeys(kinds, window)
        )


def derive_for_run(
    data: Data, sample_shape: tuple[int, ...], history: History | None, found: DatasetSummary | None, is_current: bool
) -> Preprocessing:
    """Derive a run's preprocessing from its settings and one worker's records.

    Args:
        history, found: the worker's history and dataset summary; None if the run folder lacks them, as a study
            organiser's folder does.
        is_current: without a history, whether the sites are known to use one range for all CT.
    """
    origin: Origin = "files" if data.name == "folder" else "dataset" if data.name == "own" else "built_in"
    scales = dict(history.scales) if history else _parse_scales(found.scales if found else {})
    decoding = history.decoding if history and origin == "files" else DEFAULT
    is_organiser = isinstance(data.split, Own) and history is None and is_current
    if origin == "files" and is_organiser and "window" not in data.per_site:
        # The organiser has read no data. A study that has CT but no `data.window` scales it this way at every site.
        scales.setdefault(CT, HOUNSFIELD)

    steps = Preprocessing(
        origin=origin, fit=data.fit, ranges={kind: (one.low, one.high) for kind, one in scales.items()}
    )
    if origin == "built_in" and len(sample_shape) == 3:
        steps = msgspec.structs.replace(steps, formats=Formats.of([Format(EIGHT_BITS)]))
    if origin == "dataset" and sample_shape and found is not None:
        rules = found.values.split("; ")
        has_8_bits = RULE_OF_8_BITS in rules
        has_unscaled = UNSCALED in scales or len(rules) > has_8_bits + len(scales)
        steps = msgspec.structs.replace(
            steps, kinds=(*([EIGHT_BITS] if has_8_bits else []), *([UNSCALED] if has_unscaled else []))
        )
    if len(sample_shape) == 3 and sample_shape[0] in (1, 3) and steps.kinds != (UNSCALED,):
        size = data.size if origin == "dataset" else sample_shape[1]
        is_known = origin != "dataset" or steps.kinds is not None
        steps = msgspec.structs.replace(
            steps,
            ranges={EIGHT_BITS: (0.0, 255.0)} | steps.ranges,
            plane=data.plane,
            applies_geometry=decoding.applies_geometry,
            ct_by_header=decoding.ct_by_header,
            jpeg_draft=2 * sample_shape[1] if origin == "files" else None,
            orientation="exif",
            colour_profile="sRGB" if origin != "dataset" and decoding.applies_profiles else None,
            background="white",
            mode="L" if sample_shape[0] == 1 else "RGB",
            crop="centre" if size and data.fit == "crop" else None,
            size=size,
            resize=None if not size else "bilinear" if origin == "built_in" else "lanczos",
            mean=127.5 if is_known else None,
            std=127.5 if is_known else None,
        )
    return steps.with_window(data.window) if data.window else steps


def recorded_formats(history: History | None, found: DatasetSummary | None) -> Formats | None:
    """Return the formats of one worker's files; None if its records do not show them."""
    if history is not None and history.formats is not None:
        return history.formats
    return None if found is None else parse_formats(found.values)


def parse_formats(rules: str) -> Formats | None:
    """Recover the kinds of values from `DatasetSummary.values`, their only record in earlier runs and exports."""
    kinds = {EIGHT_BITS if rule.startswith(RULE_OF_8_BITS) else rule.partition(", ")[0] for rule in rules.split("; ")}
    is_known = kinds <= {EIGHT_BITS, FILE_RANGE, CT, *WIDE_KINDS}
    return Formats(kinds=tuple(sorted(kinds)), has_details=False) if is_known else None


def _parse_scales(texts: Mapping[str, str]) -> dict[str, Scale]:
    """Parse the scales of a run that predates histories. Its summary has them as `0 to 4095`, to six digits."""
    scales = {}
    for kind, text in texts.items():
        low, _, high = text.partition(" to ")
        try:
            scales[kind] = Scale(float(low), float(high))
        except ValueError:
            continue
    return scales
