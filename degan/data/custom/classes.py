"""The accepted forms of labels and class names.

| label | meaning |
| --- | --- |
| an integer of any type, also as a float or a one-element array | the class index |
| a one-hot vector | the index of its 1 |
| a string | the class name; if the dataset lists no names, they are numbered in sorted order |
| None | no label; a dataset without labels has one class |
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import Subset

from degan.data.custom.forms import LABEL_KEYS, is_one_hot, to_array
from degan.data.names import few
from degan.errors import DataError, UsageError

_MAX_EXCERPT_CHARS = 60


class Label(NamedTuple):
    """A parsed label.

    Attributes:
        value: the class index or name; None for no label.
        classes: the minimum number of classes that it implies.
    """

    value: int | str | None
    classes: int = 1


def parse_label(given: Any) -> Label:
    """Parse a label in any of the forms above. Raises ValueError."""
    if given is None:
        return Label(None)
    values = to_array(given)
    value = values.item() if values.size == 1 else None
    if isinstance(value, bytes):
        value = value.decode()
    if isinstance(value, str):
        return Label(value)
    if isinstance(value, int | float) and np.isfinite(value) and value == int(value):
        return Label(int(value), int(value) + 1)
    if value is None and is_one_hot(values):
        return Label(int(values.argmax()), values.size)
    text = " ".join(str(given).split())
    excerpt = text if len(text) <= _MAX_EXCERPT_CHARS else f"{text[:_MAX_EXCERPT_CHARS]}..."
    raise ValueError(f"has the label {excerpt}; expected a class's number or name, or a one-hot vector")


def class_names_of(dataset: Any, column: str | None = None) -> tuple[str, ...]:
    """Return a dataset's class names: its `classes`, or those in its Hugging Face `features`.

    Args:
        column: `data.label_column`.

    Returns:
        An empty tuple if the dataset does not name its classes.

    Raises:
        UsageError: the names have no order.
    """
    if isinstance(dataset, Subset):  # as returned by `random_split`
        return class_names_of(dataset.dataset, column)
    names, features = getattr(dataset, "classes", None), getattr(dataset, "features", None)
    if names is None and isinstance(features, Mapping):
        keys = LABEL_KEYS if column is None else (column,)
        names = next((features[key].names for key in keys if hasattr(features.get(key), "names")), None)
    if names is None or callable(names):
        return ()
    if isinstance(names, int):
        return tuple(map(str, range(names)))
    if isinstance(names, Mapping):
        by_index = {str(value): key for key, value in names.items()}
        by_index = by_index if "0" in by_index else {str(key): value for key, value in names.items()}
        if by_index.keys() != {str(number) for number in range(len(names))}:
            raise UsageError(
                f"your dataset's classes are {names}; expected a name for each index from 0 to {len(names) - 1}"
            )
        return tuple(str(by_index[str(number)]) for number in range(len(names)))
    if isinstance(names, set | frozenset):
        raise UsageError("your dataset's classes are a set, which has no order; use a list")
    return tuple(map(str, names))


def renumbering(own: Sequence[str], names: Sequence[str]) -> dict[int, int]:
    """Return the old-to-new map of the labels that change when `names` replaces one split's class list, `own`.

    Raises:
        DataError: a class has different labels in the two lists, and `names` does not include all of `own`.
    """
    new_labels = {label: names.index(name) for label, name in enumerate(own) if name in names and names[label] != name}
    if new_labels and not set(own) <= set(names):
        raise DataError(
            f"the parts of your dataset have different classes, {few(names)} and {few(own)}; give all parts the same "
            "ones"
        )
    return new_labels


def agree(names: Sequence[str], parts: Sequence[Sequence[Label]]) -> tuple[tuple[str, ...], list[np.ndarray]]:
    """Return the common class names, and each split's int64 labels; 0 for a split without labels.

    Args:
        names: the class names; empty if the dataset does not name them.
        parts: the labels of each split, all of one type.

    Raises:
        DataError: a label is not one of the classes, or one split has names and another has indices.
    """
    labelled = [label for part in parts for label in part if label.value is not None]
    text_labels = sorted({label.value for label in labelled if isinstance(label.value, str)})
    if text_labels and len(labelled) > sum(isinstance(label.value, str) for label in labelled):
        raise DataError("your dataset's labels are numbers in one part and names in another; use the same type in all")
    names = (
        tuple(names) or tuple(text_labels) or tuple(map(str, range(max([1, *(label.classes for label in labelled)]))))
    )
    index_of: dict[int | str | None, int] = {None: 0}
    index_of |= {name if text_labels else number: number for number, name in enumerate(names)}
    unknown = next((label.value for label in labelled if label.value not in index_of), None)
    if unknown is not None:
        classes = ", ".join(names) if text_labels else f"0 to {len(names) - 1}"
        raise DataError(
            f"your dataset has the label {unknown}, but its classes are {classes}; correct the label or the classes"
        )
    return names, [np.array([index_of[label.value] for label in part], dtype=np.int64) for part in parts]
