"""Restores an algorithm's state from a checkpoint that has only its arrays, and not `own._forms`."""

from collections.abc import Mapping
from typing import Any

import numpy as np

PREFIX = "own."


def attributes(saved: Mapping[str, np.ndarray], initial: Mapping[str, Any]) -> dict[str, Any]:
    """The stored attributes. A number gets the type that it has in `initial`, which `start` has made."""
    names = [key.removeprefix(PREFIX) for key in saved if key.startswith(PREFIX)]
    return {name: _value(saved[PREFIX + name], initial.get(name)) for name in names}


def _value(array: np.ndarray, initial: Any) -> Any:
    if not isinstance(initial, int | float | np.generic) or array.size != 1:
        return array.copy()
    if np.asarray(initial).dtype.kind == array.dtype.kind:
        return type(initial)(array.item())
    return array.item()
