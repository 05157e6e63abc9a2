"""Digests of a raw dataset's items, for finding duplicates. This takes a full pass, so large datasets skip it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from PIL import Image

from degan import user_code
from degan.data import history

# Limits the pass over the data, because the other workers wait for it.
MAX_ITEMS, MAX_BYTES = 200_000, 500 * 10**6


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
            except (TypeError, RuntimeError):
                return None
            if not contents and count * len(values) > MAX_BYTES:
                return None
            contents.append(history.short_hash(values))
    return contents


def _leaf_bytes(value: Any) -> Iterator[bytes]:
    """Yield the bytes of a nested value. Raises TypeError or RuntimeError if it is unsupported."""
    if isinstance(value, torch.Tensor):
        yield value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    elif isinstance(value, Image.Image) or isinstance(value, np.ndarray | np.generic) and value.dtype != object:
        yield value.tobytes()
    elif isinstance(value, Mapping | tuple | list):
        for one in value.values() if isinstance(value, Mapping) else value:
            yield from _leaf_bytes(one)
    elif value is None or isinstance(value, int | float | str | bytes):
        yield repr(value).encode()
    else:
        raise TypeError(type(value).__name__)
