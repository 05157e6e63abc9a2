"""Finds and replaces the class labels in the items of a raw dataset.

A label is the second value of a tuple, or the value under the key that `data.label_column` names. Without that setting
it is under `label` or, as a guess, under the first conventional name.
"""

import copy
import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from degan.data.custom.forms import DEFAULT_LABEL_KEY, LABEL_KEYS, find_key

# A larger number is a quantity or a token ID, not a class.
MAX_CLASSES = 100_000


def conventional_keys(item: Any) -> list[Any]:
    """Return an item's keys that are conventional names for a label, in the item's order."""
    return [key for key in item if str(key).casefold() in LABEL_KEYS] if isinstance(item, Mapping) else []


def find_label_key(item: Any, column: str | None) -> Any:
    """Return the key or the index of an item's class label; None if it has no label.

    Raises:
        UsageError: the item has no key `column`.
    """
    if column is not None:
        fields = item if isinstance(item, Mapping) else dict.fromkeys(getattr(item, "_fields", ()))
        key = find_key(fields, column)
        return key if isinstance(item, Mapping) else list(fields).index(key)
    keys = (
        sorted(conventional_keys(item), key=lambda key: key != DEFAULT_LABEL_KEY) if isinstance(item, Mapping) else [1]
    )
    return next((key for key in keys if label_at(item, key) is not None), None)


def label_at(item: Any, key: Any) -> int | str | None:
    """Return the value under a key if it is a class index or a string; else None."""
    value = None
    if isinstance(item, Mapping):
        value = item.get(key)
    elif isinstance(item, tuple | list) and isinstance(key, int) and len(item) > key:
        value = item[key]
    if isinstance(value, torch.Tensor | np.ndarray | np.generic) and math.prod(value.shape) == 1:
        value = value.item()
    return value if isinstance(value, str) or (isinstance(value, int) and 0 <= value < MAX_CLASSES) else None


def with_label(item: Any, key: Any, label: int) -> Any:
    """Return a copy of an item with a new label, keeping the dtype and shape of a numeric one."""
    value: Any = label
    if isinstance(item[key], torch.Tensor):
        value = torch.full_like(item[key], label)
    elif isinstance(item[key], np.ndarray | np.generic) and item[key].dtype.kind in "iu":
        value = np.full_like(item[key], label)[()]
    if isinstance(item, tuple):
        return getattr(item, "_make", tuple)([*item[:key], value, *item[key + 1 :]])
    changed = copy.copy(item)
    changed[key] = value
    return changed


class RelabelledDataset:
    """A dataset whose labels are mapped through a table. Labels that are not in the table are unchanged."""

    def __init__(self, dataset: Any, key: Any, table: Mapping[Any, int]) -> None:
        self._dataset = dataset
        self._key = key
        self._table = table

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, number: int) -> Any:
        item = self._dataset[number]
        label = self._table.get(label_at(item, self._key))
        return item if label is None else with_label(item, self._key, label)
