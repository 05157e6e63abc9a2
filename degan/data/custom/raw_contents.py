"""Digests of a custom dataset's items. Finding duplicates takes a full pass, so large datasets skip it."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from PIL import Image

from degan import user_code
from degan.data import history
from degan.errors import UsageError

# Limits the pass over the data, because the other workers wait for it.
MAX_ITEMS, MAX_BYTES = 200_000, 500 * 10**6
# The items of a larger dataset that its content digest covers, if they fit into `MAX_BYTES`.
SAMPLED_ITEMS = 256
# The items that are read twice, to detect randomness that no seed controls.
# Most randomness shows in a few items; a rare augmentation needs more.
_PROBES = (8, 128)
_UNHASHABLE = (TypeError, RuntimeError, UsageError)


def item_digests(items: Iterable[Any], count: int) -> list[str] | None:
    """Return each item's digest; None if the items are too many or too large, or hold unsupported objects."""
    if count > MAX_ITEMS:
        return None
    contents: list[str] = []
    # Random augmentation is then the same at every worker.
    with user_code.fixed_seed():
        for item in items:
            try:
                values = b"|".join(_leaf_bytes(item))
            except TypeError, RuntimeError:
                return None
            if not contents and count * len(values) > MAX_BYTES:
                return None
            contents.append(history.short_hash(values))
    return contents


def some_digests(item_at: Callable[[int], Any], count: int) -> list[str | None]:
    """Like `item_digests` for any items, with None for each item that is not read.

    Of a large dataset, only evenly spaced items are read.
    """
    contents: list[str | None] = [None] * count
    try:
        with user_code.fixed_seed():
            fitting = MAX_BYTES // max(1, len(_deep_bytes(item_at(0)))) if count else 0
            wanted = count if count <= min(MAX_ITEMS, fitting) else max(1, min(SAMPLED_ITEMS, fitting))
            for index in _evenly_spaced(count, wanted):
                contents[index] = history.short_hash(_deep_bytes(item_at(index)))
    except _UNHASHABLE:
        return [None] * count
    return contents


def is_reproducible(item_at: Callable[[int], Any], count: int) -> bool:
    """Whether two passes from the same seed give the same items, so that their digests identify the data."""

    def probe(wanted: int) -> list[str]:
        with user_code.fixed_seed():
            return [history.short_hash(_deep_bytes(item_at(index))) for index in _evenly_spaced(count, wanted)]

    try:
        return all(probe(wanted) == probe(wanted) for wanted in _PROBES)
    except _UNHASHABLE:
        return False


def _evenly_spaced(count: int, wanted: int) -> list[int]:
    return list(np.linspace(0, count - 1, min(count, wanted)).round().astype(int).tolist())


def _deep_bytes(item: Any) -> bytes:
    return b"|".join(_leaf_bytes(item, _fields_of))


def _refuse(value: Any) -> Any:
    raise TypeError(type(value).__name__)


def _fields_of(value: Any) -> Any:
    """The content of an object that `_leaf_bytes` does not know. Raises TypeError if it has none."""
    if isinstance(value, torch.Tensor):
        sparse = value.to_sparse_coo().coalesce()
        return sparse.indices(), sparse.values()
    if isinstance(value, PurePath):
        return value.name
    if isinstance(value, set | frozenset):
        return sorted(_deep_bytes(one) for one in value)
    if hasattr(value, "tolist"):
        return value.tolist()
    if hasattr(value, "to_dict"):
        return value.to_dict()
    return [getattr(value, name) for name in getattr(value, "__slots__", ())] or vars(value)


def _leaf_bytes(value: Any, unpack: Callable[[Any], Any] = _refuse) -> Iterator[bytes]:
    """Yield the bytes of a nested value. Raises TypeError or RuntimeError if `unpack` cannot read an unknown type."""
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        yield value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    elif isinstance(value, Image.Image) or (isinstance(value, np.ndarray | np.generic) and value.dtype != object):
        yield value.tobytes()
    elif isinstance(value, Mapping | tuple | list):
        for one in value.values() if isinstance(value, Mapping) else value:
            yield from _leaf_bytes(one, unpack)
    elif value is None or isinstance(value, int | float | str | bytes):
        yield repr(value).encode()
    else:
        yield from _leaf_bytes(unpack(value), unpack)
