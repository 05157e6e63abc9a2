"""Raw datasets, whose items reach the user's loss as from a `DataLoader`: collated, but otherwise unchanged.

| given | becomes |
| --- | --- |
| a map-style dataset, an array, a tensor, or a list of items | itself |
| a tuple or a dict of arrays or tensors of one length | a dataset of their rows |
| `(train, test)`, or `{"train": train, "test": test}`, each in one of these forms | two datasets |

A small dataset's items are read once at startup, to find duplicates. Of a large dataset only a few are read, for its
digest, unless a split by class or `data.classes` needs the labels. With `data.classes`, the loss receives
each label as the index of its declared class.
"""

import functools
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

from degan import user_code
from degan.data import history
from degan.data.base import Content, Indices, Source, as_digests, sha256_of
from degan.data.custom import raw_labels
from degan.data.custom.classes import agree, renumbering
from degan.data.custom.forms import EXPECTED_PARTS, TEST_KEYS, group_by_part, part_indices, warn_of_guess
from degan.data.custom.patients import patients_of, set_groups
from degan.data.custom.raw_contents import is_reproducible, some_digests
from degan.data.custom.raw_parts import (
    ItemContents,
    RawPart,
    assign_parts,
    class_names_or_empty,
    get_items,
    item_at,
    map_to_declared,
    read_labels,
)
from degan.data.data_set import DataSet
from degan.data.dataset_summary import UNLABELLED, LeftOut
from degan.errors import DataError, UsageError
from degan.settings.schema.data import NONE, Data

# The kinds of `data.split` that do not use labels.
LABEL_FREE_SPLITS = ("iid", "all", "sample", "own")
OTHER_TARGETS_HINT = "For masks, numbers or several labels as targets, add a function loss(outputs, targets)"
# Matches a split's name in a column's name, as in `x_train` and `Xtest`, but not in `strain` or `value`.
_PART_IN_KEY = re.compile(f"(?<![a-z])[xy]?({'|'.join(('train', *TEST_KEYS))})[xy]?(?![a-z])")


class ZippedColumns:
    """Zips columns into a dataset of tuples, named tuples or dicts. Raises DataError if their lengths differ."""

    def __init__(self, columns: Sequence[Any] | Mapping[Any, Any]) -> None:
        self._keys = list(columns) if isinstance(columns, Mapping) else None
        self._make_row = getattr(columns, "_make", tuple)
        values = columns.values() if isinstance(columns, Mapping) else columns
        self._columns = [one.to_numpy() if hasattr(one, "iloc") else one for one in values]
        self.fields = dict(zip(self._keys or (), self._columns, strict=False))
        lengths = [len(one) if hasattr(one, "__len__") else None for one in self._columns]
        if len(set(lengths)) != 1 or None in lengths:
            raise DataError(
                f"your data has columns of different lengths, {lengths}; give each column one row per sample"
            )

    def __len__(self) -> int:
        return len(self._columns[0])

    def __getitem__(self, number: int) -> Any:
        row = self._make_row(column[number] for column in self._columns)
        return row if self._keys is None else dict(zip(self._keys, row, strict=True))


class RawSource(Source):
    """A subset of a raw dataset. Its `sample_shape` is (), and `take` returns the collated items.

    Args:
        contents: returns the digests of the items, if the search for duplicates can compute them; otherwise None.
    """

    def __init__(
        self,
        part: RawPart,
        classes: Sequence[str],
        class_names: Sequence[str],
        contents: Callable[[], list[str] | None] = lambda: None,
    ) -> None:
        super().__init__(part.labels, classes, ())
        self._contents = contents
        self._digests: np.ndarray | None = None
        self._dataset = part.dataset
        self._numbers = part.numbers
        self._class_names = tuple(class_names)
        self._collate = user_code.optional_part("collate_fn")

    @property
    def class_names(self) -> tuple[str, ...]:
        return self._class_names

    def take(self, indices: Indices) -> Any:
        numbers = self._numbers[np.asarray(indices, np.int64)]
        if type(self._dataset) is TensorDataset and self._collate is None:
            # Equivalent to collating, without creating a view of each row.
            return [tensor[torch.from_numpy(numbers)].contiguous() for tensor in self._dataset.tensors]
        return self.collate(self.items(indices))

    def items(self, indices: Indices) -> list[Any]:
        numbers = self._numbers[np.asarray(indices, np.int64)]
        return list(user_code.call("dataset", get_items, self._dataset, numbers.tolist()))

    def collate(self, items: list[Any]) -> Any:
        if self._collate is not None:
            return user_code.call("collate_fn", self._collate, items)
        try:
            return default_collate(items)
        except (TypeError, ValueError, RuntimeError, KeyError, IndexError) as error:
            why = f"returns items that cannot be collated into a batch ({' '.join(str(error).split())})"
            fix = "return tensors of one shape, or add a function collate_fn(items)"
            raise user_code.result_error("dataset", self._dataset.__getitem__, f"{why}; {fix}") from None

    def sample_digests(self) -> np.ndarray:
        def item(index: int) -> Any:
            return item_at(self._dataset, int(self._numbers[index]))

        if self._digests is None and not is_reproducible(item, len(self)):
            self._digests = as_digests([None] * len(self))
        elif self._digests is None:
            self._digests = as_digests(self._contents() or some_digests(item, len(self)))
        return self._digests

    def content(self) -> Content:
        """Yield all values. They may be random, so the dataset's digest does not include them."""
        for index in range(len(self)):
            for value in tree_leaves(self.take([index])):
                is_tensor = isinstance(value, torch.Tensor)
                yield (
                    value.detach().cpu().flatten().contiguous().view(torch.uint8).numpy()
                    if is_tensor
                    else repr(value).encode()
                )


