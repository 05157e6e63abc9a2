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
SEEDS = ("seed", "initial_seed")


def reseed_samplers(secret: int) -> None:
    """Mix a secret into the seeds and generators of all loaders and samplers. Ranks that agreed before still do."""
    generators: dict[int, torch.Generator] = {}
    # Not `isinstance`, which asks a lazy proxy for its class.
    for one in [one for one in tracked_objects() if issubclass(type(one), DataLoader | Sampler)]:
        attributes = vars(one)
        for name in SEEDS:
            if type(attributes.get(name)) is int:
                attributes[name] = _mixed(secret, str(attributes[name]).encode()) % 2**31
        if isinstance(generator := attributes.get("generator"), torch.Generator):
            generators[id(generator)] = generator

    for generator in generators.values():
        generator.manual_seed(_mixed(secret, generator.get_state().numpy().tobytes()))


def _mixed(secret: int, state: bytes) -> int:
    return int.from_bytes(hashlib.sha256(secret.to_bytes(8, "big") + state).digest()[:8], "big")
