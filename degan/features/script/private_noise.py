"""Opacus in a script: its noise and its Poisson sampling must be new in each start, and follow from no seed.

Whoever can repeat the noise of an update can subtract it. A checkpoint, `$DEGAN_SEED` or a `manual_seed` in the script
would let them. So Opacus gets generators of its own, which are seeded by the system and never saved.
"""

import secrets
from collections.abc import Sequence
from typing import Any

import torch

from degan.errors import UsageError
from degan.features.script.accountants import is_accountant
from degan.features.script.kept_state import seed_fully
from degan.features.script.live_objects import instances, loaded_class
from degan.features.script.optimisers import optimisers_of, parameters_of
from degan.features.script.tensors import Networks

SAMPLERS = "UniformWithReplacementSampler", "DistributedUniformWithReplacementSampler"


def private_optimisers(networks: Networks) -> list[Any]:
    return optimisers_of(networks, loaded_class("opacus.optimizers.optimizer", "DPOptimizer"))


def unlisted_accountants(kept: Sequence[Any]) -> list[Any]:
    """The accountant of the script's `PrivacyEngine`, if `keep` has none. Raises UsageError: there are several."""
    if any(map(is_accountant, kept)):
        return []
    engines = instances(loaded_class("opacus.privacy_engine", "PrivacyEngine"))
    if len(engines) > 1:
        raise UsageError(
            "keep: a restart would reset the accountants of your privacy engines; add each engine.accountant"
        )
    return [one.accountant for one in engines]


def give_secret_generators(optimisers: Sequence[Any]) -> None:
    """Replace the generators of these optimisers and of Opacus's samplers, unless they are those of `secure_mode`."""
    if not optimisers or any(one.secure_mode for one in optimisers):
        return
    for optimiser in optimisers:
        optimiser.generator = _secret_generator(next(iter(parameters_of(optimiser))).device)
    for name in SAMPLERS:
        for sampler in instances(loaded_class("opacus.utils.uniform_sampler", name)):
            sampler.generator = _secret_generator(torch.device("cpu"))


def _secret_generator(device: torch.device) -> torch.Generator:
    generator = torch.Generator(device)
    seed_fully(generator, secrets.randbits(256))
    return generator
