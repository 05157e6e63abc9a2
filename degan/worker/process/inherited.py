"""The random generators that a fork inherits from user code.

Each continues in every fork from the same state, so each worker seeds its own.
"""

from __future__ import annotations

import gc
import random
from itertools import starmap
from typing import Any

import numpy as np


def generators() -> list[Any]:
    """All random generators in this process but torch's global ones, such as `np.random.default_rng()` in a dataset."""
    import torch

    kinds = np.random.Generator, np.random.RandomState, random.Random, torch.Generator
    # The collector itself does not know those of torch, only the objects that have them.
    # `starmap` runs both calls without a switch of threads. Another thread fails with a SystemError if it finishes a
    # tuple while the list of all objects refers to that.
    (referents,) = starmap(gc.get_referents, starmap(gc.get_objects, [()]))
    held = {id(one): one for one in referents if issubclass(type(one), kinds)}
    kind = torch.accelerator.current_accelerator()
    of_devices = getattr(torch.get_device_module(kind), "default_generators", ()) if kind else ()
    # Checkpoints have the states of these.
    own = {id(one) for one in (torch.default_generator, torch.mps._default_mps_generator, *of_devices)}
    return [one for key, one in held.items() if key not in own]
