"""Derives per-purpose seeds from the experiment's seed, and seeds the global generators of numpy and Python.

degan itself uses those only for the delay before a reconnect, but custom networks and datasets may use them.
"""

import contextlib
import hashlib
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.random import bit_generator


def spawn_seed(seed: int, *path: int | str) -> int:
    """Derive a 63-bit seed for one purpose, e.g. `spawn_seed(1, "latents", worker)`."""
    text = repr((seed, *path)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "little") >> 1


def seed_libraries(seed: int, others: Iterable[Any] = ()) -> None:
    """Seed the global generators of numpy and Python, and each of `others` with its own derived seed.

    Args:
        others: numpy, Python or torch random generators.
    """
    _seed_each(seed, others)
    random.seed(seed)
    np.random.seed(seed % 2**32)


def _seed_each(seed: int, generators: Iterable[Any]) -> None:
    for number, generator in enumerate(generators):
        own_seed = spawn_seed(seed, number)
        if isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(own_seed).state
        elif hasattr(generator, "manual_seed"):
            generator.manual_seed(own_seed)
        else:
            generator.seed(own_seed % 2**32)


@contextlib.contextmanager
def generators_seeded(seed: int, generators: Sequence[Any]) -> Iterator[None]:
    """A context in which generators of numpy, Python or torch are seeded; their states are restored afterwards."""
    with contextlib.ExitStack() as stack:
        for one in generators:
            if isinstance(one, np.random.Generator):
                stack.callback(setattr, one.bit_generator, "state", one.bit_generator.state)
            elif hasattr(one, "get_state"):
                stack.callback(one.set_state, one.get_state())
            elif not isinstance(one, random.SystemRandom):
                stack.callback(one.setstate, one.getstate())
        _seed_each(seed, generators)
        yield


def save_global_generators() -> Callable[[], None]:
    """Save the states of both global generators; returns a function that restores them."""
    python, numpy = random.getstate(), np.random.get_state()

    def restore() -> None:
        random.setstate(python)
        np.random.set_state(numpy)

    return restore


@contextlib.contextmanager
def libraries_seeded(seed: int) -> Iterator[None]:
    """A context in which both global generators are seeded; their states are restored afterwards.

    `np.random.default_rng()` is covered too: without a seed it takes one from `randbits`.
    """
    # numpy's type stubs lack this name.
    names = vars(bit_generator)
    restore, randbits = save_global_generators(), names["randbits"]
    seed_libraries(seed)
    names["randbits"] = random.getrandbits
    try:
        yield
    finally:
        names["randbits"] = randbits
        restore()
