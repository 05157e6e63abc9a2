"""The arrays of an .npz file: its images, and the arrays that describe them.

A key is a word for images or labels, or any other name, optionally combined with a word for a split: `train_images`,
`y_test`, `val_patient_id`. An array with one value per image is a column, as in a label list.
"""

import contextlib
import os
import re
import zipfile
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from degan.data.dataset_summary import MASK, NO_PART, LeftOut
from degan.data.extras import BY_CODE
from degan.data.folder import patterns
from degan.data.folder.conventions import role
from degan.data.folder.tree import EXCLUDED
from degan.data.guesses import Guesses, line
from degan.data.names import error_line, few, shown
from degan.data.tables.headers import FULL_NAME, is_inexact, loosely_titled, normalise_header, titled
from degan.data.units import WINDOW_KEY
from degan.errors import DataError
from degan.settings.schema.data import NONE, Data

_KINDS = dict.fromkeys(("images", "image", "imgs", "x", "data"), "images") | dict.fromkeys(
    ("labels", "label", "y", "targets"), "labels"
)
# The columns that are used as patient IDs without a setting.
_PATIENTS = ("patientid", "patient")
# What `degan generate` stores beside its images, to draw them again.
_GENERATOR_INPUTS = "latents", "seeds", "members", "batch_ids", "blends", "next_labels", "next_members"
# The key of `ArchiveSamples.origins` among a split's arrays; no array of a file has it.
_ORIGINS = "\0"

# By split name, then "images", "labels", or the name of a column.
_Parts = dict[str, dict[str, np.ndarray]]


class ArchiveSamples(NamedTuple):
    """Images or volumes, (n, slices, H, W, C), with the label and the patient of each as text; "" for none.

    `origins` identifies each in the file; see `origins_of`.
    """

    images: np.ndarray
    labels: list[str]
    patients: list[str]
    origins: list[str]


class Arrays(NamedTuple):
    """The content of a file.

    Attributes:
        samples: the training and test samples.
        is_test: whether each of these samples is a test sample.
        valid: the validation set, if there is also a test set; else None.
        columns: the unused columns, by name.
    """

    samples: ArchiveSamples
    is_test: list[bool]
    valid: ArchiveSamples | None
    columns: dict[str, list[str]]


def read(file: Path, where: str, left_out: LeftOut, data: Data, guesses: Guesses) -> Arrays:
    """Read a file. Raises DataError if it is unreadable or invalid."""
    try:
        with open(file, "rb") as stream, np.load(stream, allow_pickle=False) as archive:
            keys = _filter_keys(list(archive), left_out, data, guesses)
            parts, names, others = _group_arrays(archive, keys, has_labels=data.label_column != NONE)
    except (OSError, ValueError, EOFError, TypeError, zipfile.BadZipFile, zlib.error) as error:
        raise DataError(f"{where} cannot be read ({error_line(error)}); replace it, or {BY_CODE}") from None
    if not ("train" in parts or (parts and data.is_external)) or not all("images" in part for part in parts.values()):
        raise DataError(f"{where} has the arrays {few(keys)}; expected train_images and train_labels, or {BY_CODE}")

    first = next(iter(parts.values()))
    columns = [name for name in first if name not in _KINDS and all(name in part for part in parts.values())]
    columns.remove(_ORIGINS)
    label, part_column, patient = (
        _find_column(key, name, columns, where, guesses)
        for key, name in (
            ("label_column", data.label_column),
            ("part_column", data.part_column),
            ("group_by", data.group_by),
        )
    )
    if data.group_by is None:
        patient = next((name for name in columns if normalise_header(name) in _PATIENTS and name != label), None)
    for part in parts.values() if label else ():
        part["labels"] = part[label or ""]
    _drop_masks(parts, file, left_out, guesses)
    if part_column is not None:
        parts = _split_by_column(parts, part_column, where, file, left_out, guesses)
    elif data.part_column is None and len(parts) == 1 and not data.is_one_part:
        for name in columns:
            marks = set(map(role, set(_to_strings(first[name].ravel())))) - {None, ""}
            if name != label and marks - {"train"}:
                problem = f"the array {shown(name)} marks held-out images, but degan holds out its own"
                guesses.require(f"{problem}; to use it, write {line('part_column', name)}", "part_column", NONE)

    unused = [key for key, name in others.items() if name not in (label, part_column, patient)]
    if unused and data.label_column != NONE:
        guesses.warn(
            f"the arrays {few(unused)} are not used; name them in data.label_column, data.part_column, data.group_by, "
            "data.masks or data.exclude"
        )

    def samples_of(part: dict[str, np.ndarray]) -> ArchiveSamples:
        images = as_volumes(part["images"], where)
        name_of = dict(zip(map(str, range(len(names))), names, strict=True))
        labels = [name_of.get(one, one) for one in _parse_labels(part.get("labels"), len(images), where, data)]
        patients = _to_strings(part[patient].ravel()) if patient else [""] * len(images)
        return ArchiveSamples(images, labels, patients, part[_ORIGINS].tolist())

    valid_arrays = parts.pop("valid") if "test" in parts and "valid" in parts and not data.is_one_part else None
    part_samples = list(map(samples_of, parts.values()))
    kinds = {(one.images.shape[1:], one.images.dtype) for one in part_samples}
    if len(kinds) > 1 or len({"labels" in part for part in parts.values()}) > 1:
        raise DataError(f"{where}: its parts differ in shape, in type or in having labels; correct it, or {BY_CODE}")

    valid = None
    if valid_arrays is not None:
        # The weights do not depend on the validation set, so a mismatch is not an error.
        with contextlib.suppress(DataError):
            valid_samples = samples_of(valid_arrays)
            valid = valid_samples if (valid_samples.images.shape[1:], valid_samples.images.dtype) in kinds else None
        left_out.add(
            "validation image that is unlike the others", *[file.name] * (0 if valid else len(valid_arrays["images"]))
        )
    return Arrays(
        ArchiveSamples(
            np.concatenate([one.images for one in part_samples]),
            [label for one in part_samples for label in one.labels],
            [patient for one in part_samples for patient in one.patients],
            [origin for one in part_samples for origin in one.origins],
        ),
        is_test=[name != "train" for name, part in parts.items() for _ in part["images"]],
        valid=valid,
        columns={
            name: [text for part in parts.values() for text in _to_strings(part[name].ravel())]
            for name in columns
            if name not in (label, part_column, patient)
        },
    )


