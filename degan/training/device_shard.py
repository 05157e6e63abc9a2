"""Keeps the 8-bit images of a shard on an accelerator, so that a batch costs the host only its indices.

The first epoch fills it with the batches that it loads anyway, so the training starts at once.
"""

import math

import numpy as np
import torch

from degan.data.base import Batch, Source
from degan.training.transfers import to_device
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
        self.is_complete = False

    @staticmethod
    def fits(source: Source, count: int, device: torch.device) -> bool:
        return count * math.prod(source.sample_shape) <= MAX_SHARE * device_backend.free_bytes(device)

    def add(self, indices: np.ndarray, pixels: torch.Tensor) -> None:
        """Keep a batch that is on the device, uint8."""
        self._keep(indices, pixels)
        # No batch of an epoch has the images that remain after its last whole one.
        if self._is_missing.sum() < len(indices):
            if len(rest := self._indices[self._is_missing]):
                self._keep(rest, to_device(self._source.compact(rest), self._pixels.device))
            self.is_complete = True

    def _keep(self, indices: np.ndarray, pixels: torch.Tensor) -> None:
        rows = self._indices.searchsorted(indices)
        self._pixels[to_device(torch.from_numpy(rows), self._pixels.device)] = pixels
        self._is_missing[rows] = False

    def batch(self, indices: np.ndarray) -> Batch:
        """As `Source.compact_batch`, once it `is_complete`."""
        rows = to_device(torch.from_numpy(self._indices.searchsorted(indices)), self._pixels.device)
        return Batch(self._pixels.index_select(0, rows), torch.from_numpy(self._source.labels[indices]))
