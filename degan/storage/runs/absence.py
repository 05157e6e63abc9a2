"""How many sites a run needs once it has begun, and so whether the others continue or wait when one drops out."""

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings


def sites_in_a_round(settings: Experiment) -> int:
    """The minimum number of training sites with which an experiment that has begun continues."""
    if settings.has_epsilon:
        return settings.bus.begin_with or settings.workers
    if settings.privacy.has_secure_sum:
        return settings.privacy.min_sites(settings.workers) + (not as_round_settings(settings.mode).leader_trains)
    if settings.mode.traits.exchanges_at_end:
        return 1
    return 1 + max(settings.bus.waits_when_alone(settings.workers), settings.bus.min_peers)


def others_without(settings: Experiment, worker: int | None = None) -> str:
    """What the others do while a site is absent, as a clause; `worker` is its number, or None for any training site."""
    if settings.run.evaluate_only or (worker is not None and settings.is_test_site(worker)):
        return "the others continue"
    least = sites_in_a_round(settings)
    if least >= settings.workers:
        return f"the others wait for it, because a round needs all {settings.workers} sites"
    if settings.has_epsilon:
        # The first stage fixes the sites that all later stages sum over.
        return f"the others wait for it if its data is in their sums, and else continue while {least} sites are left"
    return "the others continue" + (f" while {least} sites are left, and else wait" if least > 1 else "")


def alone_timeout_s(settings: Experiment) -> float | None:
    """After how long a worker stops that has lost all its peers; None if it does not."""
    traits = settings.mode.traits
    if settings.bus.on_isolation != "stop" or traits.trains_alone or traits.exchanges_at_end:
        return None
    return settings.connect_timeout_s if sites_in_a_round(settings) == 1 else None
