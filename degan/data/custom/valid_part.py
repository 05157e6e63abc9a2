"""The validation part of a custom dataset: `{"train": ..., "valid": ..., "test": ...}`, or `dataset("valid")`.

A function of the part may know only "train" and "test", and answer any other name with one of these two. So its answer
counts only where it differs from both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch.utils._pytree import tree_leaves

from degan import user_code
from degan.data.custom.given import TESTS, array_of, by_parts
from degan.errors import UsageError

NAMES = "valid", "val", "validation"
_COMPARED = 8


def find(
    given: Sequence[Any], datasets: Sequence[Any], ask: Callable[[str], Any], datasets_of: Callable[[Any], list[Any]]
) -> Any:
    """The validation dataset; None where the data has none.

    Args:
        given: what the user's `dataset` has given: once, or once for each part.
        datasets: the training and the test dataset in it.
        ask: calls the user's `dataset` with the name of a part.
        datasets_of: the datasets in something that was given.

    Raises:
        UsageError: a part that the data names cannot be used.
    """
    if len(given) == 1:
        parts = by_parts(given[0]) if isinstance(given[0], Mapping) and len(datasets) == 2 else {}
        names = [name for name in TESTS if parts.get(name) is not None]
        return datasets_of(parts[names[1]])[0] if names[1:] else None

    for name in NAMES:
        try:
            found = datasets_of(ask(name))
            if len(found) == 1 and len(found[0]) and _is_new(found[0], *datasets):
                return found[0]
        except UsageError:
            continue
    return None


def _is_new(valid: Any, train: Any, test: Any) -> bool:
    # The training data may come with other augmentation, so its length decides, unless both parts have that length.
    if len(valid) == len(train) != len(test):
        return False
    return not any(len(valid) == len(other) and _values(valid) == _values(other) for other in (train, test))


def _values(dataset: Any) -> list[bytes]:
    """The values of some items, with the same random augmentation for every dataset."""
    numbers = np.linspace(0, len(dataset) - 1, _COMPARED).astype(int).tolist()
    with user_code.same_numbers():
        leaves = [leaf for one in numbers for leaf in tree_leaves(user_code.call("dataset", dataset.__getitem__, one))]
    return [_bytes(leaf) for leaf in leaves]


def _bytes(leaf: Any) -> bytes:
    """Empty for an object whose values cannot be read, which then shows no difference."""
    try:
        array = array_of(leaf)
    except (TypeError, ValueError, RuntimeError):
        return b""
    return b"" if array.dtype == object else array.tobytes()
