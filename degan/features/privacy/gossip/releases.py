"""What a worker releases with noise, according to the settings. It loads no scipy."""

from __future__ import annotations

from typing import Any, NamedTuple

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Gossip


class Releases(NamedTuple):
    """The noised vectors that a worker sends in one step.

    Attributes:
        exchanges: the number of exchanges per step.
        vectors: the number of vectors per exchange.
    """

    exchanges: int = 1
    vectors: int = 1


GOSSIP_RELEASES = Releases()


def noise_of(settings: Experiment) -> Any:
    """The settings of the noise; None without gossip noise."""
    return settings.mode_as(Gossip).noise if settings.has_noise and not settings.has_epsilon else None


def is_gossip(settings: Experiment) -> bool:
    """Whether the workers gossip, rather than run another algorithm on a graph."""
    return type(settings.mode) is Gossip
