"""What a script keeps across a resume besides its model: the objects of `keep=`, and the global random generators."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from degan.errors import UsageError
from degan.training import state_tree
from degan.training.random_generators import Generator, exchange, generators_of

# The tensors of each object, by its index in `keep`; the global random generators' tensors come last.
Kept = list[dict[str, torch.Tensor]]


class KeptState:
    """Saves and restores that state for one process of a script.

    Args:
        keep: objects with `state_dict` and `load_state_dict`, or generators of torch or numpy.
        device: the device whose random generator is saved in addition to the CPU's.

    Raises:
        UsageError: `keep` contains an unsupported object.
    """

    def __init__(self, keep: Any, device: torch.device):
        if isinstance(keep, Mapping):
            keep = list(keep.values())
        self.objects = [one for one in keep if one is not None] if isinstance(keep, list | tuple) else [keep]
        self._device = device
        for one in self.objects:
            has_state = hasattr(one, "state_dict") and hasattr(one, "load_state_dict")
            if not has_state and not isinstance(one, torch.Generator | np.random.Generator):
                raise UsageError(
                    f"keep: a {type(one).__name__} has no state_dict and load_state_dict; give it both, or leave it out"
                )

    def saved(self) -> Kept:
        """Copy the state to the CPU. Raises UsageError: a state has a value that only pickle could save."""
        states = []
        for one in self.objects:
            try:
                states.append(state_tree.flatten([type(one).__name__, _state_of(one)]))
            except TypeError as error:
                raise UsageError(f"keep: the state of your {type(one).__name__} {error}") from None
        # As an array, which is far quicker to save than 625 numbers.
        version, words, gauss = random.getstate()
        generators = [(version, np.array(words), gauss), np.random.get_state(), exchange(generators_of(self._device))]
        return [*states, state_tree.flatten(generators)]

    def load(self, kept: Kept) -> None:
        """The inverse of `saved`. Raises UsageError: the state was saved from different objects."""
        *states, ((version, words, gauss), numpy, of_torch) = map(state_tree.unflatten, kept)
        before, now = [kind for kind, _ in states], [type(one).__name__ for one in self.objects]
        if before != now:
            raise UsageError(
                f"keep: the checkpoint has [{', '.join(before)}], the script has [{', '.join(now)}]; keep the same "
                "objects in the same order"
            )
        for one, (kind, state) in zip(self.objects, states, strict=True):
            try:
                _load(one, state)
            except (ValueError, KeyError, RuntimeError) as error:
                raise UsageError(f"keep: your {kind} does not fit the checkpoint: {error}") from None

        random.setstate((version, tuple(map(int, words)), gauss))
        np.random.set_state(numpy)
        for generator, state in zip(generators_of(self._device), of_torch, strict=False):
            generator.set_state(state)

    def reseed(self, secret: int) -> None:
        """Reseed the global generators and any in `keep`, so that only the secret's holder can predict them."""
        random.seed(_mixed(secret, random.getstate()))
        np.random.seed(divmod(_mixed(secret, np.random.bytes(16)), 2**32))
        for one in (*generators_of(self._device), *self.objects):
            if isinstance(one, Generator):
                one.manual_seed(_mixed(secret, one.get_state().tolist()))
            elif isinstance(one, np.random.Generator):
                one.bit_generator.state = type(one.bit_generator)(_mixed(secret, one.bytes(16))).state


def _mixed(secret: int, state: Any) -> int:
    """A seed of 64 bits; processes with equal generator states get equal seeds."""
    digest = hashlib.sha256(repr((secret, state)).encode()).digest()
    return int.from_bytes(digest[:8], "big")


def _state_of(one: Any) -> Any:
    if isinstance(one, torch.Generator):
        return one.get_state()
    return one.bit_generator.state if isinstance(one, np.random.Generator) else one.state_dict()


def _load(one: Any, state: Any) -> None:
    if isinstance(one, torch.Generator):
        one.set_state(state)
    elif isinstance(one, np.random.Generator):
        one.bit_generator.state = state
    else:
        one.load_state_dict(state)
