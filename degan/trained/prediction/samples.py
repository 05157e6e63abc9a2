"""Converts a file, an array row or a dataset item into samples, with the same functions that training uses.

Whatever training infers from the dataset comes from the model's `Preprocessing` (`degan.data.scaling`). If that lacks
something that a file needs, the file is refused.
"""

import functools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

from degan.data import npz
from degan.data.archives.member import open_file
from degan.data.array_files import StoredArray
from degan.data.base import resize, to_floats
from degan.data.custom import sample
from degan.data.custom.sample import UNSCALED, format_shape
from degan.data.dataset_summary import LeftOut
from degan.data.discarded import EXTRA_CHANNEL
from degan.data.folder import header_rules
from degan.data.folder.check import read_extremes, read_metadata
from degan.data.folder.image_format import ImageMetadata
from degan.data.folder.parts import BLANK, NO_IMAGE
from degan.data.folder.source import decode_file
from degan.data.folder.tree import ImageFile
from degan.data.formats import EIGHT_BITS, Format
from degan.data.npz_arrays import as_volumes
from degan.data.pixels import COLOUR, CT, INTEGERS, WIDE_KINDS
from degan.data.proportions import FITTED
from degan.data.scaling import UNCHANGED, Extremes, Scaling
from degan.errors import DataError
from degan.storage.artifacts.description import Description

DATASET_HINT = "give your function dataset a parameter root, and name its file with --code"
_WINDOW_HINT = "give the values that are black and white, as --window LOW HIGH"
# Narrower slices are channels that were mistaken for a side.
_MIN_WIDTH = 8

# Pairs of a name suffix ("" if the file or row has only one sample) and a float32 sample of `sample_shape`.
Samples = Iterator[tuple[str, torch.Tensor]]


