"""The validation set of a custom dataset: `{"train": ..., "valid": ..., "test": ...}`, or `dataset("valid")`.

A `dataset(part)` function may know only "train" and "test", and return one of them for any other name. Its result
therefore counts as a validation set only if it differs from both.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch.utils._pytree import tree_leaves

from degan import user_code
from degan.data.custom.forms import TEST_KEYS, group_by_part, to_array
from degan.errors import UsageError

NAMES = "valid", "val", "validation"
_COMPARED_ITEMS = 8


def find(
    given: Sequence[Any], datasets: Sequence[Any], ask: Callable[[str], Any], datasets_of: Callable[[Any], list[Any]]
) -> Any:
    """Return the validation dataset, or None.

    Args:
        given: the results of the user's `dataset`: either a single result, or one per split.
        datasets: the training and the test dataset in these results.
        ask: calls the user's `dataset` with the name of a split.
        datasets_of: extracts the datasets from such a result.

    Raises:
        UsageError: a validation set that the data provides cannot be used.
    """
    if len(given) == 1:
        parts = group_by_part(given[0]) if isinstance(given[0], Mapping) and len(datasets) == 2 else {}
        names = [name for name in TEST_KEYS if parts.get(name) is not None]
        return datasets_of(parts[names[1]])[0] if names[1:] else None

    for name in NAMES:
        try:
            candidates = datasets_of(ask(name))
            if len(candidates) == 1 and len(candidates[0]) and _is_distinct(candidates[0], *datasets):
                return candidates[0]
        except UsageError:
            continue
    return None


def _is_distinct(valid: Any, train: Any, test: Any) -> bool:
    # The training data may be augmented differently, so compare by length, unless the test set has that length too.
    if len(valid) == len(train) != len(test):
        return False
    return not any(len(valid) == len(other) and _probe_values(valid) == _probe_values(other) for other in (train, test))


def _probe_values(dataset: Any) -> list[bytes]:
    """Return the values of a few items, with the same random augmentation for every dataset."""
    indices = np.linspace(0, len(dataset) - 1, _COMPARED_ITEMS).astype(int).tolist()
    with user_code.fixed_seed():
        leaves = [leaf for one in indices for leaf in tree_leaves(user_code.call("dataset", dataset.__getitem__, one))]
    return [_bytes(leaf) for leaf in leaves]


def _bytes(leaf: Any) -> bytes:
    """Return a value's bytes; empty for an unsupported object, which then compares as equal."""
    try:
        array = to_array(leaf)
    except TypeError, ValueError, RuntimeError:
        return b""
    return b"" if array.dtype == object else array.tobytes()
