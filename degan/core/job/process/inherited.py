"""The random generators that a fork inherits from user code.

Each continues in every fork from the same state, so each worker seeds its own.
"""

import gc
import random
from typing import Any

import numpy as np

from degan.data.random_generators import find_reachable
from degan.utils.heap import tracked_objects


def generators(*roots: object) -> list[Any]:
    """Find all random generators in this process except torch's global ones, e.g. a dataset's `default_rng()`.

    A generator's seed depends on its index, and the garbage collector's order changes from run to run. So those that
    `roots` refer to come first, in the order of the references.
    """
    import torch

    from degan.utils import device_backend

    generator_types = np.random.Generator, np.random.RandomState, random.Random, torch.Generator
    # The collector itself does not track torch's generators, only the objects that refer to them.
    referents = gc.get_referents(*tracked_objects())
    referents += gc.get_referents(*(one for one in referents if type(one) is tuple))
    by_id = {id(one): one for one in (*find_reachable(roots), *referents) if issubclass(type(one), generator_types)}
    module = device_backend.module()
    device_generators = find_reachable(getattr(module, "default_generators", module))
    # Checkpoints save the states of torch's global generators.
    torch_globals = {id(one) for one in (torch.default_generator, torch.mps._default_mps_generator, *device_generators)}
    return [one for key, one in by_id.items() if key not in torch_globals]
