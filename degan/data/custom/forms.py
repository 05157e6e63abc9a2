"""Converts the accepted forms of user data into map-style datasets.

| given | becomes |
| --- | --- |
| a dataset, an array, a tensor, or a list of items | itself |
| `(images, labels)`, or `{"image": images, "label": labels}` | one dataset of pairs |
| `(train, test)`, or `{"train": train, "test": test}`, each in one of the forms above | two datasets |
| `{"x_train": images, "y_train": labels, "x_test": ..., "y_test": ...}` | two datasets |

An item is a sample, a pair (sample, label), or a mapping, named tuple or dataclass with conventional field names.
`data.label_column` can name the label's key instead; the functions below take it as `column`.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

from degan import user_code
from degan.data.holdout import hold_out
from degan.errors import DataError, UsageError
from degan.settings.schema.data import NONE

SAMPLE_KEYS = ("image", "images", "img", "imgs", "picture", "pictures", "pixel_values", "pixels", "sample", "data", "x")
LABEL_KEYS = ("label", "labels", "target", "targets", "class", "category", "fine_label", "coarse_label", "y")
DEFAULT_LABEL_KEY = "label"
TEST_KEYS = ("test", "validation", "valid", "val")
EXPECTED_FORMS = "a dataset with __len__ and __getitem__, (images, labels), or a pair of these, (train, test)"
EXPECTED_PARTS = 'expected one, (train, test), or {"train": ..., "valid": ..., "test": ...}'
_TEST_FRACTION = 0.1
_SEED = 20251


class PairedColumns:
    """Zips separate samples and labels into a dataset of pairs. Raises UsageError if their lengths differ."""

    def __init__(self, samples: Any, labels: Any, fields: Mapping[Any, Any] | None = None) -> None:
        if len(samples) != len(labels):
            raise UsageError(
                f"your data has {len(samples):,} samples but {len(labels):,} labels; give each sample one label"
            )
        self.samples = samples
        self.labels = labels
        self.fields = fields
        self.classes = None if fields is None else fields.get("classes")

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, number: int) -> tuple[Any, Any]:
        return self.samples[number], self.labels[number]


def datasets_of(given: Any, column: str | None = None) -> list[Any]:
    """Return one dataset, or a training and a test dataset.

    Raises:
        UsageError: the data is in none of the forms above.
    """
    given = group_by_part(given) if isinstance(given, Mapping) else given
    if isinstance(given, Mapping) and "train" in given:
        tests = [given[name] for name in TEST_KEYS if given.get(name) is not None]
        return [_to_dataset(part, column) for part in (given["train"], *tests[:1])]
    # `random_split` returns a list. Two items are too few to train on, so a list of two also counts as a pair.
    if isinstance(given, tuple | list) and len(given) == 2 and _fields(given) is None:
        first, second = given
        if second is None:
            return [_to_dataset(first, column)]
        if not are_labels(first, second) and not (is_item(first) and is_item(second)):
            return [_to_dataset(first, column), _to_dataset(second, column)]
    if isinstance(given, tuple | list) and given and _is_dataset(given[0]):
        if len(given) == 1:
            return [given[0]]
        raise UsageError(f"your data has {len(given)} datasets; {EXPECTED_PARTS}")
    return [_to_dataset(given, column)]


def part_indices(datasets: Sequence[Any], patients: Sequence[np.ndarray] | None = None) -> list[tuple[Any, np.ndarray]]:
    """Return the dataset and item indices of the training and test sets. A single dataset holds out a seeded 10%.

    Args:
        patients: the patient of each dataset's items; the held-out set then consists of whole patients.

    Raises:
        UsageError: too many datasets, or too few samples.
    """
    if len(datasets) > 2:
        raise UsageError(f"your data has {len(datasets)} parts; expected one for training, and one for testing")
    if len(datasets) == 2:
        return [(dataset, np.arange(len(dataset))) for dataset in datasets]
    if patients is not None:
        groups = [b"%d" % patient for patient in patients[0].tolist()]
        is_test = np.array(hold_out([0] * len(groups), groups, [None] * len(groups)), dtype=bool)
        return [(datasets[0], np.flatnonzero(~is_test)), (datasets[0], np.flatnonzero(is_test))]
    order = np.random.default_rng(_SEED).permutation(len(datasets[0]))
    if 0 < len(order) < 3:
        raise DataError(f"your dataset has {len(order)} samples, too few to hold out a test part; it needs at least 3")
    test_count = max(2, round(_TEST_FRACTION * len(order)))
    return [(datasets[0], np.sort(indices)) for indices in (order[test_count:], order[:test_count])]


def group_by_part(given: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Convert npz-style `{"x_train": x, "y_train": y, ...}` to `{"train": {"x": x, "y": y}, ...}`."""
    by_split: dict[str, dict[str, Any]] = {part: {} for part in ("train", *TEST_KEYS)}
    for name in map(str, given):
        # Only the first match counts: "val" is also in "x_valid" and in "pixel_values_train".
        part = next((part for part in by_split if part in name), name)
        if part != name:
            by_split[part][name.replace(part, "").strip("_")] = given[name]
    return {part: columns for part, columns in by_split.items() if columns} if by_split["train"] else given


