"""An .npz file in MedMNIST's format: `train_images`, `train_labels`, and the same for `val` and `test`.

Images are (n, H, W), (n, H, W, 3), or volumes (n, D, H, W), whose slices are the samples. Keras's names (`x_train`,
`y_train`) are read too. If a file has only `images` and `labels`, 10% of each class is held out.
`class_names`, as `degan generate` writes it, names the labels. Other arrays are columns (`npz_arrays`).
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike
from PIL import Image

from degan.data import generated, history, npz_arrays, train_test
from degan.data.base import ImageSource, Source, sha256_of
from degan.data.data_set import DIGEST_DIGITS, DataSet
from degan.data.dataset_summary import LeftOut, Unsettled
from degan.data.declared import UNUSED_PLANE, UNUSED_WINDOW, ClassMap, class_map
from degan.data.discarded import EXTRA_CHANNEL, GREYED, Discarded
from degan.data.extras import BY_CODE
from degan.data.formats import Format, Formats
from degan.data.guesses import Guesses, question_id_columns
from degan.data.holdout import EMPTY_HOLDOUT_HINT
from degan.data.names import few, shown
from degan.data.pixels import FLOATS, INTEGERS, RULE_OF_8_BITS, Ranges, shows_colour, to_pixels
from degan.data.preprocessing import Preprocessing
from degan.data.proportions import ImageSize, Proportions
from degan.data.scaling import Scaling
from degan.data.train_test import COPY, MIN_TEST_IMAGES, Past, SampleTable, SplitRules
from degan.errors import DataError
from degan.settings.schema.data import NONE, Data, Fit, Own

# Files that may accompany the archive.
_SIDECAR_FILES = re.compile(
    r"\..*|.*\.(txt|md|csv|json|ya?ml|pdf|py|ipynb)|license|readme|thumbs\.db|desktop\.ini|__macosx", re.IGNORECASE
)
_MAX_CLASSES = 100_000


def find(root: Path) -> Path | None:
    """Return `root` if it is an .npz file, or the only .npz file in a folder without images; else None.

    Raises:
        DataError: the folder has several.
    """
    if not root.is_dir():
        return root if root.suffix.lower() == ".npz" and root.is_file() else None
    archives = []
    try:
        samples = generated.whole_entries(root)
        with os.scandir(root) as entries:
            for entry in entries:
                if entry.name in samples:
                    continue
                if entry.name.lower().endswith(".npz") and not entry.name.startswith("."):
                    archives.append(entry.name)
                elif not _SIDECAR_FILES.fullmatch(entry.name):
                    return None
    except OSError:
        return None
    if len(archives) > 1:
        raise DataError(
            f"data.root: {shown(root)} has several .npz files ({few(sorted(archives))}); set data.root to one of "
            f"them, or {BY_CODE}"
        )
    return root / archives[0] if archives else None


def _map_classes(labels: list[str], data: Data, where: str, left_out: LeftOut) -> ClassMap:
    """Map the labels onto the classes. Raises DataError."""
    counts = dict(zip(*(one.tolist() for one in np.unique(labels, return_counts=True)), strict=True))
    are_indices = all(label.isdecimal() and int(label) < _MAX_CLASSES for label in counts)
    if are_indices:
        counts = {str(number): counts.get(str(number), 0) for number in range(max(map(int, counts)) + 1)}
        declared = data.class_names
        is_from_one = [count > 0 for count in counts.values()] == [False, *[True] * len(declared)]
        if is_from_one and not data.label_map and not any(map(str.isdecimal, declared)):
            raise DataError(
                f"{where} has the labels 1 to {len(declared)}, but the indices of data.classes start at 0; map them "
                f"with data.label_map: {{1: {declared[0]}, ...}}"
            )
    classes = class_map(data, counts, are_indices)
    for label, reason in classes.reasons.items():
        left_out.add(reason, *[f"label {label}"] * counts[label])
    return classes


def _describe_holdout(unit: str, has_patients: bool, data: Data) -> str:
    """Describe a hold-out by `Assignment.unit`. Raises DataError if it ignores `data.group_by`."""
    if not unit:
        return "about a tenth of the patients, or images, is held out for testing"
    if unit != "patient" and has_patients and data.group_by is not None:
        raise DataError("data.group_by: no class has a second patient to hold out; add some, or set it to none")
    return "a tenth of each class is held out for testing" + (", by patient" if unit == "patient" else "")


def dataset(data: Data, file: Path) -> DataSet:
    """Build the dataset of an .npz file. Raises DataError if it is unreadable or invalid."""
    where = f"data.root: {shown(file)}"
    left_out = LeftOut()
    guesses = Guesses()
    if data.extra_images:
        raise DataError(f"data.extra_images: {shown(file)} has no headers that state image types; remove this setting")
    unsupported = {"label_file": data.label_file, "file_column": data.file_column, "part_folders": data.part_folders}
    for key in (key for key, value in unsupported.items() if value and value != NONE):
        raise DataError(f"data.{key}: {shown(file)} has no label list and no folders; set it to null")
    (images, labels, patients, origins), is_test, valid, columns = npz_arrays.read(file, where, left_out, data, guesses)
    labels = labels if any(labels) else ["all"] * len(labels)

    before = history.load_for_run(data)
    past = Past.load(data, before)
    classes = _map_classes(labels, data, where, left_out)
    kept_indices = [number for number, label in enumerate(labels) if label in classes.numbers]
    class_ids = [classes.numbers[labels[one]] for one in kept_indices]
    patients = [patients[one] for one in kept_indices]
    if data.group_by is None and not any(patients):
        question_id_columns(
            {name: [values[one] for one in kept_indices] for name, values in columns.items()}, class_ids, data, guesses
        )

    contents = [history.short_hash(images[number].tobytes()) for number in kept_indices]
    samples = SampleTable.unnamed(contents, class_ids, patients, file.name)
    is_test_given = any(is_test[number] for number in kept_indices)
    if is_test_given or data.is_one_part:
        samples = samples._replace(given=[is_test[number] and not data.is_one_part for number in kept_indices])
    rules = SplitRules(
        data.is_private, independent_skips_inherited=True, min_test=MIN_TEST_IMAGES, always_joins_copies=True
    )
    parts = train_test.assign(samples, past, rules)
    origin = "those of the file" if samples.given is not None else _describe_holdout(parts.unit, any(patients), data)
    left_out.add(COPY, *parts.copies)
    kept_indices = [kept_indices[position] for position in parts.kept]
    images, samples, is_test = images[kept_indices], parts.samples, parts.is_test
    warnings = [*classes.warnings, *parts.warnings, *train_test.patient_warnings(samples.patients, is_test)]
    if all(is_test) or not (any(is_test) or data.is_one_part or data.folds or isinstance(data.split, Own)):
        fix = EMPTY_HOLDOUT_HINT if data.is_private and not any(is_test) else "add some"
        raise DataError(f"{where} leaves no images for {'training' if any(is_test) else 'testing'}; {fix}")

    kind = FLOATS if images.dtype.kind == "f" else INTEGERS
    ranges = Ranges()
    if images.dtype != np.uint8:
        ranges.widen(kind, float(images.min()), float(images.max()))
    scales = ranges.scales(data.window, isinstance(data.split, Own)) | (
        before.scales if before and not data.window else {}
    )
    if not data.window and (problem := ranges.ct_without_window(scales)):
        warnings.append(Unsettled(problem))
    array_format = Format.of_array(images)
    remarks = LeftOut()
    if (model := Preprocessing.of_evaluated_model(data)) is not None:
        scaling = Scaling.of(model, array_format)
        for remark in scaling.evaluation_remarks(lambda: ranges[kind], scales.get(kind)):
            remarks.add(remark, file.name)
        scales |= {} if scaling.scale is None else {kind: scaling.scale}
    if images.dtype != np.uint8:
        images = np.stack([scales[kind].apply(image) for image in images])
    channels = data.channels or min(images.shape[-1], 3)

    content = [repr((classes.classes, parts.entries)).encode()]
    digest = sha256_of(content)[:DIGEST_DIGITS]
    decoding = {
        "scales": scales,
        "is_checked": before is None or before.is_checked,
        "formats": Formats.of([array_format]),
    }
    current = past.record(digest, parts.entries, classes=classes.classes, channels=channels, **decoding)
    current, changes = history.update_history(before, current)

    def source_of(volumes: np.ndarray, volume_labels: list[int], names: list[bytes], chosen: np.ndarray) -> Source:
        slices = volumes[chosen].reshape(-1, *volumes.shape[2:])
        slice_labels = np.repeat(np.array(volume_labels)[chosen], volumes.shape[1])
        source = ArchiveSource(convert_images(slices, channels), slice_labels, classes.classes, data.fit)
        group_ids: dict[bytes, int] = {}
        groups = np.array([group_ids.setdefault(names[number], number) for number in chosen.tolist()], dtype=np.int64)
        source.data_digest = digest
        source.groups = np.repeat(groups, volumes.shape[1])
        source.patient_keys = [names[number] for number in np.repeat(chosen, volumes.shape[1]).tolist()]
        return source

    def read(part: str) -> Source:
        chosen = np.flatnonzero(np.array(is_test) == (part == "test"))
        groups = samples.groups if data.is_private else samples.joined(samples.groups)
        source = source_of(images, samples.labels, groups, chosen)
        source.origins = np.repeat(np.array(origins, object)[kept_indices][chosen], images.shape[1])
        return source

    valid_source = None
    if valid is not None:
        volumes = (
            valid.images
            if valid.images.dtype == np.uint8
            else np.stack([scales[kind].apply(one) for one in valid.images])
        )
        volume_labels = [classes.numbers.get(label or "all", -1) for label in valid.labels]
        left_out.add("validation image of a class that is not trained on", *[file.name] * volume_labels.count(-1))
        valid_digests = [history.short_hash(volume.tobytes()) for volume in valid.images]
        listed = SampleTable.unnamed(valid_digests, volume_labels, valid.patients, file.name)
        validated = train_test.assign_validation(listed, parts, past)
        left_out.add(COPY, *validated.copies)
        warnings += validated.warnings
        if chosen := [position for position in validated.kept if volume_labels[position] >= 0]:
            valid_source = source_of(volumes, volume_labels, listed.joined(listed.groups), np.array(chosen))

    count, _, height, width, stored_channels = images.shape
    discarded = Discarded()
    frames = (Image.fromarray(frame) for volume in images for frame in volume)
    losses = [
        *([EXTRA_CHANNEL] if stored_channels == 4 else []),
        *([GREYED] if stored_channels > channels == 1 and any(map(shows_colour, frames)) else []),
    ]
    discarded.add(file.name, losses, count)
    proportions = Proportions([ImageSize(file.name, width, height)] * count, data)
    warnings = [*guesses.warnings, *dict.fromkeys(warnings), *proportions.warnings(), *discarded.warnings()]
    return DataSet(
        read,
        parts=origin,
        values=scales[kind].rule(kind, "images") if kind in scales else RULE_OF_8_BITS,
        root=file,
        proportions=proportions,
        scales=scales,
        left_out=left_out,
        warnings=[
            *warnings,
            *([UNUSED_PLANE] if data.plane else []),
            *([UNUSED_WINDOW] if data.window and not scales else []),
        ],
        content=lambda: content,
        history=current,
        changes=changes,
        valid=valid_source,
        proposed=guesses.proposed,
        files=len(kept_indices) + (0 if valid is None else len(valid.labels)),
        is_test_given=is_test_given,
        remarks=lambda: remarks,
    )


class ArchiveSource(ImageSource):
    """One split of an archive; its images are made square as the files of a folder are."""

    def __init__(self, pixels: np.ndarray, labels: ArrayLike, classes: Sequence[str], fit: Fit) -> None:
        super().__init__(pixels, labels, classes)
        self._fit = fit

    def resized(self, image_size: int) -> Source:
        channels = self.sample_shape[0]
        if self.sample_shape[1:] == (image_size, image_size):
            return self
        pixels = convert_images(self._pixels.transpose(0, 2, 3, 1), channels, image_size, self._fit)
        source = ArchiveSource(pixels, self.labels, self.classes, self._fit)
        source.data_digest, source.groups, source.origins = self.data_digest, self.groups, self.origins
        return source


def convert_images(images: np.ndarray, channels: int, size: int | None = None, fit: Fit = "crop") -> np.ndarray:
    """Convert uint8 (n, H, W, C) to (n, channels, H, W), as squares of `size` if it is given."""
    if not len(images):
        return np.empty((0, channels, *((size, size) if size else images.shape[1:3])), np.uint8)
    if size is None and images.shape[-1] == channels:
        return images.transpose(0, 3, 1, 2)
    planes = images[..., 0] if images.shape[-1] == 1 else images
    opened = (Image.fromarray(np.ascontiguousarray(one)) for one in planes)
    return np.stack([to_pixels(image, channels, {}, size, fit=fit) for image in opened])
