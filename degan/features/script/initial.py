"""Notices that a run has begun with another worker's weights, and whether that drops weights from a file.

Scripts often seed each worker differently, so different random weights are only reported.
"""

import contextlib
from collections import deque
from typing import ClassVar

import torch

from degan.features.script.files import containers, guard
from degan.features.script.files.forms import FLOATS, as_values, is_varied, readings
from degan.features.script.tensors import Tensors, bit_checksums
from degan.features.script.weight_history import window_of, window_start

# A script may load a file for each of its samples.
MAX_FILES = 1000


class _Process:
    loaded: ClassVar[deque[str]] = deque(maxlen=MAX_FILES)


def note_loaded(path: str) -> None:
    """Record that the script reads tensors from this file."""
    _Process.loaded.append(path)


def _checksums(tensors: Tensors) -> list[int]:
    """In float32, as the weights are sent."""
    return [checksum for one in tensors.values() for checksum in bit_checksums([one.detach().float()])]


class OwnStart:
    """The weights with which the script has reached its loop."""

    def __init__(self, weights: Tensors):
        weights = {name: one for name, one in weights.items() if one.is_floating_point() and one.numel()}
        self._checksums = dict(zip(weights, _checksums(weights), strict=True))
        self._windows = {name: (one.numel(), window_of(one).cpu()) for name, one in weights.items()}

    def replaced(self, tensors: Tensors) -> Tensors:
        """The weights that have other values now."""
        now = _checksums({name: tensors[name] for name in self._checksums})
        pairs = zip(self._checksums.items(), now, strict=True)
        return {name: tensors[name] for (name, before), after in pairs if before != after}

    def source(self, replaced: Tensors) -> str | None:
        """A file from which the script had loaded one of these weights. A peer may have it in a lower precision."""
        windows: dict[int, list[torch.Tensor]] = {}
        for name, tensor in replaced.items():
            (count, window), now = self._windows[name], window_of(tensor).cpu()
            if is_varied(window) and not any(torch.equal(window.to(dtype).to(now.dtype), now) for dtype in FLOATS):
                windows.setdefault(count, []).append(window)
        with guard.paused():
            return next((path for path in dict.fromkeys(reversed(_Process.loaded)) if _has_one(path, windows)), None)


def _has_one(path: str, windows: dict[int, list[torch.Tensor]]) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        for record in containers.records_of(file) or ():
            for dtype, count in readings(record):
                for window in windows.get(count, ()) if dtype in FLOATS else ():
                    start = record.start + window_start(count) * dtype.itemsize
                    data = containers.read(file, start, len(window) * dtype.itemsize)
                    if len(data) == len(window) * dtype.itemsize and torch.equal(
                        as_values(data, dtype).to(window.dtype), window
                    ):
                        return True
    return False