def should_stay_raw(given: Sequence[Any], column: str | None) -> bool:
    """True for a custom `model`, or for a custom classifier and loss with a `collate_fn` or non-class targets."""
    if user_code.optional_part("model") is not None:
        return True
    if None in (user_code.optional_part("classifier"), user_code.optional_part("loss")):
        return False
    return user_code.optional_part("collate_fn") is not None or has_other_targets(given, column)


def has_other_targets(given: Sequence[Any], column: str | None) -> bool:
    """Whether the first item has a target that is not a class label."""
    try:
        (item,) = first_items(given, 1)
        key = None if column == NONE else raw_labels.find_label_key(item, column)
    except UsageError:
        return False
    if column is None and isinstance(item, Mapping):
        # Even if there is an integer `label`, the loss may need a regression target under `y`.
        key = next(iter(raw_labels.conventional_keys(item)), None)
    return isinstance(item, tuple | list | Mapping) and len(item) > 1 and raw_labels.label_at(item, key) is None


def first_items(given: Sequence[Any], count: int) -> list[Any]:
    """Return the first items, at least one, of the result of the user's `dataset`. Raises UsageError."""
    first: Any = next((one for part in given for one in datasets_of(part) if len(one)), [])
    return list(user_code.call("dataset", get_items, first, list(range(max(min(count, len(first)), 1)))))


def build_data_set(datasets: Sequence[Any], data: Data, valid: Any = None) -> DataSet:
    """Build the `DataSet` from a training and a test dataset, or by holding out 10% of one. Raises UsageError."""
    if not len(datasets[0]):
        raise DataError("your dataset has no samples")
    splits_by_label = str(data.split.__struct_config__.tag) not in LABEL_FREE_SPLITS and _is_partitioned(data)
    needs_labels = splits_by_label or bool(data.classes or data.label_map)
    has_names = any(class_names_or_empty(one, data) for one in datasets)
    if data.label_column == NONE or not (needs_labels or has_names or data.label_column):
        return _build_with_label_key(None, datasets, data, valid)

    (item,) = user_code.call("dataset", get_items, datasets[0], [0])
    key = raw_labels.find_label_key(item, data.label_column)
    data_set = _build_with_label_key(key, datasets, data, valid)
    if splits_by_label and data.label_column is None and raw_labels.conventional_keys(item)[:1] not in ([], [key]):
        # A resumed run keeps the key that gives its stored digest.
        stored = history.last_digest(data)
        first = raw_labels.conventional_keys(item)[0]
        is_label = raw_labels.label_at(item, first) is not None
        if stored is not None and is_label and stored != data_set.record(data.name).digest:
            key = first
            data_set = _build_with_label_key(first, datasets, data, valid)
    if needs_labels and data.label_column is None and isinstance(item, Mapping):
        warn_of_guess(key)
    return data_set


def _is_partitioned(data: Data) -> bool:
    """Whether the samples are split among workers. This includes folds, whose pool is read as external data."""
    return not data.is_external or data.folds is not None


