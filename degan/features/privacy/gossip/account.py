"""The results of the gossip accountant: epsilon for each pair of workers, by distance, and for the worst pair."""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from degan.features.privacy.gaussian import epsilon_of, mu_of
from degan.features.privacy.gossip.releases import GOSSIP_RELEASES, Releases

# The values of epsilon for which an account reports the noise needed.
WANTED = (1.0, 3.0, 10.0)


class WorstCase(NamedTuple):
    """The worker about which `attackers` learn most, and its epsilon."""

    worker: int
    attackers: tuple[int, ...]
    epsilon: float


@dataclass(frozen=True)
class Account:
    """The guarantee of a run's noise at `delta`.

    Attributes:
        noise, std, clip, steps: from the settings.
        every: the protected data is used in every `every`-th step.
        releases: the noised vectors sent in each step.
        repeated: the number of steps that were sent again, after a crash or going back.
        together: the Gaussian privacy parameter mu of a worker against all others together; infinite if nothing is
            guaranteed.
        gaps: the reasons why nothing is guaranteed, as sentences.
        pairs: float64 (workers, workers), mu of worker i (row) against worker j (column); None if not computed.
        why: the reason why `pairs` is None.
        distances: float64 (workers, workers), edges between two workers.
        coalition: the workers that learn most about a common neighbour, if requested.
    """

    noise: str
    std: float
    clip: float
    steps: int
    every: int
    delta: float
    releases: Releases = GOSSIP_RELEASES
    repeated: int = 0
    together: float = math.inf
    gaps: tuple[str, ...] = ()
    pairs: np.ndarray | None = None
    why: str = ""
    distances: np.ndarray | None = None
    coalition: WorstCase | None = None

    @property
    def change(self) -> float:
        """The norm of the largest change of a clipped update, in units of `std`; infinite without a clip."""
        return 2 * self.clip / self.std if self.clip else math.inf

    @property
    def epsilon(self) -> float:
        """The guarantee against all others together."""
        return float(epsilon_of(self.together, self.delta))

    @cached_property
    def epsilons(self) -> np.ndarray | None:
        """`pairs` as epsilon; the diagonal is 0."""
        if self.pairs is None:
            return None
        return epsilon_of(self.pairs, self.delta)

    @cached_property
    def worst(self) -> WorstCase | None:
        """The pair with the largest epsilon."""
        if self.epsilons is None:
            return None
        worker, attacker = divmod(int(self.epsilons.argmax()), len(self.epsilons))
        return WorstCase(worker, (attacker,), float(self.epsilons[worker, attacker]))

    @property
    def by_distance(self) -> dict[int, tuple[float, float]]:
        """The mean and the largest epsilon, by the graph distance between two workers."""
        if self.epsilons is None or self.distances is None:
            return {}
        stats = {}
        for distance in range(1, int(self.distances.max()) + 1):
            at_distance = self.epsilons[self.distances == distance]
            stats[distance] = float(at_distance.mean()), float(at_distance.max())
        return stats

    @property
    def std_for(self) -> dict[float, float]:
        """For each epsilon in `WANTED`, the `std` that guarantees it against all others; empty if no `std` does."""
        if self.gaps or math.isinf(self.together):
            return {}
        return {epsilon: self.std * self.together / mu_of(epsilon, self.delta) for epsilon in WANTED}

    def as_record(self) -> dict[str, Any]:
        """The results for JSON, with None for infinite values."""

        def plain(value: Any) -> Any:
            match value:
                case float():
                    return value if math.isfinite(value) else None
                case dict():
                    return {str(key): plain(inner) for key, inner in value.items()}
                case list() | tuple():
                    return [plain(inner) for inner in value]
            return value

        fields = ("noise", "std", "clip", "steps", "every", "delta", "gaps", "why", "epsilon", "by_distance", "std_for")
        record = {name: plain(getattr(self, name)) for name in fields}
        record |= self.releases._asdict() | {"mu": plain(self.together), "repeated": self.repeated}
        record["pairs"] = None if self.epsilons is None else plain(self.epsilons.tolist())
        for name in ("worst", "coalition"):
            worst = getattr(self, name)
            record[name] = None if worst is None else plain(worst._asdict())
        return record
