"""An .npz file in MedMNIST's format: `train_images`, `train_labels`, and the same for `val` and `test`.

Images are (n, H, W), (n, H, W, 3), or volumes (n, D, H, W), whose slices are the samples. Keras's names (`x_train`,
`y_train`) are read too. If a file has only `images` and `labels`, 10% of each class is held out.
`class_names`, as `degan generate` writes it, names the labels. Other arrays are columns (`npz_arrays`).
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import numpy as np
from PIL import Image

from degan.data import history, npz_arrays, overlap
from degan.data.base import ImageSource, Source, sha256_of
from degan.data.data_set import DIGEST_DIGITS, DataSet
from degan.data.dataset_summary import LeftOut
from degan.data.declared import UNUSED_PLANE, UNUSED_WINDOW, ClassMap, class_map
from degan.data.extras import BY_CODE
from degan.data.guesses import Guesses, name_repeating
from degan.data.history import History, Rules, SampleRecord
from degan.data.holdout import NONE_DRAWN, hold_out, independently
from degan.data.names import few, normal, shown
from degan.data.pixels import FLOATS, INTEGERS, RULE_OF_8_BITS, Ranges, pixels_of
from degan.errors import DataError
from degan.settings.schema.data import NONE, Data, Own

# Files that may accompany the archive.
_NOTES = re.compile(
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
        with os.scandir(root) as entries:
            for entry in entries:
                if entry.name.lower().endswith(".npz") and not entry.name.startswith("."):
                    archives.append(entry.name)
                elif not _NOTES.fullmatch(entry.name):
                    return None
    except OSError:
        return None
    if len(archives) > 1:
        raise DataError(
            f"data.root: {shown(root)} has several .npz files ({few(sorted(archives))}); set data.root to one of "
            f"them, or {BY_CODE}"
        )
    return root / archives[0] if archives else None


def _classes(labels: list[str], data: Data, where: str, left_out: LeftOut, rules: Rules) -> ClassMap:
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
    classes = class_map(data, counts, are_indices, by_value=rules == Rules.CURRENT)
    for label, reason in classes.reasons.items():
        left_out.add(reason, *[f"label {label}"] * counts[label])
    return classes


def _groups(contents: list[str], patients: list[str], joins_copies: bool = True) -> list[bytes]:
    """Return each image's group name, which a patient's images and duplicates share."""
    groups = [b"\0" + normal(who) if who else one.encode() for who, one in zip(patients, contents, strict=True)]
    if not joins_copies:
        return groups
    return overlap.joined(groups, contents, {group for group in groups if group.startswith(b"\0")})


def _held_out(
    numbers: list[int], contents: list[str], patients: list[str], fixed: list[bool | None], data: Data
) -> tuple[list[bool], str]:
    """Return whether each image is held out, and a description. Raises DataError if `data.group_by` allows none."""
    if data.is_private:
        names = _groups(contents, patients, joins_copies=False)
        return independently(names), "about a tenth of the patients, or images, is held out for testing"
    origin = "a tenth of each class is held out for testing"
    if any(patients):
        if any(is_test := hold_out(numbers, _groups(contents, patients), fixed, least=2)):
            return is_test, f"{origin}, by patient"
        if data.group_by is not None:
            raise DataError("data.group_by: no class has a second patient to hold out; add some, or set it to none")
    return hold_out(numbers, [content.encode() for content in contents], fixed, least=2), origin


def dataset(data: Data, file: Path) -> DataSet:
    """Build the dataset of an .npz file. Raises DataError if it is unreadable or invalid."""
    where = f"data.root: {shown(file)}"
    left_out = LeftOut()
    guesses = Guesses()
    if data.extra_images:
        raise DataError(f"data.extra_images: {shown(file)} has no headers that state image types; remove this setting")
    given = {"label_file": data.label_file, "file_column": data.file_column, "part_folders": data.part_folders}
    for key in (key for key, value in given.items() if value and value != NONE):
        raise DataError(f"data.{key}: {shown(file)} has no label list and no folders; set it to null")
    (images, labels, patients), is_test, valid, columns = npz_arrays.read(file, where, left_out, data, guesses)
    labels = labels if any(labels) else ["all"] * len(labels)

    before = history.of_run(data)
    ancestor = None if before else history.of_ancestor(data)
    inherited = set(history.inherited(data, before))
    rules = Rules.CURRENT if before is None else before.rules
    classes = _classes(labels, data, where, left_out, rules)
    kept = [number for number, label in enumerate(labels) if label in classes.numbers]
    numbers, patients = [classes.numbers[labels[one]] for one in kept], [patients[one] for one in kept]
    if data.group_by is None and not any(patients):
        name_repeating({name: [values[one] for one in kept] for name, values in columns.items()}, numbers, guesses)

    # Images in an archive have no names, so their digests identify them.
    contents = [history.hashed(images[number].tobytes()) for number in kept]
    matches = history.match(before or ancestor, contents, contents)
    is_test, origin, warnings = [is_test[number] for number in kept], "those of the file", list(classes.warnings)
    is_test_given = any(is_test)
    if data.is_external:
        is_test = [False] * len(is_test)
    elif not any(is_test):
        fixed = overlap.fixed_parts(matches.entries, contents, inherited, before is not None)
        is_test, origin = _held_out(numbers, contents, patients, fixed, data)
    else:
        is_test, moved = overlap.after_warm_start(is_test, contents, inherited, matches.entries, before is not None)
        are_copies = overlap.copies(
            contents, is_test, overlap.trained(contents, is_test) if rules == Rules.CURRENT else ()
        )
        warnings += [*moved, *overlap.leave_out([file.name] * sum(are_copies), left_out)]
        kept, numbers, is_test = (
            overlap.others(kept, are_copies),
            overlap.others(numbers, are_copies),
            overlap.others(is_test, are_copies),
        )
        contents, patients = overlap.others(contents, are_copies), overlap.others(patients, are_copies)
        matches = history.match(before, contents, contents)
    images, trained = images[kept], overlap.trained(contents, is_test)
    tested = [content for content, is_one in zip(contents, is_test, strict=True) if is_one]
    warnings += [*overlap.warnings(tested, trained, inherited, "test"), *overlap.of_patients(patients, is_test)]
    if all(is_test) or not (any(is_test) or data.is_external or isinstance(data.split, Own)):
        fix = NONE_DRAWN if data.is_private and not any(is_test) else "add some"
        raise DataError(f"{where} leaves no images for {'training' if any(is_test) else 'testing'}; {fix}")

    kind = FLOATS if images.dtype.kind == "f" else INTEGERS
    ranges = Ranges()
    if images.dtype != np.uint8:
        ranges.widen(kind, float(images.min()), float(images.max()))
    scales = ranges.scales(data.window, isinstance(data.split, Own)) | (
        before.scales if before and not data.window else {}
    )
    if images.dtype != np.uint8:
        images = np.stack([scales[kind].apply(image) for image in images])
    channels = data.channels or min(images.shape[-1], 3)

    entries = list(map(SampleRecord, contents, contents, numbers, is_test))
    content = [repr((classes.classes, entries)).encode()]
    digests = (sha256_of(content)[:DIGEST_DIGITS],)
    now = History(
        digests=digests,
        classes=classes.classes,
        channels=channels,
        scales=scales,
        entries=entries,
        version=rules,
        inherited=sorted(inherited),
    )
    now, changes = history.continued(before, now, matches)

    def source_of(volumes: np.ndarray, of_volumes: list[int], names: list[bytes], chosen: np.ndarray) -> Source:
        slices = volumes[chosen].reshape(-1, *volumes.shape[2:])
        of_slices = np.repeat(np.array(of_volumes)[chosen], volumes.shape[1])
        source = ArchiveSource(converted(slices, channels), of_slices, classes.classes)
        firsts: dict[bytes, int] = {}
        groups = np.array([firsts.setdefault(names[number], number) for number in chosen.tolist()], dtype=np.int64)
        source.data_digest = digests[0]
        source.groups = np.repeat(groups, volumes.shape[1])
        source.patient_keys = [names[number] for number in np.repeat(chosen, volumes.shape[1]).tolist()]
        return source

    def read(part: str) -> Source:
        return source_of(
            images,
            numbers,
            _groups(contents, patients, not data.is_private),
            np.flatnonzero(np.array(is_test) == (part == "test")),
        )

    valid_source = None
    if valid is not None:
        volumes = (
            valid.images
            if valid.images.dtype == np.uint8
            else np.stack([scales[kind].apply(one) for one in valid.images])
        )
        of_volumes = [classes.numbers.get(label or "all", -1) for label in valid.labels]
        left_out.add("validation image of a class that is not trained on", *[file.name] * of_volumes.count(-1))
        own = [history.hashed(volume.tobytes()) for volume in valid.images]
        are_copies = overlap.copies(own, [True] * len(own), inherited.union(contents))
        warnings += overlap.leave_out([file.name] * sum(are_copies), left_out)
        warnings += overlap.warnings(overlap.others(own, are_copies), trained, inherited, "validation")
        chosen = np.flatnonzero((np.array(of_volumes) >= 0) & ~np.array(are_copies))
        valid_source = source_of(volumes, of_volumes, _groups(own, valid.patients), chosen) if len(chosen) else None

    warnings = [*guesses.warnings, *dict.fromkeys(warnings)]
    return DataSet(
        read,
        parts=origin,
        values=scales[kind].rule(kind, "images") if kind in scales else RULE_OF_8_BITS,
        root=file,
        scales=scales,
        left_out=left_out,
        warnings=[
            *warnings,
            *[UNUSED_PLANE] * bool(data.plane),
            *([UNUSED_WINDOW] if data.window and not scales else []),
        ],
        content=lambda: content,
        history=now,
        changes=changes,
        valid=valid_source,
        proposed=guesses.proposed,
        files=len(kept) + (0 if valid is None else len(valid.labels)),
        is_test_given=is_test_given,
    )


class ArchiveSource(ImageSource):
    """One split of an archive; its images are cropped and resized as the files of a folder are."""

    def resized(self, image_size: int) -> Source:
        channels = self.sample_shape[0]
        if self.sample_shape[1:] == (image_size, image_size):
            return self
        pixels = converted(self._pixels.transpose(0, 2, 3, 1), channels, image_size)
        source = ArchiveSource(pixels, self.labels, self.classes)
        source.data_digest, source.groups = self.data_digest, self.groups
        return source


def converted(images: np.ndarray, channels: int, size: int | None = None) -> np.ndarray:
    """Convert uint8 (n, H, W, C) to (n, channels, H, W), cropped and resized to `size` if it is given."""
    if not len(images):
        return np.empty((0, channels, *((size, size) if size else images.shape[1:3])), np.uint8)
    if size is None and images.shape[-1] == channels:
        return images.transpose(0, 3, 1, 2)
    planes = images[..., 0] if images.shape[-1] == 1 else images
    return np.stack([pixels_of(Image.fromarray(np.ascontiguousarray(one)), channels, {}, size) for one in planes])
