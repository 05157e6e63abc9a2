"""Finds the random generators that a custom dataset holds, such as a `np.random.default_rng()` in a transform."""

import gc
import logging
import random
import sysconfig
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from degan import HOME

_GENERATOR_TYPES = np.random.Generator, np.random.RandomState, random.Random, torch.Generator
_LIBRARY_PREFIXES = (
    "<frozen",
    *(f"{HOME / name}/" for name in ("degan", "peers")),
    *(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "platstdlib", "purelib", "platlib")),
)


def find_reachable(root: object) -> list[Any]:
    """Find the generators in an object's attributes, classes and closures, and in the globals that user code names.

    The order follows the references, so it is the same in every process that builds the object in the same way.
    """
    generators = []
    seen = set[int]()
    # The globals of the user's modules by their IDs, and the names that the user's functions mention.
    namespaces: dict[int, dict[str, Any]] = {}
    names = set[str]()

    def named_globals() -> list[object]:
        items = [item for namespace in namespaces.values() for item in list(namespace.items())]
        return [value for name, value in reversed(items) if name in names and id(value) not in seen]

    # Globals come last, because those of a notebook depend on which cells have run.
    stack: list[object] = [root]
    while stack := stack or named_globals():
        current = stack.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        if issubclass(type(current), _GENERATOR_TYPES):
            generators.append(current)
        elif type(current) is FunctionType:
            stack += [current.__closure__, current.__defaults__, current.__kwdefaults__]
            # A generated function, such as a dataclass's `__init__`, has no file of its own.
            if not str(current.__globals__.get("__file__") or current.__code__.co_filename).startswith(
                _LIBRARY_PREFIXES
            ):
                namespaces[id(current.__globals__)] = current.__globals__
                names.update(_names_in(current.__code__))
        elif issubclass(type(current), ModuleType):
            if not str(vars(current).get("__file__") or "<frozen").startswith(_LIBRARY_PREFIXES):
                namespaces[id(vars(current))] = vars(current)
        # Skip loggers, which reference every handler in the process.
        elif not issubclass(type(current), logging.Logger):
            referents = [other for other in gc.get_referents(current) if type(other) not in (str, int, float)]
            # Push so that they pop in order; the garbage collector lists a sequence backwards.
            stack += referents if issubclass(type(current), list | tuple) else referents[::-1]
    return generators


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
