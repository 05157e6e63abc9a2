"""Which sites the stages of a private recipe sum over; see `degan.features.privacy.private_rounds`."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from degan.algorithms import Vectors
from degan.settings.schema.experiment import Experiment

# With `bus.begin_with`, a shared vector with a flag for each worker; all are zero until the first stage is complete.
MEMBERS = "members"


def members_of(shared: Vectors, workers: int) -> list[int]:
    """The workers that each stage needs; [] while they are not fixed."""
    return list(map(int, np.flatnonzero(shared[MEMBERS]) if MEMBERS in shared else range(workers)))


def are_enough(settings: Experiment, shared: Vectors, live: Collection[int]) -> bool:
    """Whether these workers can complete the next stage."""
    has_members = set(live) >= set(members_of(shared, settings.workers))
    return has_members and len(live) >= (settings.bus.begin_with or settings.workers)
