"""Computes the privacy guarantee at the start of a run, within about a second."""

from collections.abc import Callable
from typing import Any

from degan.features.privacy.gossip.releases import GOSSIP_RELEASES, Releases, noise_of
from degan.settings.schema.experiment import Experiment

# Importing scipy takes about another half second.
TIME_LIMIT_S = 0.5


def log_guarantee(
    settings: Experiment,
    log: Callable[[str], None],
    wait_s: float = TIME_LIMIT_S,
    releases: Releases = GOSSIP_RELEASES,
    repeated: int = 0,
) -> dict[str, Any] | None:
    """Log what the noise of a run guarantees; returns the record for the report, None without gossip noise.

    Args:
        wait_s: the time limit for the epsilons of pairs, which `degan privacy` computes otherwise.
        releases: the noised vectors per step, for an algorithm other than gossip.
        repeated: the number of steps that were sent again.
    """
    if noise_of(settings) is None:
        return None
    # These load scipy, which a run without noise does not need.
    from degan.features.privacy.gossip.accountant import account
    from degan.features.privacy.gossip.exposure import TooLongError
    from degan.features.privacy.gossip.text import line

    try:
        result = account(settings, wait_s=wait_s, releases=releases, repeated=repeated)
    except TooLongError:
        log("the noise's guarantee takes long to compute; run `degan privacy` for it")
        return None
    assert result is not None, "there is noise"
    log(line(result))
    return result.as_record()
