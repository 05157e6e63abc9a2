"""Caches a frozen backbone's features on disk, in one file per batch.

So a batch is computed once on a machine: for all its workers, for every head, and for later commands. A file is named
after the weights, the kind of device and the pixels. Without a usable cache folder the features are computed each time.
A network also caches each image's features in memory, for batches that regroup known images.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import safetensors.torch
import torch
import xxhash
from torch import nn

from degan.errors import UsageError
from degan.utils.atomic import write_atomically
from degan.utils.locks import NoLocksError, acquire
from degan.utils.paths import cache_folder

FOLDER, KEY = "features", "features"
# How long a worker waits for another worker that is computing the same batch, before it computes the batch itself.
LOCK_TIMEOUT_S = 120.0
# The number of images whose features stay in memory: about 300 MB for a ResNet-18.
MAX_CACHED_IMAGES = 2**16


class FeatureCache:
    """The feature cache of one backbone, whose weights must not change once used. Copies of a network share it."""

    def __init__(self) -> None:
        self._digest = ""
        self._rows: dict[bytes, torch.Tensor] = {}

    def __deepcopy__(self, memo: dict[int, Any]) -> FeatureCache:
        return self

    def features_of(self, images: torch.Tensor, backbone: nn.Module) -> torch.Tensor:
        """Return `backbone(images)`, from the cache if possible."""
        keys = [xxhash.xxh3_128_digest(image.tobytes()) for image in images.cpu().numpy()]
        if keys and all(key in self._rows for key in keys):
            return torch.stack([self._rows[key] for key in keys]).to(images.device)

        self._digest = self._digest or _digest_of(backbone)
        features = _load_or_compute(images, backbone, self._digest)
        if len(self._rows) < MAX_CACHED_IMAGES:
            self._rows |= zip(keys, features.cpu().clone(), strict=True)
        return features


def _digest_of(backbone: nn.Module) -> str:
    digest = xxhash.xxh3_128()
    for parameter in backbone.parameters():
        digest.update(parameter.detach().cpu().contiguous().numpy().data)
    return digest.hexdigest()


def _load_or_compute(
    images: torch.Tensor, backbone: Callable[[torch.Tensor], torch.Tensor], digest: str
) -> torch.Tensor:
    key = xxhash.xxh3_128(f"{digest} {images.device.type} {images.dtype} {tuple(images.shape)}".encode())
    key.update(images.cpu().contiguous().numpy().data)

    with contextlib.ExitStack() as stack:
        try:
            path = cache_folder(FOLDER) / f"resnet-{key.hexdigest()}.safetensors"
            if not path.exists() and (lock := acquire(path.with_suffix(".lock"), LOCK_TIMEOUT_S, lambda: None)):
                stack.enter_context(lock)
        except UsageError, NoLocksError, OSError:
            return backbone(images)

        with contextlib.suppress(OSError, KeyError, safetensors.SafetensorError):
            return safetensors.torch.load(path.read_bytes())[KEY].to(images.device)
        features = backbone(images)
        with contextlib.suppress(OSError):
            write_atomically(path, safetensors.torch.save({KEY: features.cpu().contiguous()}))
            path.with_suffix(".lock").unlink()
        return features
