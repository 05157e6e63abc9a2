"""A raw dataset: its items reach the user's loss as a `DataLoader` would give them, collated and otherwise unchanged.

| given | becomes |
| --- | --- |
| a map-style dataset, an array, a tensor, or a list of items | itself |
| a tuple or a dict of arrays or tensors of one length | a dataset of their rows |
| `(train, test)`, or `{"train": train, "test": test}`, each in one of these forms | two datasets |

The items are read only when they are needed. Only a split by classes reads them all at the start, for their labels.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

from degan import user_code
from degan.data.base import Content, Indices, Source
from degan.data.custom.classes import Label, agree, names_of
from degan.data.custom.given import LABELS, NAME_THE_PARTS, TESTS, by_parts, numbers_of_parts
from degan.data.custom.patients import patients_of, shared
from degan.data.data_set import DataSet
from degan.data.dataset_summary import UNLABELLED
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data

# A larger number is a quantity or a token, and no class.
MOST_CLASSES = 100_000
# The splits that do not look at labels.
WITHOUT_LABELS = ("iid", "all", "sample", "own")
OTHER_TARGETS = "For masks, numbers or several labels as targets, add a function loss(outputs, targets)"
# A part in the name of a column, as in `x_train` and `Xtest`; `strain` and `value` have none.
_PART = re.compile(f"(?<![a-z])[xy]?({'|'.join(('train', *TESTS))})[xy]?(?![a-z])")


class Rows:
    """Columns of one length as a dataset of tuples, named tuples or dicts. Raises DataError: the lengths differ."""

    def __init__(self, columns: Sequence[Any] | Mapping[Any, Any]) -> None:
        self._keys = list(columns) if isinstance(columns, Mapping) else None
        self._row = getattr(columns, "_make", tuple)
        given = columns.values() if isinstance(columns, Mapping) else columns
        self._columns = [one.to_numpy() if hasattr(one, "iloc") else one for one in given]
        self.fields = dict(zip(self._keys or (), self._columns, strict=False))
        lengths = [len(one) if hasattr(one, "__len__") else None for one in self._columns]
        if len(set(lengths)) != 1 or None in lengths:
            raise DataError(f"your data has columns of the lengths {lengths}; give each one row for each sample")

    def __len__(self) -> int:
        return len(self._columns[0])

    def __getitem__(self, number: int) -> Any:
        row = self._row(column[number] for column in self._columns)
        return row if self._keys is None else dict(zip(self._keys, row, strict=True))


class RawSource(Source):
    """The items of a dataset that have these numbers. Its `sample_shape` is (), and `take` gives what was collated."""

    def __init__(self, dataset: Any, numbers: np.ndarray, labels: np.ndarray, classes: Sequence[str]) -> None:
        super().__init__(labels, classes, ())
        self._dataset, self._numbers = dataset, numbers
        self._collate = user_code.optional("collate_fn")

    @property
    def class_names(self) -> tuple[str, ...]:
        return ()

    def take(self, indices: Indices) -> Any:
        numbers = self._numbers[np.asarray(indices, np.int64)]
        if type(self._dataset) is TensorDataset and self._collate is None:
            # The same batch, without a view of each row.
            return [tensor[torch.from_numpy(numbers)].contiguous() for tensor in self._dataset.tensors]
        return self.collate(self.items(indices))

    def items(self, indices: Indices) -> list[Any]:
        numbers = self._numbers[np.asarray(indices, np.int64)]
        return list(user_code.call("dataset", _items, self._dataset, numbers.tolist()))

    def collate(self, items: list[Any]) -> Any:
        if self._collate is not None:
            return user_code.call("collate_fn", self._collate, items)
        try:
            return default_collate(items)
        except (TypeError, ValueError, RuntimeError, KeyError, IndexError) as error:
            why = f"gives items that cannot be collated into a batch ({' '.join(str(error).split())})"
            fix = "return tensors of one shape, or add a function collate_fn(items)"
            raise user_code.refusal("dataset", self._dataset.__getitem__, f"{why}; {fix}") from None

    def content(self) -> Content:
        """All values, which may be random; so they are not in the digest of the dataset."""
        for index in range(len(self)):
            for value in tree_leaves(self.take([index])):
                is_tensor = isinstance(value, torch.Tensor)
                yield (
                    value.detach().cpu().flatten().contiguous().view(torch.uint8).numpy()
                    if is_tensor
                    else repr(value).encode()
                )


def is_wanted(given: Sequence[Any]) -> bool:
    """Whether the data stays raw: for `model`, or for a classifier with a loss and `collate_fn` or other targets."""
    if user_code.optional("model") is not None:
        return True
    if None in (user_code.optional("classifier"), user_code.optional("loss")):
        return False
    return user_code.optional("collate_fn") is not None or has_other_targets(given)


def has_other_targets(given: Sequence[Any]) -> bool:
    """Whether the first item has more than a sample, and no class label."""
    try:
        first: Any = next((one for part in given for one in datasets_of(part) if len(one)), [])
        (item,) = user_code.call("dataset", _items, first, [0])
    except UsageError:
        return False
    return isinstance(item, tuple | list | Mapping) and len(item) > 1 and _label(item) is None


def of_datasets(datasets: Sequence[Any], data: Data, valid: Any = None) -> DataSet:
    """The dataset of one dataset, of which a tenth is held out, or of a training and a test part. Raises UsageError.

    Args:
        valid: the validation part; None without one.
    """
    split = str(data.split.__struct_config__.tag)
    patients = patients_of([*datasets, *([] if valid is None else [valid])], data.group_by)
    parts = numbers_of_parts(datasets, patients) + ([] if valid is None else [(valid, np.arange(len(valid)))])
    if not len(parts[0][1]):
        raise DataError("your dataset has no samples")

    classes: Sequence[str] = (UNLABELLED,)
    labels = [np.zeros(len(numbers), np.int64) for _, numbers in parts]
    if split not in WITHOUT_LABELS and not data.is_external:
        # The labels only deal out the samples, so the validation part needs none.
        found = [[_split_label(one, number, split) for number in numbers.tolist()] for one, numbers in parts[:2]]
        classes, labels[:2] = agree(max(map(names_of, datasets), key=len), found)

    sources = [RawSource(one, numbers, of_part, classes) for (one, numbers), of_part in zip(parts, labels, strict=True)]
    groups = []
    if patients is not None:
        of_parts = patients * 2 if len(datasets) == 1 else patients
        groups = [of_part[numbers] for of_part, (_, numbers) in zip(of_parts, parts, strict=True)]
        for source, of_source in zip(sources, groups, strict=True):
            source.groups = of_source
    train, test = sources[:2]
    return DataSet(
        read=lambda part: train if part == "train" else test,
        parts="your own" if len(datasets) == 2 else "a seeded tenth is held out for testing",
        values="as your dataset gives them",
        warnings=shared(groups),
        content=lambda: [repr([len(train), len(test)]).encode(), *labels[:2]],
        valid=None if valid is None else sources[2],
    )


def _items(dataset: Any, numbers: list[int]) -> list[Any]:
    if callable(getattr(dataset, "__getitems__", None)):
        return list(dataset.__getitems__(numbers))
    return [dataset[number] for number in numbers]


def datasets_of(given: Any) -> list[Any]:
    """One dataset; or two, for training and for testing. Raises UsageError."""
    if isinstance(given, Mapping) and all(_PART.search(str(key)) for key in given):
        given = by_parts(given)
    if isinstance(given, Mapping) and "train" in given:
        tests = [given[name] for name in TESTS if given.get(name) is not None]
        return [_dataset(part) for part in (given["train"], *tests[:1])]
    if isinstance(given, tuple | list) and len(given) == 2:
        first, second = given
        if second is None:
            return [_dataset(first)]
        if not _are_columns(first, second):
            return [_dataset(first), _dataset(second)]
    return [_dataset(given)]


def _are_columns(first: Any, second: Any) -> bool:
    """Whether two things are inputs and targets, and not a training and a test part."""
    if _is_array(first) and _is_array(second):
        return bool(len(first) == len(second) or first.shape[1:] != second.shape[1:])
    if not all(_is_array(one) or isinstance(one, list) and one for one in (first, second)):
        return False
    return len(first) == len(second) and not isinstance(second[0], tuple | Mapping)


def _dataset(given: Any) -> Any:
    if isinstance(given, DataLoader):
        fix = "give its dataset, and set data.batch_size and, if it has one, a function collate_fn"
        raise UsageError(f"your data is a DataLoader; {fix}")
    if hasattr(given, "iloc"):
        return given.to_numpy()
    if isinstance(given, tuple | list) and len(given) > 2 and isinstance(given[0], torch.utils.data.Dataset):
        raise UsageError(f"your data has {len(given)} datasets; {NAME_THE_PARTS}")
    if isinstance(given, Mapping) and len(given) > 2 and set(given) == set(range(len(given))):
        return [given[number] for number in range(len(given))]
    if isinstance(given, Mapping | tuple) or isinstance(given, list) and len(given) == 2:
        rows = Rows(given)
        is_plain = not hasattr(given, "_make") and all(isinstance(one, torch.Tensor) for one in given)
        return TensorDataset(*given) if is_plain else rows
    if isinstance(given, IterableDataset | str) or not (hasattr(given, "__getitem__") and hasattr(given, "__len__")):
        raise UsageError(f"your dataset is a {type(given).__name__}; expected one with __len__ and __getitem__")
    return given


def _is_array(given: Any) -> bool:
    return hasattr(given, "__array__") and bool(getattr(given, "shape", ()))


def _label(item: Any) -> int | str | None:
    """The class of an item: its second value, or the one under a usual name, if that is an integer or a text."""
    value = None
    if isinstance(item, Mapping):
        value = next((item[key] for key in item if str(key).casefold() in LABELS), None)
    elif isinstance(item, tuple | list) and len(item) > 1:
        value = item[1]
    if isinstance(value, torch.Tensor | np.ndarray | np.generic) and math.prod(value.shape) == 1:
        value = value.item()
    return value if isinstance(value, str) or isinstance(value, int) and 0 <= value < MOST_CLASSES else None


def _split_label(dataset: Any, number: int, split: str) -> Label:
    label = _label(user_code.call("dataset", _items, dataset, [number])[0])
    if label is None:
        raise DataError(
            f"data.split.kind: {split} needs class labels, and sample {number} of your "
            "dataset has none (an integer as its second value, or under the key label); add them, or set "
            "data.split.kind=iid"
        )
    return Label(label) if isinstance(label, str) else Label(int(label), int(label) + 1)
