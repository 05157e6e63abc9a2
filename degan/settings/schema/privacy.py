"""What a site hides from the other sites."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from degan.settings.schema.base import Positive, Settings

# In a sum of two, each site would learn the other's term.
LEAST_SITES = 3
# The cards of so many sites fit into one announcement.
MOST_SITES = 200

Fingerprint = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{4}(-[0-9a-f]{4}){7}\Z")]
Epsilon = Annotated[float, msgspec.Meta(ge=0.01, le=1000)]


class Privacy(Settings, frozen=True):
    """What a site hides from the other sites."""

    secure_sum: Annotated[int, msgspec.Meta(ge=LEAST_SITES, le=MOST_SITES)] | Literal["all"] | None = None
    change_range: Annotated[float, msgspec.Meta(ge=1e-6, le=1e6)] = 8.0
    value_range: Annotated[float, msgspec.Meta(ge=1, le=1e18)] = 2.0**30
    identities: tuple[Fingerprint, ...] = ()
    epsilon: Epsilon | None = None
    delta: Annotated[float, msgspec.Meta(ge=1e-15, le=0.01)] = 1e-5
    budget: Epsilon | None = None
    colluders: Positive | None = None
    tick_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 0.2

    @property
    def has_secure_sum(self) -> bool:
        return self.secure_sum is not None

    def least_sites(self, workers: int) -> int:
        """The least number of terms in a secure sum, in a run with so many workers."""
        assert self.secure_sum is not None, "the run has a secure sum"
        return max(LEAST_SITES, workers) if self.secure_sum == "all" else self.secure_sum

    def noise_sites(self, workers: int) -> int:
        """How many sites together add the full noise of `epsilon`: the honest ones in the smallest sum."""
        return 1 if self.colluders is None else self.least_sites(workers) - self.colluders
