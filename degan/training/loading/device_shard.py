"""Keeps the 8-bit images of a shard on an accelerator, so that a batch costs the host only its indices.

An image is read when a batch first has it, so the training starts at once.
"""

import numpy as np
import torch

from degan.data.base import Batch, Source
from degan.training.device.transfers import to_device
from degan.utils import device_backend

# The share of the device's free memory that a shard may take.
MAX_SHARE = 0.25


class DeviceShard:
    """The images of one shard.

    Args:
        indices: those of the shard in `source`.
    """

    def __init__(self, source: Source, indices: np.ndarray, device: torch.device):
        self._source = source
        self._indices = np.unique(indices)
        self._pixels = torch.empty((len(self._indices), *source.sample_shape), dtype=torch.uint8, device=device)
        self._is_missing = np.ones(len(self._indices), bool)

    @staticmethod
    def capacity_bytes(device: torch.device) -> int:
        return int(MAX_SHARE * device_backend.free_bytes(device))

    def batch(self, indices: np.ndarray) -> Batch:
        """As `Source.compact_batch`, with the samples on the device."""
        rows = self._indices.searchsorted(indices)
        if self._is_missing[rows].any():
            samples = self._read(rows)
            # No batch of an epoch has the images that remain after its last whole one.
            rest = np.flatnonzero(self._is_missing)
            if 0 < len(rest) < len(rows):
                self._read(rest)
        else:
            samples = self._pixels.index_select(0, to_device(torch.from_numpy(rows), self._pixels.device))
        return Batch(samples, torch.from_numpy(self._source.labels[indices]))

    def _read(self, rows: np.ndarray) -> torch.Tensor:
        """Read and keep the images of these rows."""
        pixels = to_device(self._source.compact(self._indices[rows]), self._pixels.device)
        self._pixels[to_device(torch.from_numpy(rows), self._pixels.device)] = pixels
        self._is_missing[rows] = False
        return pixels
