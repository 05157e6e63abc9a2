"""Gives each simulated worker its own copy of the user code's global state, as separate processes would have.

That state is the globals of the user's modules, the attributes of its classes, the defaults, closures and attributes of
its functions, and the plain attributes of its networks. Each simulated worker gets a deep copy of them, which is bound
while the worker has its turn, and its own `functools.cache`. A large value, such as a dataset, one that cannot be
copied, and a cache that was filled before the run are shared; `changed` reports whether they were written to.
"""

import contextlib
import copy
import functools
import gc
import itertools
import os
import sys
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from degan.metrics.passes import is_dense

MAX_COPIED_BYTES, MAX_OBJECTS, MAX_SEARCHED_ITEMS = 4 * 1024**2, 20_000, 200
WRAPPERS = staticmethod, classmethod, property
CODE_TYPES = ModuleType, type, FunctionType, BuiltinFunctionType, *WRAPPERS
SCALAR_TYPES = bool, int, float, complex, str, bytes, type(None)
METHODS = MethodType, BuiltinFunctionType, MethodWrapperType
CACHE_TYPE: type = type(functools.cache(abs))
TEE: type = type(itertools.tee(())[0])
CONTAINERS = dict, list, tuple, set, frozenset, deque
# A bound method of these types (`SEEN.append`) is state; one of a library's global object (`random.choice`) is not.
STATEFUL = *CONTAINERS, np.ndarray, np.random.Generator, itertools.count, itertools.cycle, TEE
# These may hold a function of the user's.
HOLDERS = *CONTAINERS, *WRAPPERS, CACHE_TYPE, functools.partial, functools.cached_property, MethodType
# The attributes that every network has.
MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))

# By its id, each iterator that was copied, and a branch that stays at its position of that time.
_BRANCHED: dict[int, tuple[Iterator[Any], Iterator[Any]]] = {}


class Namespace:
    """Names with values: those of a module, a class, a function, a closure's cell or a network.

    Attributes:
        prefix: put before its names in messages.
    """

    def __init__(self, owner: Any, modules: Collection[str], prefix: str = ""):
        self._owner, self._modules, self.prefix = owner, modules, prefix

    def read(self) -> dict[str, Any]:
        owner = self._owner
        if isinstance(owner, CellType):
            with contextlib.suppress(ValueError):
                return {"cell_contents": owner.cell_contents}
            return {}
        hidden = MODULE_ATTRIBUTES if isinstance(owner, nn.Module) else ("_abc_impl",)
        values = {name: one for name, one in vars(owner).items() if not name.startswith("__") and name not in hidden}
        if isinstance(owner, FunctionType):
            values |= {"__defaults__": owner.__defaults__, "__kwdefaults__": owner.__kwdefaults__}
        return {name: one for name, one in values.items() if self._is_state(one)}

    def _is_state(self, value: Any) -> bool:
        if isinstance(value, METHODS):
            return isinstance(value.__self__, STATEFUL) or type(value.__self__).__module__ in self._modules
        if isinstance(value, CACHE_TYPE):
            return value.__module__ in self._modules
        # Functions, imports and the slots of a class stay as they are.
        return isinstance(value, functools.partial) or (
            not isinstance(value, CODE_TYPES) and not hasattr(value, "__get__")
        )

    def write(self, values: dict[str, Any]) -> None:
        current = self.read()
        # Bypass `nn.Module.__setattr__`, which would register parameters and submodules.
        kind: Any = object if isinstance(self._owner, nn.Module) else type(self._owner)
        for name in current.keys() - values.keys():
            kind.__delattr__(self._owner, name)
        for name, value in values.items():
            if name not in current or current[name] is not value:
                kind.__setattr__(self._owner, name, value)