def _to_dataset(data: Any, column: str | None = None) -> Any:
    """Convert to a single dataset. Raises UsageError."""
    if isinstance(data, str | Path):
        fix = "for a folder of images set data: {name: folder, root: ...}"
        raise UsageError(f"your data is the path {data}, not a dataset; {fix}")
    if hasattr(data, "iloc"):  # pandas: `[]` does not index rows
        if set(getattr(data, "columns", ())) & set(LABEL_KEYS):
            raise UsageError("your data is a table with labels among its columns; return two arrays, (samples, labels)")
        return data.to_numpy()
    columns = _fields(data)
    if columns is not None and 0 not in list(columns):  # h5py rejects an integer key, so test a list
        samples, labels = _sample_and_label(columns, "your data", column)
        if labels is None:
            return _to_dataset(samples)
        return PairedColumns(_to_dataset(samples), _to_dataset(labels), columns)
    if isinstance(data, tuple | list) and len(data) == 2 and are_labels(*data):
        return PairedColumns(_to_dataset(data[0]), _to_dataset(data[1]))
    if not (hasattr(data, "__getitem__") and hasattr(data, "__len__")) or _shape(data) == ():
        raise UsageError(f"your dataset is a {type(data).__name__}; expected {EXPECTED_FORMS}")
    return data


def split_item(item: Any, column: str | None = None) -> tuple[Any, Any]:
    """Split an item into its sample and its label, which may be None.

    Raises:
        UsageError: the item's field names do not identify the image or the label.
    """
    fields = None if type(item) is tuple else _fields(item)
    if fields is not None:
        return _sample_and_label(fields, "it", column)
    if isinstance(item, tuple | list) and item and not _is_number(item[0]):
        return item[0], item[1] if len(item) > 1 else None
    return item, None


