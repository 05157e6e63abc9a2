"""Finds the attributes and entries through which a script reaches its networks, such as `trainer.gan.G`."""

from __future__ import annotations

import collections
import types
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn

from degan.features.script.tensors import unwrap

# The search visits so many objects, to this depth, and no container with more entries.
MAX_OBJECTS, MAX_DEPTH, MAX_ENTRIES = 100_000, 5, 256
LEAVES = (types.ModuleType, types.FunctionType, type, torch.Tensor, torch.optim.Optimizer)


class Holder(NamedTuple):
    """A variable, and the attributes or keys that have led from it to `network` when the loop began."""

    label: str
    path: tuple[Any, ...]
    network: nn.Module

    def find(self, variables: Mapping[str, Any]) -> nn.Module | None:
        """The network to which the path leads now."""
        value = variables.get(self.path[0])
        for key in self.path[1:]:
            value = _members(value).get(key)
        return as_network(value)


def as_network(value: object) -> nn.Module | None:
    # Not `isinstance` alone, which asks a lazy proxy for its class.
    return unwrap(value) if issubclass(type(value), nn.Module) and isinstance(value, nn.Module) else None


def find_holders(variables: Mapping[str, Any], networks: Collection[nn.Module]) -> list[Holder]:
    """The holders of the networks, and of their direct children. It runs no code of the script's objects."""
    roots = {id(one) for one in networks}
    children = {id(unwrap(child)) for one in networks for child in one.children()}
    paths: collections.deque[tuple[str, tuple[Any, ...], Any]] = collections.deque(
        (name, (name,), one) for name, one in variables.items() if not name.startswith("__")
    )
    holders: list[Holder] = []
    visited: set[int] = set()
    found = len(paths)
    while paths:
        label, path, value = paths.popleft()
        network = as_network(value)
        if network is not None and (id(network) in roots or id(network) in children):
            # A variable may well hold one layer after the other.
            if id(network) in roots or len(path) > 1:
                holders.append(Holder(label, path, network))
        elif found < MAX_OBJECTS and len(path) < MAX_DEPTH and id(value) not in visited:
            visited.add(id(value))
            members = _members(value)
            found += len(members)
            is_container = type(value) in (dict, list, tuple)
            for key, member in members.items():
                paths.append((f"{label}[{key!r}]" if is_container else f"{label}.{key}", (*path, key), member))
    return holders


def _members(value: Any) -> Mapping[Any, Any]:
    kind = type(value)
    if kind in (dict, list, tuple):
        if len(value) > MAX_ENTRIES:
            return {}
        entries = list(value.items() if kind is dict else enumerate(value))
        return {key: one for key, one in entries if type(key) in (str, int)}
    if issubclass(kind, LEAVES):
        return {}
    try:
        attributes: dict[str, Any] = dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}
    if issubclass(kind, nn.Module):
        attributes |= attributes.pop("_modules", {})
    return attributes
