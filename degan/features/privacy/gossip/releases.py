"""What a worker releases with noise, according to the settings. It loads no scipy."""

from typing import Any, NamedTuple

from degan.features.privacy.outgoing import describe_unnoised
from degan.settings.schema.base import kind_of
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


def guarantee_gaps(settings: Experiment) -> tuple[str, ...]:
    """The reasons why nothing is guaranteed."""
    noise = noise_of(settings)
    checks = {
        "mode.noise.clip is 0, so an update may have any length": not noise.clip,
        "mode.noise.seed is set, so the noise can be computed": noise.seed is not None,
        f"the guarantee of zip noise is known for gossip alone, and not for {settings.mode.algorithm}": (
            kind_of(noise) == "zip" and not is_gossip(settings)
        ),
    }
    unnoised = (f"{phrase} are sent without noise" for phrase in describe_unnoised(settings))
    return (*(reason for reason, applies in checks.items() if applies), *unnoised)