def kind_of_key(key: str) -> str | None:
    """Return whether a key holds "images" or "labels"; None for any other key."""
    words = _split_key(key)
    kinds = [_KINDS[one] for one in words if one in _KINDS]
    return kinds[0] if len(kinds) == 1 and len(words) == 1 + sum(bool(role(word)) for word in words) else None


def origins_of(key: str, count: int) -> list[str]:
    """Return a key for each image of an array."""
    return [f"{key}[{row}]" for row in range(count)]


def patients_of(archive: Any, images_key: str, count: int, group_by: str | None) -> list[str]:
    """Return the patient of each image of an array under this `data.group_by`; "" where the file names none."""
    names = [_name_and_role(key)[0] for key in archive]
    if group_by is None:
        wanted = [name for name in names if normalise_header(name) in _PATIENTS]
    else:
        wanted = [] if group_by == NONE else _arrays_named(list(dict.fromkeys(names)), group_by)
    for key in archive:
        name, part_role = _name_and_role(key)
        if name in wanted and part_role == _name_and_role(images_key)[1]:
            with contextlib.suppress(ValueError):
                if (array := archive[key]).shape in ((count,), (count, 1)):
                    return _to_strings(array.ravel())
    return [""] * count


def _name_and_role(key: str) -> tuple[str, str]:
    """Return a key without its word for a split, and that split."""
    words = _split_key(key)
    return "_".join(word for word in words if not role(word)), next(filter(None, map(role, words)), "train")


def _split_key(key: str) -> list[str]:
    return re.split("[_ -]", key.lower())


def _filter_keys(keys: list[str], left_out: LeftOut, data: Data, guesses: Guesses) -> list[str]:
    """Return the keys that neither `data.exclude` nor `data.masks` matches."""
    dropped = set()
    for setting, reason, globs in (("exclude", EXCLUDED, data.exclude), ("masks", MASK, data.masks or ())):
        for pattern in globs:
            matched = [key for key in keys if patterns.matches(pattern, key)]
            if not matched:
                guesses.warn(f"data.{setting}: no array matches {shown(pattern)}; correct it, or remove it")
            left_out.add(reason, *(key for key in matched if key not in dropped))
            dropped.update(matched)
    return [key for key in keys if key not in dropped]


def _group_arrays(archive: Any, keys: list[str], has_labels: bool) -> tuple[_Parts, list[str], dict[str, str]]:
    """Return the arrays by split, the class names, and each other key's name without its word for a split."""
    parts: _Parts = {}
    names = []
    others = {}
    for key in keys:
        name, part_role = _name_and_role(key)
        if kind := kind_of_key(key):
            if has_labels or kind == "images":
                parts.setdefault(part_role, {})[kind] = array = archive[key]
            if kind == "images":
                parts[part_role][_ORIGINS] = np.array(origins_of(key, len(np.atleast_1d(array))), object)
        elif key == "class_names":
            names = _to_strings(archive[key].ravel()) if has_labels else []
        elif key in _GENERATOR_INPUTS and {"images", "latents"} <= set(keys):
            continue
        elif key != WINDOW_KEY or "images" not in keys or archive[key].shape != (2,):
            others[key] = name, part_role

    for key, (name, part_role) in others.items():
        # An object array cannot be read, and is not needed.
        with contextlib.suppress(ValueError, KeyError):
            array = archive[key]
            images = parts[part_role]["images"]
            if array.shape in (images.shape[:1], (*images.shape[:1], 1)) and name not in _KINDS:
                parts[part_role][name] = array
    return parts, names, {key: name for key, (name, _) in others.items()}


