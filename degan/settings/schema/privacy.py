"""What a site hides from the other sites."""

from typing import Annotated, Literal

import msgspec

from degan.settings.schema.base import AgreedIfSet, Positive, Private, Settings

# In a sum of two, each site would learn the other's contribution.
MIN_SITES = 3
# The public keys of this many sites fit into one announcement.
MAX_SITES = 200

Fingerprint = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[0-9a-f]{4}(-[0-9a-f]{4}){7}\Z",
        description="a fingerprint: eight groups of four lower-case hex digits, joined by dashes",
    ),
]
Epsilon = Annotated[float, msgspec.Meta(ge=0.01, le=1000)]


class Privacy(Settings, frozen=True):
    """What a site hides from the other sites."""

    secure_sum: AgreedIfSet[Annotated[int, msgspec.Meta(ge=MIN_SITES, le=MAX_SITES)] | Literal["all"] | None] = None
    """Hide each site's update in a [secure sum](privacy.md#the-secure-sum) of at least this many sites, or of `all`."""
    change_range: AgreedIfSet[Annotated[float, msgspec.Meta(ge=1e-6, le=1e6)]] = 8.0
    """The largest change of a parameter in a round that the secure sum can encode."""
    value_range: AgreedIfSet[Annotated[float, msgspec.Meta(ge=1, le=1e18)]] = 2.0**30
    """The same for buffers, and for the other vectors of an algorithm."""
    identities: Private[tuple[Fingerprint, ...]] = ()
    """Fingerprints of the other sites' [identities](privacy.md#identities) that this site accepts. With none, it
    pins each on first use."""
    epsilon: AgreedIfSet[Epsilon | None] = None
    """What a [private recipe](privacy.md#differential-privacy-for-patients) spends on each patient; smaller is more
    private."""
    delta: AgreedIfSet[Annotated[float, msgspec.Meta(ge=1e-15, le=0.01)]] = 1e-5
    """The probability with which epsilon may fail; keep it well below 1 / the number of patients."""
    budget: Private[Epsilon | None] = None
    """The total epsilon that all runs may spend on this site's data; without a value `epsilon`."""
    colluders: AgreedIfSet[Positive | None] = None
    """With a secure sum, the sites share the noise. The guarantee holds if at most this many collude."""
    tick_s: Private[Annotated[float, msgspec.Meta(ge=0, le=3600)]] = 0.2
    """An answer waits for the next multiple of this time, which hides how long the site has computed."""

    @property
    def has_secure_sum(self) -> bool:
        return self.secure_sum is not None

    def min_sites(self, workers: int) -> int:
        """The minimum number of contributions in a secure sum, in a run with this many workers."""
        assert self.secure_sum is not None, "the run has a secure sum"
        return max(MIN_SITES, workers) if self.secure_sum == "all" else self.secure_sum

    def noise_sites(self, workers: int) -> int:
        """How many sites together add the full noise of `epsilon`: the honest ones in the smallest sum."""
        return 1 if self.colluders is None else self.min_sites(workers) - self.colluders
