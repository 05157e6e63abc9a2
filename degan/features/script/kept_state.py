"""What a script keeps across a resume besides its model: the objects of `keep=`, and the global random generators."""

import hashlib
import random
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

import numpy as np
import torch

from degan.errors import UsageError
from degan.training.device.random_generators import Generator, generators_of, swap_states
from degan.training.tasks import state_tree

# The tensors of each object, by its index in `keep`; the global random generators' tensors come last.
Kept = list[dict[str, torch.Tensor]]
# The state of torch's CPU generator, and where it has the words of its Mersenne Twister, in 8 bytes each.
CPU_STATE_BYTES, MT_OFFSET_BYTES, MT_WORDS = 5056, 24, 624


class Variables:
    """Global variables of the script, such as a best loss or a rate that it anneals by hand."""

    def __init__(self, scope: dict[str, Any], names: Sequence[str]):
        self._scope = scope
        self._names = names

    def state_dict(self) -> dict[str, Any]:
        return {name: self._scope[name] for name in self._names}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state.keys() != set(self._names):
            raise ValueError(f"it has {', '.join(state)}")
        self._scope.update(state)


def with_variables(keep: Any, frame: FrameType | None) -> list[Any]:
    """The objects of `keep`, with one for the variables that it names. Raises UsageError: one is not global."""
    objects = as_list(keep)
    names = [one for one in objects if isinstance(one, str)]
    if not names or frame is None:
        return objects
    for name in names:
        if frame.f_locals is not frame.f_globals and name in frame.f_locals:
            raise UsageError(f"keep: {name} is a local variable, which cannot be restored; declare it `global {name}`")
        if name not in frame.f_globals:
            raise UsageError(f"keep: the script has no variable {name!r}; give it a value before the loop")
        try:
            state_tree.flatten(frame.f_globals[name], copies=False)
        except TypeError as error:
            raise UsageError(f"keep: the variable {name} {error}; give an object itself, not its name") from None
    return [*(one for one in objects if not isinstance(one, str)), Variables(frame.f_globals, names)]


def as_list(argument: Any) -> list[Any]:
    """The objects of an argument that takes one, several, or a dict of them; without None."""
    if isinstance(argument, Mapping):
        argument = list(argument.values())
    objects = argument if isinstance(argument, list | tuple | Iterator) else [argument]
    return [obj for obj in objects if obj is not None]


class KeptState:
    """Saves and restores that state for one process of a script.

    Args:
        keep: objects with `state_dict` and `load_state_dict`, or generators of torch or numpy.
        device: the device whose random generator is saved in addition to the CPU's.

    Raises:
        UsageError: `keep` contains an unsupported object.
    """

    def __init__(self, keep: Any, device: torch.device):
        self.objects = as_list(keep)
        self._device = device
        self._began_empty = [
            one for one in self.objects if isinstance(one, torch.optim.Optimizer) and not getattr(one, "state", True)
        ]
        for obj in self.objects:
            has_state = hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")
            if not has_state and not isinstance(obj, torch.Generator | np.random.Generator):
                raise UsageError(
                    f"keep: a {type(obj).__name__} has no state_dict and load_state_dict; give it both, or for a plain "
                    'value give the name of its variable, as in keep=[optimiser, "best_loss"]'
                )

    def saved(self) -> Kept:
        """The state with the objects' own tensors, so valid until the script continues; the generators' are copies.

        Raises:
            UsageError: a state has a value that only pickle could save.
        """
        states = []
        for obj in self.objects:
            try:
                states.append(state_tree.flatten([type(obj).__name__, _state_of(obj)], copies=False))
            except TypeError as error:
                raise UsageError(f"keep: the state of your {type(obj).__name__} {error}") from None
        # As an array, which is far quicker to save than 625 numbers.
        version, mt_state, gauss = random.getstate()
        generators = [
            (version, np.array(mt_state), gauss),
            np.random.get_state(),
            swap_states(generators_of(self._device)),
        ]
        return [*states, state_tree.flatten(generators)]

    def load(self, kept: Kept) -> None:
        """The inverse of `saved`. Raises UsageError: the state was saved from different objects."""
        *states, ((version, mt_state, gauss), numpy, torch_states) = map(state_tree.unflatten, kept)
        before, now = [kind for kind, _ in states], [type(obj).__name__ for obj in self.objects]
        if before != now:
            raise UsageError(
                f"keep: the checkpoint has [{', '.join(before)}], the script has [{', '.join(now)}]; keep the same "
                "objects in the same order"
            )
        # Optimisers come last, because another object may add their parameter groups.
        pairs = zip(self.objects, states, strict=True)
        for obj, (kind, state) in sorted(pairs, key=lambda pair: isinstance(pair[0], torch.optim.Optimizer)):
            try:
                _load(obj, state)
            except (ValueError, KeyError, RuntimeError) as error:
                raise UsageError(f"keep: your {kind} does not fit the checkpoint: {error}") from None

        random.setstate((version, tuple(map(int, mt_state)), gauss))
        np.random.set_state(numpy)
        for generator, state in zip(generators_of(self._device), torch_states, strict=False):
            generator.set_state(state)

    def reset_optimisers(self) -> None:
        """Clear the state of the optimisers that began without one; the others could not make it again."""
        for optimiser in self._began_empty:
            optimiser.state.clear()

    def reseed(self, secret: int) -> None:
        """Reseed the global generators and any in `keep`, so that only the secret's holder can predict them."""
        random.seed(_derive_seed(secret, random.getstate()))
        np.random.seed(np.random.SeedSequence(_derive_seed(secret, np.random.bytes(16))).generate_state(8))
        for obj in (*generators_of(self._device), *self.objects):
            if isinstance(obj, Generator):
                seed_fully(obj, _derive_seed(secret, obj.get_state().tolist()))
            elif isinstance(obj, np.random.Generator):
                obj.bit_generator.state = type(obj.bit_generator)(_derive_seed(secret, obj.bytes(16))).state


def seed_fully(generator: Generator, seed: int) -> None:
    """Seed a generator of torch. `manual_seed` uses only 32 bits on the CPU, so that others could try all seeds."""
    generator.manual_seed(seed % 2**64)
    state = generator.get_state()
    if len(state) == CPU_STATE_BYTES:
        words = state.numpy()[MT_OFFSET_BYTES:].view(np.uint64)
        words[:MT_WORDS] = np.random.SeedSequence(seed, pool_size=8).generate_state(MT_WORDS)
        generator.set_state(state)


def _derive_seed(secret: int, state: Any) -> int:
    """A seed of 256 bits; processes with equal generator states get equal seeds."""
    digest = hashlib.sha256(repr((secret, state)).encode()).digest()
    return int.from_bytes(digest, "big")


def _state_of(obj: Any) -> Any:
    if isinstance(obj, torch.Generator):
        return obj.get_state()
    return obj.bit_generator.state if isinstance(obj, np.random.Generator) else obj.state_dict()


def _load(obj: Any, state: Any) -> None:
    if isinstance(obj, torch.Generator):
        obj.set_state(state)
    elif isinstance(obj, np.random.Generator):
        obj.bit_generator.state = state
    else:
        obj.load_state_dict(state)
