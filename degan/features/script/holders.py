"""Finds the attributes and entries through which a script reaches its networks, such as `trainer.gan.G`."""

import collections
import types
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn

from degan.features.script.tensors import unwrap

# The search visits so many objects, to this depth, and no container with more entries.
MAX_OBJECTS, MAX_DEPTH, MAX_ENTRIES = 100_000, 8, 256
# Each holder is followed after each pass, so only the shortest paths to a network count.
MAX_HOLDERS, MAX_PATHS = 16, 10_000
LEAVES = (types.ModuleType, types.FunctionType, type, torch.Tensor, torch.optim.Optimizer)
CONTAINERS = (dict, list, tuple)


class Holder(NamedTuple):
    """A variable, and the attributes or keys that have led from it to a network when the loop began."""

    label: str
    path: tuple[Any, ...]

    def find(self, variables: Mapping[str, Any]) -> Any:
        """The object to which the path leads now."""
        value = variables.get(self.path[0])
        for key in self.path[1:]:
            value = _members(value).get(key)
        return _unwrapped(value)


def as_network(value: object) -> nn.Module | None:
    # Not `isinstance` alone, which asks a lazy proxy for its class.
    return unwrap(value) if issubclass(type(value), nn.Module) and isinstance(value, nn.Module) else None


def _unwrapped(value: Any) -> Any:
    network = as_network(value)
    return value if network is None else network


def find_holders(variables: Mapping[str, Any], networks: Collection[Any]) -> dict[Holder, Any]:
    """The holders of the networks and of their direct children, each with what it holds.

    An object may have several paths, as after `gan = trainer.gan`, and the script may rebind any of them. The search
    runs no code of the script's objects.
    """
    roots = {id(one) for one in networks}
    children = {id(unwrap(child)) for one in networks if isinstance(one, nn.Module) for child in one.children()}
    targets = roots | children
    variables = {name: one for name, one in variables.items() if not name.startswith("__")}
    routes = _routes(variables.values(), targets)

    holders: dict[Holder, Any] = {}
    counts: collections.Counter[int] = collections.Counter()
    paths: list[tuple[Holder, Any, tuple[int, ...]]] = [
        (Holder(name, (name,)), one, ()) for name, one in variables.items()
    ]
    for holder, value, parents in paths:
        target = _unwrapped(value)
        if id(target) in targets:
            # A variable may well hold one layer after the other.
            if (id(target) in roots or parents) and counts[id(target)] < MAX_HOLDERS:
                counts[id(target)] += 1
                holders[holder] = target
        elif id(value) not in parents and len(holder.path) < MAX_DEPTH and len(paths) < MAX_PATHS:
            for key, member in routes.get(id(value), {}).items():
                label = f"{holder.label}[{key!r}]" if type(value) in CONTAINERS else f"{holder.label}.{key}"
                paths.append((Holder(label, (*holder.path, key)), member, (*parents, id(value))))
    return holders


def _routes(values: Collection[Any], targets: set[int]) -> dict[int, dict[Any, Any]]:
    """By the id of each object that leads to a target, the members through which it does."""
    queue = [(one, 1) for one in values]
    members: dict[int, Mapping[Any, Any]] = {}
    parents: dict[int, list[int]] = collections.defaultdict(list)
    leading: set[int] = set()
    for value, depth in queue:
        if id(_unwrapped(value)) in targets:
            leading.add(id(value))
        elif len(queue) < MAX_OBJECTS and depth < MAX_DEPTH and id(value) not in members:
            members[id(value)] = _members(value)
            for member in members[id(value)].values():
                parents[id(member)].append(id(value))
                queue.append((member, depth + 1))

    pending = list(leading)
    while pending:
        found = set(parents[pending.pop()]) - leading
        leading |= found
        pending += found
    return {
        owner: {key: one for key, one in members[owner].items() if id(one) in leading}
        for owner in leading & members.keys()
    }


def _members(value: Any) -> Mapping[Any, Any]:
    kind = type(value)
    if kind in CONTAINERS:
        if len(value) > MAX_ENTRIES:
            return {}
        entries = list(value.items() if kind is dict else enumerate(value))
        return {key: one for key, one in entries if type(key) in (str, int)}
    if issubclass(kind, LEAVES):
        return {}
    try:
        attributes: dict[str, Any] = dict(object.__getattribute__(value, "__dict__"))
    except AttributeError, TypeError:
        return {}
    if issubclass(kind, nn.Module):
        attributes |= attributes.pop("_modules", {})
    return attributes
