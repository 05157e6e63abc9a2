"""Gives a script's data loaders a secret batch order, as `privacy.secure_sum` requires.

degan is not given the loaders, so it finds the live ones through the garbage collector. A loader or sampler that the
script builds inside its loop, with its own seed, is not reseeded.
"""

from __future__ import annotations

import hashlib

import torch
from torch.utils.data import DataLoader, Sampler

from degan.utils.heap import tracked_objects

# The seed attributes of DistributedSampler (and subclasses) and of Hugging Face's sampler. Both add the epoch.
SEED_ATTRIBUTES = ("seed", "initial_seed")


def reseed_samplers(secret: int) -> None:
    """Mix a secret into the seeds and generators of all loaders and samplers. Ranks that agreed before still do."""
    generators: dict[int, torch.Generator] = {}
    # Not `isinstance`, which asks a lazy proxy for its class.
    for loader_or_sampler in [
        loader_or_sampler
        for loader_or_sampler in tracked_objects()
        if issubclass(type(loader_or_sampler), DataLoader | Sampler)
    ]:
        attributes = vars(loader_or_sampler)
        for name in SEED_ATTRIBUTES:
            if type(attributes.get(name)) is int:
                attributes[name] = _mix_seed(secret, str(attributes[name]).encode()) % 2**31
        if isinstance(generator := attributes.get("generator"), torch.Generator):
            generators[id(generator)] = generator

    for generator in generators.values():
        generator.manual_seed(_mix_seed(secret, generator.get_state().numpy().tobytes()))


def _mix_seed(secret: int, state: bytes) -> int:
    return int.from_bytes(hashlib.sha256(secret.to_bytes(8, "big") + state).digest()[:8], "big")