def modules_of(files: Collection[Path]) -> dict[str, ModuleType]:
    """The imported modules of these files, by name."""
    # Thousands of modules are imported, and resolving a path is slow.
    names = tuple({file.name for file in files})
    # Hundreds of them are named __init__.py.
    inodes = set(map(_inode, files))
    modules = {}
    for name, module in list(sys.modules.items()) if files else ():
        file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
        if not isinstance(file, str) or not file.endswith(names) or _inode(file) not in inodes:
            continue
        if Path(file).resolve() in files and name != "__main__":
            modules[name] = module
    return modules


def _inode(file: str | Path) -> int | None:
    try:
        return os.stat(file).st_ino
    except OSError:
        return None


def reload_modules(modules: Iterable[ModuleType]) -> None:
    """Execute modules again, to reset their globals to the state after import."""
    for module in modules:
        if module.__spec__ is not None and module.__spec__.loader is not None:
            module.__spec__.loader.exec_module(module)


class CustomState:
    """The state of the user's code in this process.

    Args:
        files: the source files of that code.
        networks: the networks in training. They, their parameters and their buffers are never copied: the learner swaps
            these.
    """

    def __init__(self, files: Collection[Path], networks: Iterable[nn.Module] = ()):
        self._files = files
        modules = modules_of(files)
        layers = [layer for network in networks for layer in network.modules()]
        self._namespaces = list(_find_namespaces(modules))
        custom = [layer for layer in layers if type(layer).__module__ in modules]
        self._namespaces += [Namespace(layer, modules, f"{type(layer).__name__}.") for layer in custom]
        tensors = (tensor for layer in layers for tensor in itertools.chain(layer.parameters(), layer.buffers()))
        self._kept: dict[int, Any] = {id(one): one for one in itertools.chain(layers, tensors)}
        self._shared: dict[str, tuple[Any, int]] = {}

    def aside(self) -> Callable[[], None]:
        """Save the current bindings; returns a function that restores them."""
        bound = [(space, space.read()) for space in self._namespaces]

        def restore() -> None:
            for space, values in bound:
                space.write(values)

        return restore

    def renew(self) -> None:
        """Replace the current values by copies. Aliases stay aliases."""
        memo = dict(self._kept)
        for space in self._namespaces:
            values = space.read()
            space.write({name: self._copy(space.prefix + name, one, memo) for name, one in values.items()})

    def _copy(self, name: str, value: Any, memo: dict[int, Any]) -> Any:
        if isinstance(value, SCALAR_TYPES) or id(value) in self._kept:
            return value
        if isinstance(value, BuiltinFunctionType) and isinstance(value.__self__, STATEFUL):
            # `deepcopy` treats it as a function, and would not copy its object.
            return getattr(self._copy(name, value.__self__, memo), value.__name__)
        if _is_empty_cache(value):
            return memo.setdefault(id(value), functools.lru_cache(**value.cache_parameters())(value.__wrapped__))
        if not isinstance(value, CACHE_TYPE) and not self._is_large(value):
            for iterator in filter(_is_of_itertools, self._parts(value)):
                memo.setdefault(id(iterator), _branch(iterator))
            # Copying fails for values such as an open file or a lock, with errors of many types.
            with contextlib.suppress(Exception):
                return copy.deepcopy(value, memo)
        self._shared[name] = value, self._checksum(value)
        self._kept[id(value)] = memo[id(value)] = value
        return value

    def changed(self) -> list[str]:
        """The names of the shared values that have changed since `renew`."""
        return [name for name, (value, checksum) in self._shared.items() if self._checksum(value) != checksum]

    def checksums(self) -> dict[str, int]:
        """The checksums of all values that are not shared, by name."""
        named = ((space.prefix + name, one) for space in self._namespaces for name, one in space.read().items())
        copied = ((name, one) for name, one in named if id(one) not in self._kept and not isinstance(one, CACHE_TYPE))
        return {name: self._checksum(one) for name, one in copied}

    @contextlib.contextmanager
    def isolated(self) -> Iterator[None]:
        """A context that works on copies, so it has no side effects, even on modules first imported in it."""
        restore = self.aside()
        imported = set(sys.modules)
        self.renew()
        try:
            yield
        finally:
            restore()
        if sys.modules.keys() - imported:
            reload_modules(module for name, module in modules_of(self._files).items() if name not in imported)

    def _parts(self, value: Any) -> Iterator[Any]:
        """A value and the data in it, at any depth."""
        seen = {id(value)}
        stack = [value]
        while stack:
            yield (obj := stack.pop())
            # The branches of an iterator share their buffer.
            for child in () if isinstance(obj, torch.Tensor | TEE) else gc.get_referents(obj):
                is_new = id(child) not in seen and id(child) not in self._kept and not isinstance(child, CODE_TYPES)
                if is_new or isinstance(child, SCALAR_TYPES):
                    seen.add(id(child))
                    stack.append(child)

    def _is_large(self, value: Any) -> bool:
        parts = list(itertools.islice(self._parts(value), MAX_OBJECTS))
        size_bytes = sum(one.nbytes for one in parts if isinstance(one, np.ndarray) or is_dense(one))
        return len(parts) == MAX_OBJECTS or size_bytes > MAX_COPIED_BYTES

    def _checksum(self, value: Any) -> int:
        checksum = 0
        for obj in self._parts(value):
            if is_dense(obj):
                obj = obj.detach().cpu().reshape(-1).contiguous().view(torch.uint8).numpy()
            if isinstance(obj, np.ndarray) and not obj.dtype.hasobject:
                checksum = zlib.crc32(np.ascontiguousarray(obj).reshape(-1).view(np.uint8).data, checksum)
            elif isinstance(obj, (*SCALAR_TYPES, np.generic)):
                checksum = zlib.crc32(repr(obj).encode(), checksum)
        return checksum


