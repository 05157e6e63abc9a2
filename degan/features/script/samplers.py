"""The batch order of a script's data loaders: continued after a resume, or secret for a secure sum or an accountant.

For a secret order degan is not given the loaders, so it finds the live ones through the garbage collector. A loader or
sampler that the script builds inside its loop, with its own seed, is not reseeded.
"""

import hashlib
from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.data import DataLoader, Sampler

from degan.features.script.kept_state import Kept, KeptState, seed_fully
from degan.features.script.live_objects import instances, loaded_class

# The seed attributes of DistributedSampler (and subclasses) and of Hugging Face's sampler. Both add the epoch.
SEED_ATTRIBUTES = ("seed", "initial_seed")


class BatchOrder:
    """The random generators that shuffle these loaders: their own and the global ones.

    To continue within an epoch, call `rewind`, skip the batches that are done, and call `restore`.
    """

    def __init__(self, loaders: Iterable[Any]):
        owners = []
        for loader in loaders:
            batch_sampler = getattr(loader, "batch_sampler", None)
            owners += [loader, getattr(loader, "sampler", None), batch_sampler, getattr(batch_sampler, "sampler", None)]
        found = (getattr(owner, "generator", None) for owner in owners)
        generators = {id(one): one for one in found if isinstance(one, torch.Generator)}
        self._generators = KeptState(generators, torch.device("cpu"))
        self._at_epoch_start: Kept | None = None
        self._before_skipping: Kept | None = None

    def begin_epoch(self) -> None:
        self._at_epoch_start = self._generators.saved()

    def rewind(self, is_secret: bool) -> None:
        """Set the generators as the epoch has found them, unless the order must differ after each resume."""
        self._before_skipping = self._generators.saved()
        if self._at_epoch_start is None or is_secret:
            self.begin_epoch()
        else:
            self._generators.load(self._at_epoch_start)

    def restore(self) -> None:
        """Undo `rewind` and what the skipped batches have drawn."""
        if self._before_skipping is not None:
            self._generators.load(self._before_skipping)
            self._before_skipping = None

    def state_dict(self) -> dict[str, Any]:
        return {"now": self._generators.saved(), "at_epoch_start": self._at_epoch_start}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._generators.load(saved["now"])
        self._at_epoch_start = saved["at_epoch_start"]


def advance_loaders(epoch: int) -> None:
    """Move the unused loaders of accelerate to an epoch. They count their own epochs from 0, and shuffle by that."""
    for loader in instances(loaded_class("accelerate.data_loader", "DataLoaderAdapter")):
        if getattr(loader, "iteration", None) == 0:
            loader.set_epoch(epoch)


def reseed_samplers(secret: int) -> None:
    """Mix a secret into the seeds and generators of all loaders and samplers. Ranks that agreed before still do."""
    generators: dict[int, torch.Generator] = {}
    for loader_or_sampler in instances(DataLoader | Sampler):
        attributes = vars(loader_or_sampler)
        for name in SEED_ATTRIBUTES:
            if type(attributes.get(name)) is int:
                attributes[name] = _mix_seed(secret, str(attributes[name]).encode()) % 2**31
        if isinstance(generator := attributes.get("generator"), torch.Generator):
            generators[id(generator)] = generator

    for generator in generators.values():
        seed_fully(generator, _mix_seed(secret, generator.get_state().numpy().tobytes()))


def _mix_seed(secret: int, state: bytes) -> int:
    return int.from_bytes(hashlib.sha256(secret.to_bytes(32, "big") + state).digest(), "big")