def _fields(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a mapping, dataclass or named tuple by name; None for anything else."""
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(value) and not hasattr(value, "__getitem__"):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return value._asdict() if set(getattr(value, "_fields", ())) & set(SAMPLE_KEYS) else None


def _sample_and_label(fields: Mapping[Any, Any], subject: str, column: str | None) -> tuple[Any, Any]:
    """Return the sample and the label, found by their conventional names or by `column`. Raises UsageError."""
    samples, labels = (
        [name for name in fields if str(name).casefold() in conventional] for conventional in (SAMPLE_KEYS, LABEL_KEYS)
    )
    if column is not None:
        labels = [] if column == NONE else [find_key(fields, column)]
    if len(samples) != 1 or len(labels) > 1:
        names = ", ".join(map(str, fields)) or "nothing"
        fix = f"; choose it with data.label_column: {labels[0]}" if labels[1:] else ""
        raise UsageError(f"{subject} has {names}; expected one image and at most one label{fix}")
    if column is None and labels and set(fields) - {*samples, *labels, "classes"}:
        warn_of_guess(labels[0])
    return fields[samples[0]], fields[labels[0]] if labels else None


def find_key(fields: Mapping[Any, Any], column: str) -> Any:
    """Return the key that `data.label_column` names. Raises DataError if it is missing."""
    for key in fields:
        if str(key) == column:
            return key
    hint = f"it has {', '.join(map(str, fields))}" if len(fields) else "its items have no keys, so remove this setting"
    raise DataError(f"data.label_column: your dataset has no key {column!r}; {hint}")


def check_column(dataset: Any, column: str | None) -> None:
    """Refuse a `data.label_column` that would be ignored, because the items have no keys. Raises UsageError."""
    has_keys = isinstance(dataset, PairedColumns) and dataset.fields is not None
    if column is None or not len(dataset) or has_keys:
        return
    if _fields(user_code.call("dataset", dataset.__getitem__, 0)) is None:
        find_key({}, column)


def warn_of_guess(key: Any) -> None:
    """Warn that a key was guessed to be the label from its name, unless it is the documented `label`."""
    if key != DEFAULT_LABEL_KEY:
        user_code.warn(
            f"the key {key} of your dataset is assumed to be its class label; to confirm, write data.label_column: "
            f"{key}"
        )


# --- distinguishing items from datasets -------------------------------------------------------------


def is_item(given: Any) -> bool:
    """Whether this is certainly a single item, not a dataset."""
    if isinstance(given, Image.Image):
        return True
    fields = _fields(given)
    if fields is not None:
        return any(isinstance(value, Image.Image) or _is_label(value) for value in fields.values())
    if not isinstance(given, tuple | list) or not given:
        return False
    return _is_number(given[0]) or (len(given) == 2 and not _is_label(given[0]) and _is_label_of(*given))


def are_labels(samples: Any, given: Any) -> bool:
    """Whether `given` holds the labels of `samples`: a row or column of labels, or one-hot rows."""
    if isinstance(samples, Image.Image) or len(_shape(samples) or (0, 0)) < 2:
        return False
    if isinstance(given, Sequence) and not isinstance(given, str | bytes) and len(given):
        if _is_label(given[0]):
            return True
        if isinstance(given[0], list | tuple) and given[0] and all(map(_is_number, given[0])):
            given = np.asarray(given)
    shape = _shape(given)
    if shape is None or len(shape) not in (1, 2):
        return False
    return len(shape) == 1 or shape[1] == 1 or all(map(is_one_hot, given))


def is_one_hot(given: Any) -> bool:
    """Whether all values but one are 0, and that one is 1."""
    values = to_array(given)
    return values.dtype.kind in "buif" and bool(((values == 0) | (values == 1)).all() and values.sum() == 1)


def to_array(given: Any) -> np.ndarray:
    """Convert a tensor on any device, or any other value, to an array."""
    return given.detach().cpu().numpy() if isinstance(given, torch.Tensor) else np.asarray(given)


def _is_dataset(value: Any) -> bool:
    """Whether this is certainly a dataset: an indexable object that is not an array, sequence, mapping or image."""
    is_indexable = hasattr(value, "__getitem__") and hasattr(value, "__len__")
    return is_indexable and _shape(value) is None and not isinstance(value, Sequence | Mapping | Image.Image)


def _is_label_of(sample: Any, label: Any) -> bool:
    """Whether `label` is the label of the single `sample`."""
    if _is_label(label):
        return True
    is_vector = len(_shape(label) or ()) == 1 and is_one_hot(label)
    return is_vector and (not hasattr(sample, "__len__") or len(sample) != len(label))


def _is_label(value: Any) -> bool:
    """Whether this is a single label: a number, a name or None."""
    return value is None or isinstance(value, str | bytes) or _is_number(value) or _shape(value) == ()


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.number)


def _shape(value: Any) -> tuple[int, ...] | None:
    """Return the shape of an array or tensor; None for anything else."""
    return tuple(value.shape) if hasattr(value, "__array__") and hasattr(value, "shape") else None
