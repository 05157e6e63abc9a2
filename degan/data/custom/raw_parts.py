"""The splits of a raw dataset: maps their labels to the declared classes, and assigns samples to train or test."""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import Any, NamedTuple

import numpy as np

from degan import user_code
from degan.data import history
from degan.data.custom import division, raw_labels
from degan.data.custom.classes import Label, agree, names_of
from degan.data.custom.raw_contents import contents_of
from degan.data.dataset_summary import UNLABELLED, LeftOut
from degan.data.declared import class_map
from degan.data.history import History, SampleRecord
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data

UNCOMPARED = (
    "degan cannot check your dataset for duplicates, because of its items' size or type; if it has duplicates or "
    "several items per patient, set data.group_by, or return (train, test)"
)


class RawPart(NamedTuple):
    """A subset of a dataset, with the labels used to split it between workers."""

    dataset: Any
    numbers: np.ndarray
    labels: np.ndarray

    def at(self, chosen: np.ndarray) -> RawPart:
        return RawPart(self.dataset, self.numbers[chosen], self.labels[chosen])


def items_of(dataset: Any, numbers: list[int]) -> list[Any]:
    """Return the items at these indices, in one call if the dataset has `__getitems__`."""
    if callable(getattr(dataset, "__getitems__", None)):
        return list(dataset.__getitems__(numbers))
    return [dataset[number] for number in numbers]


def listed_classes(dataset: Any, data: Data) -> tuple[str, ...]:
    """Return a dataset's class names, or () if its `classes` is unusable, since the loss may not need it."""
    with contextlib.suppress(UsageError, TypeError):
        return names_of(dataset, data.label_column)
    return ()


def as_declared(
    parts: list[RawPart], key: Any, data: Data, left_out: LeftOut
) -> tuple[list[RawPart], tuple[str, ...], list[str]]:
    """Map each split's labels to the declared classes. Returns the splits, classes and warnings; raises UsageError."""
    split_labels = [
        labels_of(part, key, "data.classes and label_map need class labels", "remove these settings") for part in parts
    ]
    listed = [listed_classes(part.dataset, data) for part in parts]
    by_part = []
    for own, labels in zip(listed, split_labels, strict=True):
        own_classes, (numbers,) = agree(own or max(listed, key=len), [labels])
        by_part.append([own_classes[number] for number in numbers])

    counts = Counter(name for names in by_part for name in names)
    are_indices = not any(listed) and isinstance(split_labels[0][0].value, int)
    mapped = class_map(data, dict(sorted(counts.items())), are_indices)
    declared = []
    for part, labels, names in zip(parts, split_labels, by_part, strict=True):
        for number, name in zip(part.numbers.tolist(), names, strict=True):
            if name in mapped.reasons:
                left_out.add(mapped.reasons[name], f"sample {number}")
        new = np.array([mapped.numbers.get(name, -1) for name in names], dtype=np.int64)
        table = {label.value: number for label, number in zip(labels, new.tolist(), strict=True) if number >= 0}
        declared.append(RawPart(raw_labels.Relabelled(part.dataset, key, table), part.numbers, new).at(new >= 0))
    if not len(declared[0].numbers):
        raise DataError(
            "data.classes: one part of your dataset has no samples of these classes; map more labels, or add samples"
        )
    return declared, mapped.classes, mapped.warnings


def divided(
    parts: list[RawPart], is_single: bool, patients: np.ndarray | None, digest: str, data: Data
) -> tuple[list[RawPart], History | None, list[str]]:
    """Apply `degan.data.custom.division`, and return the training and test sets, their history, and warnings.

    Args:
        digest: the digest of the given splits. A resumed run with the same digest reuses its recorded assignment.
    """
    before = history.of_run(data)
    if before is None and history.first_release(data) is not None:
        return parts, None, []
    numbers, labels = (np.concatenate([part[place] for part in parts]) for place in (1, 2))
    given = [False] * len(parts[0].numbers) + [True] * len(parts[1].numbers)
    names = [f"{'test ' * is_one}{number}" for number, is_one in zip(numbers.tolist(), given, strict=True)]

    warnings: list[str] = []
    if before is not None and before.digests == (digest,):
        recorded = {entry.name: entry.is_test for entry in before.entries}
        is_test = [recorded.get(name) for name in names]
        record = before
    else:
        items = (
            user_code.call("dataset", items_of, part.dataset, [one])[0]
            for part in parts
            for one in part.numbers.tolist()
        )
        if (contents := contents_of(items, len(numbers))) is None:
            return parts, None, [UNCOMPARED] * (is_single and patients is None)
        if not division.can_have_copies(contents):
            return parts, None, []
        groups = numbers if patients is None else patients[numbers]
        is_test, rules, inherited, warnings = (
            division.of_one_dataset(given, contents, labels.tolist(), groups.tolist(), data)
            if is_single
            else division.of_given_parts(given, contents, data)
        )
        entries = [
            SampleRecord(names[place], contents[place], 0, part)
            for part in (False, True)
            for place in np.argsort(numbers, kind="stable").tolist()
            if is_test[place] is part
        ]
        record = History(
            digests=(digest,),
            classes=(UNLABELLED,),
            channels=0,
            scales={},
            entries=entries,
            version=rules,
            inherited=inherited,
        )

    order = np.argsort(numbers, kind="stable")
    chosen = (order[[is_test[place] is part for place in order.tolist()]] for part in (False, True))
    return (
        [RawPart(part.dataset, numbers, labels).at(one) for part, one in zip(parts, chosen, strict=True)],
        record,
        warnings,
    )


def labels_of(part: RawPart, key: Any, why: str, instead: str) -> list[Label]:
    """Return the class labels of a split's items. Raises UsageError if a label is missing."""
    labels = []
    for number in part.numbers.tolist():
        label = raw_labels.label_at(user_code.call("dataset", items_of, part.dataset, [number])[0], key)
        if label is None:
            raise DataError(
                f"{why}, but sample {number} of your dataset has none (an integer as its second value, or under the "
                f"key label or the key in data.label_column); add labels, or {instead}"
            )
        labels.append(Label(label) if isinstance(label, str) else Label(int(label), int(label) + 1))
    return labels
