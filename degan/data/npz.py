"""An .npz file as MedMNIST has it: `train_images`, `train_labels`, and the same for `val` and `test`.

Images are (n, H, W), (n, H, W, 3), or volumes (n, D, H, W), whose slices are the samples. Keras's names (`x_train`,
`y_train`) are read too. A file with `images` and `labels` alone has a tenth of each class held out.
`class_names`, as `degan generate` writes it, names the labels.
"""

from __future__ import annotations

import contextlib
import os
import re
import zipfile
import zlib
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from degan.data import history
from degan.data.base import ImageSource, Source, sha256_of
from degan.data.data_set import DIGEST_DIGITS, DataSet
from degan.data.dataset_summary import LeftOut
from degan.data.declared import UNUSED_PLANE, UNUSED_WINDOW, class_map
from degan.data.extras import BY_CODE
from degan.data.folder.part_names import role
from degan.data.history import Entry, History
from degan.data.holdout import hold_out
from degan.data.names import few, reason_of, shown
from degan.data.pixels import FLOATS, INTEGERS, RULE_OF_8_BITS, Ranges, pixels_of
from degan.errors import DataError
from degan.settings.schema.data import NONE, Data, Own

_KINDS = dict.fromkeys(("images", "image", "imgs", "x", "data"), "images") | dict.fromkeys(
    ("labels", "label", "y", "targets"), "labels"
)
# Files that may lie beside the archive.
_NOTES = re.compile(
    r"\..*|.*\.(txt|md|csv|json|ya?ml|pdf|py|ipynb)|license|readme|thumbs\.db|desktop\.ini|__macosx", re.IGNORECASE
)
_MOST_CLASSES = 100_000


class _Arrays(NamedTuple):
    """Images or volumes, (n, slices, H, W, C), their labels as text, and whether each is for testing; other keys.

    `valid` has the images and labels of a validation part beside the test part.
    """

    images: np.ndarray
    labels: list[str]
    is_test: list[bool]
    unused: list[str]
    valid: tuple[np.ndarray, list[str]] | None


