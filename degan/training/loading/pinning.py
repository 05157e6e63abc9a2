"""Hides a batch from a `DataLoader`'s pinning thread, which fails on a tensor that cannot be pinned.

The other batches are still pinned in the background. Of a hidden one, `to_device` pins what it can.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from degan.training.device.transfers import _can_pin


@dataclass
class _Unpinnable:
    """torch does not look into a dataclass."""

    batch: Any


def wrap_unpinnable(batch: Any) -> Any:
    return batch if _is_pinnable(batch) else _Unpinnable(batch)


def unwrap(batch: Any) -> Any:
    return batch.batch if isinstance(batch, _Unpinnable) else batch


def _is_pinnable(value: Any) -> bool:
    """Visits what torch's pinning thread visits."""
    if isinstance(value, torch.Tensor):
        return _can_pin(value)
    if hasattr(value, "pin_memory"):
        # Such as a graph, whose tensors are unknown here.
        return False
    if isinstance(value, Mapping):
        return all(map(_is_pinnable, value.values()))
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return all(map(_is_pinnable, value))
    return True
