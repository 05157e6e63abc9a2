"""What one seed draws: the workers, their options and links, and the faults."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import NamedTuple

PASS_S, LEASE_S, TIMEOUT_S = 2.0, 8.0, 10.0
FAULTS = ("kill", "restart", "wipe", "suspend", "freeze", "hang", "empty", "cut", "partition")


class Fault(NamedTuple):
    """`kind` is a method of `Simulation`. It strikes the hosts `who`, and ends after `seconds`."""

    at_s: float
    kind: str
    who: tuple[int, ...]
    seconds: float = 0.0


@dataclass
class Scenario:
    """Attributes:
    options: for `Averaging`.
    step_s: how long a step takes on each planned host.
    last_round: where the run ends whatever the faults do; None to end once all have recovered.
    """

    options: dict
    step_s: tuple[float, ...]
    faults: list[Fault]
    seed: int = 0
    delay_s: float = 0.02
    bytes_per_s: float = 1e6
    last_round: int | None = None

    @property
    def is_stream(self):
        return "parts" in self.options


def draw(seed):
    draws = random.Random(seed)
    workers = draws.randint(6, 16) if draws.random() < 0.02 else draws.choice([2, 2, 3, 3, 3, 4, 5])
    options = {
        "route": draws.choice(["direct", "all_reduce"]),
        "slack": draws.choice([0, 1, 2, 4]),
        "codec": draws.choice(["raw", "raw", "int8"]),
    }
    if draws.random() < 0.65:
        options |= {"parts": draws.randint(1, 3), "outer_momentum": draws.choice([0, 0.3])}
        options |= draws.choice([{}, {"seconds": PASS_S}])
    kinds = FAULTS
    if draws.random() < 0.25:
        options["max_workers"] = workers + 3
        kinds += ("newcomer", "guest") * 3

    faults, at_s = [], 8.0
    if draws.random() < 0.1:
        # Only a worker with peers can be found to diverge, so the other faults come later.
        faults, at_s = [Fault(round(draws.uniform(5, 15), 2), "diverge", (draws.randrange(workers),))], 40.0
    for _ in range(draws.choice([1, 1, 2, 2, 3])):
        at_s += draws.choice([1, 10, 25]) * draws.random()
        kind = draws.choice(kinds)
        count = {"cut": 2, "partition": draws.randint(1, workers // 2)}.get(kind, 1)
        seconds = LEASE_S * draws.choice([0.4, 1.5, 7]) * draws.uniform(0.5, 1)
        faults.append(Fault(round(at_s, 2), kind, tuple(draws.sample(range(workers), count)), round(seconds, 2)))

    step_s = tuple(draws.choice([0.4, 0.5, 0.5, 1.0]) for _ in range(workers))
    last_round = int(at_s / PASS_S) + draws.randint(1, 10) if draws.random() < 0.2 else None
    return Scenario(
        options, step_s, faults, seed, draws.choice([0.001, 0.03, 0.15]), draws.choice([1e5, 1e8]), last_round
    )
