"""Moves a batch of any structure to a device."""

import copy
import dataclasses
from collections.abc import Mapping, MutableMapping
from typing import Any

import torch

from degan.training.device.transfers import to_device


def move_to_device(value: Any, device: torch.device) -> Any:
    """Move all tensors in a value to the device, asynchronously; the container types are preserved."""
    if isinstance(value, torch.Tensor):
        return to_device(value, device)
    if callable(getattr(value, "to", None)):
        # Such as a tokeniser's BatchEncoding, a graph, or a PackedSequence, which keeps a tensor on the CPU.
        result = value.to(device)
        return value if result is None else result
    if isinstance(value, tuple | list):
        items = [move_to_device(item, device) for item in value]
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    if isinstance(value, MutableMapping):
        return _move_mapping(value, device)
    if isinstance(value, Mapping):
        entries = {key: move_to_device(item, device) for key, item in value.items()}
        try:
            return type(value)(entries)  # type: ignore[call-arg]
        except TypeError:
            return entries
    return _move_object(value, device)


def _move_mapping(value: MutableMapping[Any, Any], device: torch.device) -> Any:
    result = copy.copy(value)
    for key, item in value.items():
        result[key] = move_to_device(item, device)
    return result


def _move_object(value: Any, device: torch.device) -> Any:
    """Move a copy of a dataclass, or of another object with tensor attributes; return anything else unchanged."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in dataclasses.fields(value) if hasattr(value, field.name)]
        attributes = {name: getattr(value, name) for name in names} | getattr(value, "__dict__", {})
    else:
        attributes = dict(getattr(value, "__dict__", {}))
        if not any(isinstance(item, torch.Tensor) for item in attributes.values()):
            return value
    result = copy.copy(value)
    for name, item in attributes.items():
        # A dataclass may be frozen.
        object.__setattr__(result, name, move_to_device(item, device))
    return result