def _is_of_itertools(value: Any) -> bool:
    return type(value).__module__ == "itertools" and isinstance(value, Iterator)


def _branch(iterator: Iterator[Any]) -> Iterator[Any]:
    """An independent copy of an iterator of `itertools`, which `deepcopy` refuses."""
    if not isinstance(iterator, TEE):
        # The copies advance the original, so later copies must not start from it.
        _, iterator = _BRANCHED.setdefault(id(iterator), (iterator, itertools.tee(iterator, 1)[0]))
    return copy.copy(iterator)


def _is_empty_cache(value: Any) -> bool:
    is_cache = isinstance(value, CACHE_TYPE)
    return is_cache and not value.cache_info().currsize


def _find_namespaces(modules: dict[str, ModuleType]) -> Iterator[Namespace]:
    """The modules, and the classes and functions that they define, even behind a decorator or in a container."""
    seen: dict[int, Any] = {}
    stack: list[Any] = []
    for module in modules.values():
        yield Namespace(module, modules)
        stack += [obj for name, obj in vars(module).items() if name != "__builtins__"]
    while stack:
        if isinstance(obj := stack.pop(), SCALAR_TYPES) or id(obj) in seen:
            continue
        seen[id(obj)] = obj
        if not isinstance(obj, type | FunctionType):
            is_holder = isinstance(obj, HOLDERS) or type(obj).__module__ in modules
            # A long container holds data, not code.
            if is_holder and not (isinstance(obj, CONTAINERS) and len(obj) > MAX_SEARCHED_ITEMS):
                stack += gc.get_referents(obj)
        elif obj.__module__ not in modules:
            continue
        elif isinstance(obj, FunctionType):
            yield Namespace(obj, modules, f"{obj.__name__}.")
            cells = {id(cell): cell for cell in obj.__closure__ or () if id(cell) not in seen}
            yield from (Namespace(cell, modules, f"{obj.__name__}.") for cell in cells.values())
            seen |= cells
            stack += [*gc.get_referents(*cells.values()), obj.__defaults__, obj.__kwdefaults__, vars(obj)]
        elif type(obj).__module__ != "enum":
            yield Namespace(obj, modules, f"{obj.__name__}.")
            stack += vars(obj).values()
