"""The splits of a raw dataset: maps their labels to the declared classes, and assigns samples to train or test."""

import contextlib
from collections import Counter
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from degan import user_code
from degan.data import history
from degan.data.custom import division, raw_labels
from degan.data.custom.classes import Label, agree, class_names_of
from degan.data.custom.raw_contents import item_digests
from degan.data.dataset_summary import UNLABELLED, LeftOut
from degan.data.declared import class_map
from degan.data.history import History, SampleRecord
from degan.data.holdout import can_have_copies
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data

DUPLICATES_UNCHECKED = (
    "degan cannot check your dataset for duplicates, because of its items' size or type; if it has duplicates or "
    "several items per patient, set data.group_by, or return (train, test)"
)


class RawPart(NamedTuple):
    """A subset of a dataset, with the labels used to split it between workers."""

    dataset: Any
    numbers: np.ndarray
    labels: np.ndarray

    def at(self, chosen: np.ndarray | list[int]) -> RawPart:
        return RawPart(self.dataset, self.numbers[chosen], self.labels[chosen])


def get_items(dataset: Any, numbers: list[int]) -> list[Any]:
    """Return the items at these indices, in one call if the dataset has `__getitems__`."""
    if callable(getattr(dataset, "__getitems__", None)):
        return list(dataset.__getitems__(numbers))
    return [dataset[index] for index in numbers]


class ItemContents:
    """The digests of the items of a training and a test set, which are read at most once."""

    def __init__(self, parts: list[RawPart]) -> None:
        self._parts = parts

    @cached_property
    def all(self) -> list[str] | None:
        """The result of `item_digests`, in the order of the parts."""
        items = (item_at(part.dataset, number) for part in self._parts for number in part.numbers.tolist())
        return item_digests(items, sum(len(part.numbers) for part in self._parts))

    def of(self, position: int, numbers: np.ndarray) -> list[str] | None:
        """The digests of the items that now form the part at `position`; they may come from the other part."""
        if self.all is None:
            return None
        first, second = (part.numbers.tolist() for part in self._parts)
        given = [dict(zip(first, self.all, strict=False)), dict(zip(second, self.all[len(first) :], strict=True))]
        by_number = given[1 - position] | given[position]
        return [by_number[number] for number in numbers.tolist()]


def item_at(dataset: Any, number: int) -> Any:
    """Return one item. Raises UsageError if the user's code fails."""
    return user_code.call("dataset", get_items, dataset, [number])[0]


def class_names_or_empty(dataset: Any, data: Data) -> tuple[str, ...]:
    """Return a dataset's class names, or () if its `classes` is unusable, since the loss may not need it."""
    with contextlib.suppress(UsageError, TypeError):
        return class_names_of(dataset, data.label_column)
    return ()


def map_to_declared(
    parts: list[RawPart], key: Any, data: Data, left_out: LeftOut
) -> tuple[list[RawPart], tuple[str, ...], list[str]]:
    """Map each split's labels to the declared classes. Returns the splits, classes and warnings; raises UsageError."""
    split_labels = [
        read_labels(part, key, "data.classes and label_map need class labels", "remove these settings")
        for part in parts
    ]
    listed_names = [class_names_or_empty(part.dataset, data) for part in parts]
    by_part = []
    for part_names, labels in zip(listed_names, split_labels, strict=True):
        part_classes, (numbers,) = agree(part_names or max(listed_names, key=len), [labels])
        by_part.append([part_classes[number] for number in numbers])

    counts = Counter(name for names in by_part for name in names)
    are_indices = not any(listed_names) and isinstance(split_labels[0][0].value, int)
    mapped = class_map(data, dict(sorted(counts.items())), are_indices)
    declared = []
    for part, labels, names in zip(parts, split_labels, by_part, strict=True):
        for number, name in zip(part.numbers.tolist(), names, strict=True):
            if name in mapped.reasons:
                left_out.add(mapped.reasons[name], f"sample {number}")
        new_labels = np.array([mapped.numbers.get(name, -1) for name in names], dtype=np.int64)
        table = {label.value: number for label, number in zip(labels, new_labels.tolist(), strict=True) if number >= 0}
        declared.append(
            RawPart(raw_labels.RelabelledDataset(part.dataset, key, table), part.numbers, new_labels).at(
                new_labels >= 0
            )
        )
    if not len(declared[0].numbers):
        raise DataError(
            "data.classes: one part of your dataset has no samples of these classes; map more labels, or add samples"
        )
    return declared, mapped.classes, mapped.warnings


def assign_parts(
    parts: list[RawPart], items: ItemContents, is_single: bool, patients: np.ndarray | None, digest: str, data: Data
) -> tuple[list[RawPart], History | None, list[str]]:
    """Apply `degan.data.custom.division`, and return the training and test sets, their history, and warnings.

    Args:
        digest: the digest of the given splits. A resumed run with the same digest reuses its recorded assignment.
    """
    before = history.load_for_run(data)
    if before is None and history.last_digest(data) is not None:
        return parts, None, []
    numbers, labels = (np.concatenate([part[position] for part in parts]) for position in (1, 2))
    was_test = [False] * len(parts[0].numbers) + [True] * len(parts[1].numbers)
    names = [
        f"{'test ' if in_test else ''}{number}" for number, in_test in zip(numbers.tolist(), was_test, strict=True)
    ]

    warnings: list[str] = []
    if before is not None and before.digests == (digest,):
        recorded = {entry.name: entry.is_test for entry in before.entries}
        is_test = [recorded.get(name) for name in names]
        record = before
    else:
        if (contents := items.all) is None:
            return parts, None, [DUPLICATES_UNCHECKED] if is_single and patients is None else []
        if not can_have_copies(contents):
            return parts, None, []
        past = division.past_of(data)
        groups = None if not is_single else numbers if patients is None else patients[numbers]
        is_test, warnings = division.divide(was_test, contents, labels, groups, past)
        entries = [
            SampleRecord(names[position], contents[position], 0, bool(is_test[position]))
            for positions in division.by_part(is_test, numbers)
            for position in positions
        ]
        record = past.record(digest, entries, classes=(UNLABELLED,), channels=0, scales={})

    chosen = zip(parts, division.by_part(is_test, numbers), strict=True)
    return [RawPart(part.dataset, numbers, labels).at(positions) for part, positions in chosen], record, warnings


def read_labels(part: RawPart, key: Any, why: str, alternative: str) -> list[Label]:
    """Return the class labels of a split's items. Raises UsageError if a label is missing."""
    labels = []
    for number in part.numbers.tolist():
        label = raw_labels.label_at(item_at(part.dataset, number), key)
        if label is None:
            raise DataError(
                f"{why}, but sample {number} of your dataset has none (an integer as its second value, or under the "
                f"key label or the key in data.label_column); add labels, or {alternative}"
            )
        labels.append(Label(label) if isinstance(label, str) else Label(int(label), int(label) + 1))
    return labels