class Preprocessor:
    """Makes the samples of one model. Its methods raise DataError, or what a reader raises for a damaged file.

    Args:
        remarks: collects warnings about files that are still predicted.
        left_out: collects what training would skip too.

    Attributes:
        has_scaled: whether one of the model's value ranges has been used to scale an input.
        kinds_by_site: the kinds of values that were scaled by the range of one site (`Preprocessing.by_site`).
    """

    def __init__(self, description: Description, remarks: LeftOut, left_out: LeftOut) -> None:
        self._shape, self._steps, self._kind = description.sample_shape, description.preprocessing, description.kind
        self._data = description.experiment().data
        self._remarks, self._left_out = remarks, left_out
        self.has_scaled = False
        self.kinds_by_site: set[str] = set()

    def read_file(self, path: Path, file: ImageFile, name: str) -> Samples:
        """Yield the image of a file, or each of its frames or slices."""
        if len(self._shape) != 3:
            raise DataError(f"the model takes no images; give its inputs as arrays in an .npz file, or {DATASET_HINT}")
        if self._steps.origin == "dataset":
            if file.reader is not None:
                raise DataError(f"the model's data was read by your code; {DATASET_HINT}")
            with open_file(path, file.member) as stream, Image.open(stream) as image:
                yield "", self.read_item(image, name)
            return

        reading = self._steps.decoding
        metadata = read_metadata(path, file, reading)
        frames = self._frames(metadata, name)
        if not frames:
            return
        self._note_differences(metadata, name)
        scaling = self._scaling(metadata.format, functools.partial(read_extremes, path, file, metadata), name)
        side = self._square_side(min(metadata.size))
        pixels = decode_file(path, file, frames, (self._shape[0], side, side), scaling.scales, reading, self._steps.fit)
        for frame, one in zip(frames, pixels, strict=True):
            yield str(frame) if metadata.frames > 1 else "", self._to_sample(one)

    def check_array(self, array: StoredArray) -> None:
        """Refuse an array whose rows are not samples."""
        summary = f"{array.key or 'it'} is {format_shape(array.shape)} {array.dtype}"
        if self._steps.origin == "dataset":
            return
        if len(self._shape) != 3:
            width = 2 if self._kind == "recommender" else self._shape[0]
            if array.shape[1:] != (width,) or array.dtype.kind not in "uif":
                raise DataError(f"{summary}; expected n x {width} numbers")
            return
        if len(array.shape) == 3 and array.shape[0] == self._shape[0] == 3:
            raise DataError(f"{summary}: one colour image, or three grey ones; make it 1 x 3 x H x W, or 3 x 1 x H x W")
        forms = "expected n x H x W, with 1, 3 or 4 channels before H or after W, or volumes n x D x H x W"
        try:
            *_, height, width, _ = as_volumes(np.zeros((1, *array.shape[1:]), array.dtype), "").shape
        except DataError:
            raise DataError(f"{summary}; {forms}") from None
        if width < min(_MIN_WIDTH, height):
            raise DataError(f"{summary}; {forms}")

    def read_row(self, row: np.ndarray, name: str) -> Samples:
        """Yield the sample in a row of an array that has passed `check_array`, or each slice of a volume."""
        if row.dtype.kind == "f" and not np.isfinite(row).all():
            raise DataError("it has values that are not finite (NaN or infinity)")
        if self._steps.origin == "dataset":
            yield "", self.read_item(row, name)
            return
        if len(self._shape) != 3:
            if self._kind == "recommender" and not ((row >= 0) & (row < self._shape) & (row % 1 == 0)).all():
                raise DataError(f"expected a user's and a film's index, below {self._shape[0]} and {self._shape[1]}")
            yield "", torch.from_numpy(row.astype(np.float32))
            return

        (slices,) = as_volumes(row[None], "")
        scale = self._scaling(Format.of_array(slices), functools.partial(_extremes, slices), name).scale
        slices = slices if scale is None else scale.apply(slices)
        self._note_channels(slices.shape[-1] > 1, name)
        self._note_losses(slices.shape[1:3], [EXTRA_CHANNEL] if slices.shape[-1] == 4 else [], name)
        if len(slices) > 1:
            self._remarks.add(f"read as volumes of {len(slices):,} slices, with a prediction for each", name)
        side = self._square_side(min(slices.shape[1:3]))
        for number, one in enumerate(npz.convert_images(slices, self._shape[0], side, self._steps.fit)):
            yield str(number) if len(slices) > 1 else "", self._to_sample(one)

    def read_item(self, given: Any, name: str) -> torch.Tensor:
        """Preprocess a sample in the format that a custom dataset returns."""
        whole = sample.read(given)
        parsed = whole.fit_and_convert(self._data.size, self._data.channels, self._steps.fit)
        self._note_losses(whole.shape[1:] if self._data.size else (), whole.losses(self._data.channels), name)
        kind = EIGHT_BITS if parsed.kind in sample.EIGHT_BITS else parsed.kind
        known = self._steps.kinds
        if known is not None and kind not in known and kind not in WIDE_KINDS:
            expected = "floats that it has scaled itself" if UNSCALED in known else "other values"
            found = "8-bit values" if kind == EIGHT_BITS else "floats of no known range"
            raise DataError(
                f"it has {found}, and your dataset gave {expected}; give samples as it does, or {DATASET_HINT}"
            )
        if sample.common(parsed.shape, self._shape) != self._shape:
            raise DataError(
                f"it is {format_shape(parsed.shape)}, and your dataset gave {format_shape(self._shape)}; "
                f"convert it as your dataset does, or {DATASET_HINT}"
            )
        values = np.asarray(parsed.numbers)
        if not np.isfinite(values).all():
            raise DataError("it has values that are not finite (NaN or infinity)")
        if kind in WIDE_KINDS:
            self._scaling(Format(kind), functools.partial(_extremes, values), name)
        self.has_scaled |= kind in self._steps.scales
        return parsed.tensor(self._shape, self._steps.scales)

    def _frames(self, metadata: ImageMetadata, name: str) -> list[int]:
        plane = self._steps.plane
        if not metadata.frames:
            self._left_out.add(NO_IMAGE, name)
        elif plane and set(metadata.planes) - {plane}:
            raise DataError(f"it is {' and '.join(metadata.planes)}, and the model is for {plane} slices")
        self._left_out.add(BLANK, *[name] * len(metadata.blank))
        return [number for number in range(metadata.frames) if number not in metadata.blank]

    def _note_differences(self, metadata: ImageMetadata, name: str) -> None:
        """Record how a file differs from the model's samples."""
        self._note_channels(metadata.kind == COLOUR, name)
        self._note_losses(metadata.size, metadata.losses, name)
        if metadata.is_animation:
            self._remarks.add("with several pages or volumes, of which only the first is used", name)
        if metadata.image_type in header_rules.REASONS:
            self._remarks.add(f"of the type {header_rules.REASONS[metadata.image_type]}", name)

    def _scaling(self, new: Format, extremes: Extremes, name: str) -> Scaling:
        """Choose the scaling of one input, and record its remarks. Raises DataError if it has no known range."""
        scaling = Scaling.of(self._steps, new)
        if scaling.is_missing and new.kind == CT:
            raise DataError(f"it is CT, {scaling.why_missing}; {_WINDOW_HINT}")
        if scaling.is_missing:
            low, high = extremes()
            had_8_bits = self._steps.formats is not None and self._steps.formats.kinds == (EIGHT_BITS,)
            if not (had_8_bits and new.kind == INTEGERS and UNCHANGED.low <= low and high <= UNCHANGED.high):
                raise DataError(f"it has {new.kind} from {low:g} to {high:g}, {scaling.why_missing}; {_WINDOW_HINT}")
            self._remarks.add(f"integers within {UNCHANGED}, and taken as the training's 8-bit values", name)
            scaling = Scaling(self._steps, new, UNCHANGED)

        for remark in scaling.remarks(extremes, "--window"):
            self._remarks.add(remark, name)
        self.has_scaled |= scaling.scale is not None and scaling.source != EIGHT_BITS
        self.kinds_by_site |= {scaling.source}.intersection(self._steps.by_site)
        return scaling

    def _note_channels(self, has_colour: bool, name: str) -> None:
        if has_colour and self._shape[0] == 1:
            self._remarks.add("in colour, and converted to greyscale for the model", name)
        if not has_colour and self._shape[0] == 3:
            self._remarks.add("grey, and given to a model that takes colour images", name)

    def _note_losses(self, sides: Sequence[int], losses: Sequence[str], name: str) -> None:
        if len(set(sides)) > 1:
            self._remarks.add(FITTED[self._steps.fit], name)
        for loss in losses:
            self._remarks.add(loss, name)

    def _square_side(self, image_side: int) -> int:
        """Return the side of the reader's square. Images of a built-in dataset are resized afterwards."""
        return image_side if self._steps.origin == "built_in" else self._shape[1]

    def _to_sample(self, pixels: np.ndarray) -> torch.Tensor:
        return to_floats(np.array(resize(np.array(pixels[None]), self._shape[1])[0]))


def _extremes(values: np.ndarray) -> tuple[float, float]:
    return float(values.min()), float(values.max())
