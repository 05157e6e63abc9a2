"""Finds a script's objects that `degan.rounds` is not given, such as its loaders, through the garbage collector."""

import sys
from typing import Any

from degan.utils.heap import tracked_objects


def loaded_class(module: str, name: str) -> type | tuple[()]:
    """A library's class, for `isinstance`. Nothing is an instance of it while the module is not imported."""
    kind: type | tuple[()] = getattr(sys.modules.get(module), name, ())
    return kind


def instances(kind: Any) -> list[Any]:
    """The live objects of a class, or of a union of classes."""
    if kind == ():
        return []
    # Not `isinstance`, which asks a lazy proxy for its class.
    return [one for one in tracked_objects() if issubclass(type(one), kind)]