def _find_column(key: str, name: str | None, columns: list[str], where: str, guesses: Guesses) -> str | None:
    """Return the column that `data.<key>` names, or None if it is unset. Raises DataError if there is no such array."""
    if name is None or name == NONE:
        return None
    if not (matches := _arrays_named(columns, name)):
        raise DataError(
            f"{where} has no array {name!r} with one value for each image; set data.{key} to "
            f"{f'one of {few(columns)}, or to ' if columns else ''}null"
        )
    if is_inexact(name, matches[0]) and is_inexact(name, title := _signed(matches[0])):
        guesses.warn(f"data.{key}: the array {shown(title)} is read for {name}; {FULL_NAME}")
    return matches[0]


def _signed(name: str) -> str:
    """Restore the minus in a name from `_name_and_role`, which writes the key `ER-` as `er_`."""
    return re.sub("_$", "-", name)


def _arrays_named(names: list[str], name: str) -> list[str]:
    signed = list(map(_signed, names))
    # Any other underscore may have been a minus too.
    hyphenated = [one.replace("_", "-") for one in names]
    return [names[index] for index in titled(signed, name) or titled(names, name) or loosely_titled(hyphenated, name)]


def _drop_masks(parts: _Parts, file: Path, left_out: LeftOut, guesses: Guesses) -> None:
    """Remove labels that are images themselves."""

    def sides(array: np.ndarray) -> list[int]:
        return [side for side in array.shape[1:] if side > 4]

    labelled = [part for part in parts.values() if "labels" in part]
    if labelled and all(
        len(sides(one["labels"])) > 1 and sides(one["labels"]) == sides(one["images"]) for one in labelled
    ):
        left_out.add(MASK, *[file.name] * sum(len(part.pop("labels")) for part in labelled))
        guesses.note(
            "the labels have the size of the images, so they are treated as masks, not classes", "label_column", NONE
        )


def _split_by_column(parts: _Parts, column: str, where: str, file: Path, left_out: LeftOut, guesses: Guesses) -> _Parts:
    """Split by a column. Raises DataError if it marks nothing for training, or if the keys already name splits."""
    if len(parts) > 1:
        raise DataError(f"{where} already names its parts in its keys; set data.part_column: null")
    (arrays,) = parts.values()
    marks = _to_strings(arrays[column].ravel())
    roles = np.array([role(text) or "" for text in marks])
    unknown = few(sorted(repr(text) for text in set(marks) if text and not role(text)))
    if "train" not in roles:
        found = f" (it has {unknown})" if unknown else ""
        raise DataError(
            f"{where}: data.part_column {column} marks no image as train{found}; write train, val or test there"
        )
    if unknown:
        guesses.warn(f"the split column has unknown values ({unknown}), which are left out; write train, val or test")
    left_out.add(NO_PART, *[file.name] * int((roles == "").sum()))
    present = [name for name in ("train", "test", "valid") if name in roles]
    return {name: {key: array[roles == name] for key, array in arrays.items()} for name in present}


def _to_strings(array: np.ndarray) -> list[str]:
    """Convert a flat array to printable strings; bytes are decoded as UTF-8."""
    return [shown(os.fsdecode(value) if isinstance(value, bytes) else str(value)) for value in array.tolist()]


def as_volumes(array: np.ndarray, where: str) -> np.ndarray:
    """Reshape an array of images or volumes to (n, slices, H, W, C). Raises DataError if it is neither."""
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


def _parse_labels(array: np.ndarray | None, count: int, where: str, data: Data) -> list[str]:
    """Return each image's label as text; "" without labels. Raises DataError if the labels are not classes."""
    if array is None:
        return [""] * count
    if array.shape[:1] != (count,):
        raise DataError(
            f"{where} has {count:,} images, but labels of the shape {array.shape}; give each image one label"
        )
    array = array.reshape(count, -1)
    if array.dtype.kind in "US" and array.shape[1] == 1:
        return _to_strings(array[:, 0])
    if array.dtype.kind in "buif" and np.isfinite(array).all() and (array % 1 == 0).all():
        if array.shape[1] == 1:
            return [str(int(label)) for label in array[:, 0]]
        if np.isin(array, (0, 1)).all() and (array.sum(axis=1) == 1).all():
            return [str(label) for label in array.argmax(axis=1)]
    # For example the grades 1.0 and 1.5. Unless declared as classes, they could be measurements.
    if array.dtype.kind == "f" and array.shape[1] == 1 and (data.classes or data.label_map):
        return [f"{label:g}" for label in array[:, 0].tolist()]
    raise DataError(f"{where} does not give each image one class; set data.label_column: none, or {BY_CODE}")
