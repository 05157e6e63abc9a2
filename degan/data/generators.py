"""Finds the random generators that a custom dataset holds, such as a `np.random.default_rng()` in a transform."""

from __future__ import annotations

import gc
import logging
import random
import sysconfig
from collections import deque
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from degan import HOME

_KINDS = np.random.Generator, np.random.RandomState, random.Random, torch.Generator
_LIBRARIES = (
    "<frozen",
    *(f"{HOME / name}/" for name in ("degan", "peers")),
    *(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "platstdlib", "purelib", "platlib")),
)


def reachable(root: object) -> list[Any]:
    """Find the generators in an object's attributes, classes and closures, and in the globals of the user's modules.

    The order follows the references, so it is the same in every process that builds the object in the same way.
    """
    generators = []
    seen = set[int]()
    near: list[object] = [root]
    namespaces = deque[dict[str, Any]]()
    while near or namespaces:
        # Visit globals last, because a notebook's globals depend on which cells have run.
        is_namespace = not near
        one: Any = namespaces.popleft() if is_namespace else near.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        if is_namespace:
            # `__loader__` and the like lead to the whole interpreter, and so does a logger.
            near += [value for name, value in reversed(list(one.items())) if not str(name).endswith("__")]
        elif issubclass(type(one), logging.Logger):
            continue
        elif issubclass(type(one), _KINDS):
            generators.append(one)
        elif type(one) is FunctionType:
            near += [one.__closure__, one.__defaults__, one.__kwdefaults__]
            # A generated function, such as a dataclass's `__init__`, has no file of its own.
            if not str(one.__globals__.get("__file__") or one.__code__.co_filename).startswith(_LIBRARIES):
                namespaces.append(one.__globals__)
        elif issubclass(type(one), ModuleType):
            if not str(vars(one).get("__file__") or "<frozen").startswith(_LIBRARIES):
                namespaces.append(vars(one))
        else:
            referents = [other for other in gc.get_referents(one) if type(other) not in (str, int, float)]
            # Push so that they pop in order; the garbage collector lists a sequence backwards.
            near += referents if issubclass(type(one), list | tuple) else referents[::-1]
    return generators
