"""The features of a frozen backbone in the cache folder, a file for each batch.

So a batch is computed once on a machine: for all its workers, for every head, and for later commands. A file is named
after the weights, the kind of device and the pixels. Without a usable cache folder the features are computed each time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import safetensors.torch
import torch
import xxhash

from degan.errors import UsageError
from degan.utils.atomic import write_whole
from degan.utils.cache import cache_folder
from degan.utils.locks import NoLocksError, acquire

FOLDER, KEY = "features", "features"
# How long a worker waits for another one that computes the same batch, before it does so itself.
LOCK_TIMEOUT_S = 120.0


def features_of(images: torch.Tensor, backbone: Callable[[torch.Tensor], torch.Tensor], digest: str) -> torch.Tensor:
    """As `backbone(images)`, for a backbone with the weights of this digest."""
    key = xxhash.xxh3_128(f"{digest} {images.device.type} {images.dtype} {tuple(images.shape)}".encode())
    key.update(images.cpu().contiguous().numpy().data)

    with contextlib.ExitStack() as stack:
        try:
            path = cache_folder(FOLDER) / f"resnet-{key.hexdigest()}.safetensors"
            if not path.exists() and (lock := acquire(path.with_suffix(".lock"), LOCK_TIMEOUT_S, lambda: None)):
                stack.enter_context(lock)
        except (UsageError, NoLocksError, OSError):
            return backbone(images)

        with contextlib.suppress(OSError, KeyError, safetensors.SafetensorError):
            return safetensors.torch.load(path.read_bytes())[KEY].to(images.device)
        features = backbone(images)
        with contextlib.suppress(OSError):
            write_whole(path, safetensors.torch.save({KEY: features.cpu().contiguous()}))
            path.with_suffix(".lock").unlink()
        return features
