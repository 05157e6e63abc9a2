"""The default and the checks of `bus.max_workers`."""

from msgspec.structs import replace

from degan.errors import SettingsError
from degan.settings.schema.bus import MAX_SEATS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange

# How many newcomers a run on hosts takes by default, until its next start.
ROOM = 16


def with_defaults(experiment: Experiment) -> Experiment:
    """A run whose workers change begins and resumes with those who are there, but not with a single one of several."""
    bus = experiment.bus
    if bus.max_workers is None or bus.begin_with is not None:
        return experiment
    return replace(experiment, bus=replace(bus, begin_with=min(2, experiment.workers)))


def with_room(experiment: Experiment) -> Experiment:
    """Add room for newcomers where it changes no result: a custom algorithm and a single worker would notice it."""
    may_grow = 1 < experiment.workers < MAX_SEATS and not experiment.mode.is_own and not why_fixed(experiment)
    if experiment.bus.max_workers is not None or not may_grow:
        return experiment
    most = min(experiment.workers + ROOM, MAX_SEATS)
    return with_defaults(replace(experiment, bus=replace(experiment.bus, max_workers=most)))


def why_fixed(experiment: Experiment) -> str:
    """Why the set of workers cannot change; empty if it can."""
    mode = experiment.mode
    reasons = {
        "a study has a seat for each site": experiment.security.study is not None or bool(experiment.seats),
        "privacy.epsilon accounts for a fixed set of sites": experiment.has_epsilon,
        "privacy.secure_sum masks among a fixed set of sites": experiment.privacy.has_secure_sum,
        "run.test_sites has the numbers after the training workers": bool(experiment.run.test_sites),
        f"only partial exchange and federated rounds take new workers, and the mode is {mode.__struct_config__.tag}": (
            not isinstance(mode, PartialExchange | Federated)
        ),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def check(experiment: Experiment) -> None:
    """Refuse `bus.max_workers` where a further worker has no place. Raises SettingsError."""
    most = experiment.bus.max_workers
    if most is None:
        return
    if most < experiment.places:
        raise SettingsError(f"bus.max_workers: {most}, but `peers` already has {experiment.places} workers; raise it")
    if reason := why_fixed(experiment):
        raise SettingsError(f"bus.max_workers: {reason}; leave it out")