def find(root: Path) -> Path | None:
    """The .npz file that `root` is, or the only one in a folder without images; else None.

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
            f"data.root: {shown(root)} has several .npz files ({few(sorted(archives))}); name one, or {BY_CODE}"
        )
    return root / archives[0] if archives else None


def dataset(data: Data, file: Path) -> DataSet:
    """The data set in a file. Raises DataError: it cannot be read, or holds something else."""
    where, left_out = f"data.root: {shown(file)}", LeftOut()
    if data.extra_images:
        raise DataError(f"data.extra_images: {shown(file)} has no headers that name types of images; remove it")
    for key, value in (
        ("label_file", data.label_file),
        ("label_column", data.label_column),
        ("group_by", data.group_by),
    ):
        if value not in (None, NONE):
            raise DataError(f"data.{key}: {shown(file)} has no label list and names no patients; set it to null")
    images, labels, is_test, unused, valid = _arrays(file, where, left_out, data)
    if not any(labels):
        labels = ["all"] * len(labels)

    counts = dict(zip(*(one.tolist() for one in np.unique(labels, return_counts=True)), strict=True))
    are_indices = all(label.isdecimal() and int(label) < _MOST_CLASSES for label in counts)
    if are_indices:
        counts = {str(number): counts.get(str(number), 0) for number in range(max(map(int, counts)) + 1)}
        declared = data.class_names
        is_from_one = [count > 0 for count in counts.values()] == [False, *[True] * len(declared)]
        if is_from_one and not data.label_map and not any(map(str.isdecimal, declared)):
            raise DataError(
                f"{where} has the labels 1 to {len(declared)}, and those of data.classes start at 0; map them with "
                f"data.label_map: {{1: {declared[0]}, ...}}"
            )
    classes = class_map(data, counts, are_indices)
    for label, reason in classes.reasons.items():
        left_out.add(reason, *[f"label {label}"] * counts[label])
    kept = [number for number, label in enumerate(labels) if label in classes.numbers]
    images, numbers = images[kept], [classes.numbers[labels[number]] for number in kept]

    # An archive has no names, so the content is the name of an image; copies of it stay in one part.
    contents = [history.hashed(image.tobytes()) for image in images]
    before = history.of_run(data)
    ancestor = None if before else history.of_ancestor(data)
    matches = history.match(before or ancestor, contents, contents)
    is_test, origin = [is_test[number] for number in kept], "those of the file"
    if data.is_external:
        is_test = [False] * len(is_test)
    elif not any(is_test):
        fixed = [None if entry is None else entry.is_test for entry in matches.entries]
        is_test = hold_out(numbers, [content.encode() for content in contents], fixed, least=2)
        origin = "a tenth of each class is held out for testing"
    if all(is_test) or not (any(is_test) or data.is_external or isinstance(data.split, Own)):
        raise DataError(f"{where} leaves no images for {'training' if any(is_test) else 'testing'}; add some")

    kind, ranges = FLOATS if images.dtype.kind == "f" else INTEGERS, Ranges()
    if images.dtype != np.uint8:
        ranges.widen(kind, float(images.min()), float(images.max()))
    scales = ranges.scales(data.window, isinstance(data.split, Own)) | (
        before.scales if before and not data.window else {}
    )
    if images.dtype != np.uint8:
        images = np.stack([scales[kind].apply(image) for image in images])
    channels = data.channels or min(images.shape[-1], 3)

    entries = list(map(Entry, contents, contents, numbers, is_test))
    content = [repr((classes.classes, entries)).encode()]
    digests = (sha256_of(content)[:DIGEST_DIGITS],)
    now = History(digests=digests, classes=classes.classes, channels=channels, scales=scales, entries=entries)
    now, changes = history.continued(before, now, matches)

    def source_of(volumes: np.ndarray, of_volumes: list[int], chosen: np.ndarray) -> Source:
        slices = volumes[chosen].reshape(-1, *volumes.shape[2:])
        of_slices = np.repeat(np.array(of_volumes)[chosen], volumes.shape[1])
        source = ArchiveSource(_converted(slices, channels), of_slices, classes.classes)
        source.data_digest, source.groups = digests[0], np.repeat(chosen, volumes.shape[1])
        return source

    def read(part: str) -> Source:
        return source_of(images, numbers, np.flatnonzero(np.array(is_test) == (part == "test")))

    valid_source = None
    if valid is not None:
        volumes = valid[0] if valid[0].dtype == np.uint8 else np.stack([scales[kind].apply(one) for one in valid[0]])
        of_volumes = [classes.numbers.get(label or "all", -1) for label in valid[1]]
        left_out.add("validation image of a class that is not trained on", *[file.name] * of_volumes.count(-1))
        chosen = np.flatnonzero(np.array(of_volumes) >= 0)
        valid_source = source_of(volumes, of_volumes, chosen) if len(chosen) else None

    warnings = [*classes.warnings, *history.of_other_classes(ancestor, classes.classes)]
    if unused:
        warnings.append(f"the arrays {few(unused)} are not used; for labels, patients or a split in them, {BY_CODE}")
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
    )


class ArchiveSource(ImageSource):
    """One part of an archive; its images are cropped and resized as the files of a folder are."""

    def resized(self, image_size: int) -> Source:
        channels = self.sample_shape[0]
        if self.sample_shape[1:] == (image_size, image_size):
            return self
        pixels = _converted(self._pixels.transpose(0, 2, 3, 1), channels, image_size)
        source = ArchiveSource(pixels, self.labels, self.classes)
        source.data_digest, source.groups = self.data_digest, self.groups
        return source


def _converted(images: np.ndarray, channels: int, size: int | None = None) -> np.ndarray:
    """uint8 (n, H, W, C) as (n, channels, H, W), or as squares of a size."""
    if not len(images):
        return np.empty((0, channels, *((size, size) if size else images.shape[1:3])), np.uint8)
    if size is None and images.shape[-1] == channels:
        return images.transpose(0, 3, 1, 2)
    planes = images[..., 0] if images.shape[-1] == 1 else images
    return np.stack([pixels_of(Image.fromarray(np.ascontiguousarray(one)), channels, {}, size) for one in planes])


def _arrays(file: Path, where: str, left_out: LeftOut, data: Data) -> _Arrays:
    """The training part of a file, followed by its test part. Raises DataError."""
    parts: dict[str | None, dict[str, np.ndarray]] = {}
    names, unused = [], []
    has_labels = data.label_column != NONE
    try:
        with open(file, "rb") as stream, np.load(stream, allow_pickle=False) as archive:
            keys = list(archive)
            for key in keys:
                words = re.split("[_ -]", key.lower())
                kinds, roles = [_KINDS[one] for one in words if one in _KINDS], list(filter(None, map(role, words)))
                if len(kinds) == 1 and len(words) == 1 + len(roles) and (has_labels or kinds == ["images"]):
                    parts.setdefault(roles[0] if roles else "train", {})[kinds[0]] = archive[key]
                elif key == "class_names" and has_labels:
                    names = _texts(archive[key].ravel())
                elif has_labels:
                    unused.append(key)
    except (OSError, ValueError, EOFError, TypeError, zipfile.BadZipFile, zlib.error) as error:
        raise DataError(f"{where} cannot be read ({reason_of(error)}); replace it, or {BY_CODE}") from None
    if not ("train" in parts or parts and data.is_external) or not all("images" in part for part in parts.values()):
        raise DataError(f"{where} has the arrays {few(keys)}; expected train_images and train_labels, or {BY_CODE}")

    apart = parts.pop("valid") if "test" in parts and "valid" in parts and not data.is_external else None
    images = [_images(part["images"], where) for part in parts.values()]
    if len({(one.shape[1:], one.dtype) for one in images}) > 1 or len({len(part) for part in parts.values()}) > 1:
        raise DataError(f"{where}: its parts differ in shape, in type or in having labels; correct it, or {BY_CODE}")
    labels = [label for part in parts.values() for label in _labels(part.get("labels"), len(part["images"]), where)]
    is_test = [name != "train" for name, part in parts.items() for _ in part["images"]]
    named = {str(number): name for number, name in enumerate(names)}

    valid = None
    if apart is not None:
        # No weight depends on this part, so one that does not fit stops no run.
        with contextlib.suppress(DataError):
            volumes, texts = _images(apart["images"], where), _labels(apart.get("labels"), len(apart["images"]), where)
            if (volumes.shape[1:], volumes.dtype) == (images[0].shape[1:], images[0].dtype):
                valid = volumes, [named.get(label, label) for label in texts]
        left_out.add(
            "validation image that is unlike the others", *[file.name] * (0 if valid else len(apart["images"]))
        )
    return _Arrays(np.concatenate(images), [named.get(label, label) for label in labels], is_test, unused, valid)


def _texts(array: np.ndarray) -> list[str]:
    """The values of a flat array as shown; bytes are UTF-8."""
    return [shown(os.fsdecode(value) if isinstance(value, bytes) else str(value)) for value in array.tolist()]


def _images(array: np.ndarray, where: str) -> np.ndarray:
    """An array of images or volumes as (n, slices, H, W, C). Raises DataError: it is none."""
    if array.ndim not in (3, 4) or not array.size or array.dtype.kind not in "uif" or not np.isfinite(array).all():
        shape = " x ".join(map(str, array.shape))
        raise DataError(
            f"{where} has an array of {shape} {array.dtype}; expected images of finite numbers, or {BY_CODE}"
        )
    if array.ndim == 3:
        return array[:, None, :, :, None]
    if array.shape[3] in (1, 3, 4):
        return array[:, None]
    return array.transpose(0, 2, 3, 1)[:, None] if array.shape[1] in (1, 3) else array[..., None]


def _labels(array: np.ndarray | None, count: int, where: str) -> list[str]:
    """The label of each image as text; "" without labels. Raises DataError: they are no classes."""
    if array is None:
        return [""] * count
    if array.shape[:1] != (count,):
        raise DataError(f"{where} has {count:,} images, and labels of the shape {array.shape}; correct it")
    array = array.reshape(count, -1)
    if array.dtype.kind in "US" and array.shape[1] == 1:
        return _texts(array[:, 0])
    if array.dtype.kind in "buif" and np.isfinite(array).all() and (array % 1 == 0).all():
        if array.shape[1] == 1:
            return [str(int(label)) for label in array[:, 0]]
        if np.isin(array, (0, 1)).all() and (array.sum(axis=1) == 1).all():
            return [str(label) for label in array.argmax(axis=1)]
    raise DataError(f"{where} does not give each image one class; set data.label_column: none, or {BY_CODE}")