def _build_with_label_key(key: Any, datasets: Sequence[Any], data: Data, valid: Any) -> DataSet:
    """Like `build_data_set`, for items whose class label is under `key`; None if they have no label."""
    split = str(data.split.__struct_config__.tag)
    patients = patients_of([*datasets, *([] if valid is None else [valid])], data.group_by)
    indexed = part_indices(datasets, patients) + ([] if valid is None else [(valid, np.arange(len(valid)))])
    parts = [RawPart(dataset, numbers, np.zeros(len(numbers), np.int64)) for dataset, numbers in indexed]
    if not len(parts[0].numbers):
        raise DataError("your dataset has no samples")

    classes: Sequence[str] = (UNLABELLED,)
    left_out = LeftOut()
    warnings = list[str]()
    if data.classes or data.label_map:
        parts, classes, warnings = map_to_declared(parts, key, data, left_out)
        names = classes
    else:
        names = max((class_names_or_empty(part.dataset, data) for part in parts), key=len)
        for position, part in enumerate(parts if key is not None else ()):
            if table := renumbering(class_names_or_empty(part.dataset, data), names):
                parts[position] = part._replace(dataset=raw_labels.RelabelledDataset(part.dataset, key, table))
        if split not in LABEL_FREE_SPLITS and _is_partitioned(data):
            # The labels are used only to split the samples between workers, so the validation set needs none.
            why = f"data.split.kind: {split} needs class labels"
            classes, labels = agree(
                names, [read_labels(part, key, why, "set data.split.kind=iid") for part in parts[:2]]
            )
            parts[:2] = [part._replace(labels=part_values) for part, part_values in zip(parts, labels, strict=False)]

    content: list[Any] = [repr([len(part.numbers) for part in parts[:2]]).encode(), parts[0].labels, parts[1].labels]
    old_indices = [part.numbers for part in parts[:2]]
    items = ItemContents(parts[:2])
    record = None
    if not data.is_external:
        item_patients = patients[0] if patients is not None and len(datasets) == 1 else None
        parts[:2], record, split_warnings = assign_parts(
            parts[:2], items, len(datasets) == 1, item_patients, sha256_of(content), data
        )
        warnings += split_warnings
    if not all(map(np.array_equal, old_indices, (part.numbers for part in parts), strict=False)):
        content.append(parts[1].numbers)

    sources = [
        RawSource(part, classes, names, functools.partial(items.of, position, part.numbers))
        for position, part in enumerate(parts[:2])
    ]
    sources += [RawSource(part, classes, names) for part in parts[2:]]
    warnings += set_groups(
        list(zip(sources, (part.numbers for part in parts), strict=True)), patients, len(datasets) == 1
    )
    train, test = sources[:2]
    return DataSet(
        read=lambda part: train if part == "train" else test,
        parts="your own" if len(datasets) == 2 else "a seeded tenth is held out for testing",
        values="as your dataset gives them",
        left_out=left_out,
        warnings=warnings,
        content=lambda: content,
        history=record,
        valid=None if valid is None else sources[2],
        is_test_given=len(datasets) == 2,
    )


def datasets_of(given: Any) -> list[Any]:
    """Return one dataset, or a training and a test dataset. Raises UsageError."""
    if isinstance(given, Mapping) and all(_PART_IN_KEY.search(str(key)) for key in given):
        given = group_by_part(given)
    if isinstance(given, Mapping) and "train" in given:
        tests = [given[name] for name in TEST_KEYS if given.get(name) is not None]
        return [_to_dataset(part) for part in (given["train"], *tests[:1])]
    if isinstance(given, tuple | list) and len(given) == 2:
        first, second = given
        if second is None:
            return [_to_dataset(first)]
        if not _are_columns(first, second):
            return [_to_dataset(first), _to_dataset(second)]
    return [_to_dataset(given)]


def _are_columns(first: Any, second: Any) -> bool:
    """Whether a pair is (inputs, targets), as opposed to (train, test)."""
    if _is_array(first) and _is_array(second):
        return bool(len(first) == len(second) or first.shape[1:] != second.shape[1:])
    if not all(_is_array(one) or (isinstance(one, list) and one) for one in (first, second)):
        return False
    return len(first) == len(second) and not isinstance(second[0], tuple | Mapping)


def _to_dataset(data: Any) -> Any:
    if isinstance(data, DataLoader):
        fix = "return its dataset, set data.batch_size, and define a function collate_fn if it uses one"
        raise UsageError(f"your data is a DataLoader; {fix}")
    if hasattr(data, "iloc"):
        return data.to_numpy()
    if isinstance(data, tuple | list) and len(data) > 2 and isinstance(data[0], torch.utils.data.Dataset):
        raise UsageError(f"your data has {len(data)} datasets; {EXPECTED_PARTS}")
    if isinstance(data, Mapping) and len(data) > 2 and set(data) == set(range(len(data))):
        return [data[number] for number in range(len(data))]
    if isinstance(data, Mapping | tuple) or (isinstance(data, list) and len(data) == 2):
        rows = ZippedColumns(data)
        are_tensors = not hasattr(data, "_make") and all(isinstance(one, torch.Tensor) for one in data)
        return TensorDataset(*data) if are_tensors else rows
    if isinstance(data, IterableDataset | str) or not (hasattr(data, "__getitem__") and hasattr(data, "__len__")):
        raise UsageError(f"your dataset is a {type(data).__name__}; expected one with __len__ and __getitem__")
    return data


def _is_array(value: Any) -> bool:
    return hasattr(value, "__array__") and bool(getattr(value, "shape", ()))
