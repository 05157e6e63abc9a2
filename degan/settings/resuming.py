"""From whose checkpoint a run resumes; `peers.membership.rendezvous` applies the rule."""

from collections.abc import Sequence

from msgspec.structs import replace

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import RoundSettings, as_round_settings

DEFAULT_LEADERS = 3  # The number of workers that may lead, if `mode.leaders` is not set.


def takes_newest(settings: Experiment) -> bool:
    """False for a private run, which accounts for each worker's steps, and so returns to a step that all have.

    With `allows_absence`, as with `privacy.epsilon` or a secure sum, the workers that are behind join instead.
    """
    return not (settings.has_noise or settings.privacy.has_secure_sum)


def allows_absence(settings: Experiment) -> bool:
    """Whether the run begins or continues without some of its workers, which then join it."""
    return settings.bus.begin_with is not None or settings.bus.on_isolation == "wait"


def leaders_of(settings: Experiment) -> list[int]:
    """The workers that may lead, in their order."""
    leaders = as_round_settings(settings.mode).leaders
    if leaders is None:
        # If workers may be absent, any of them may have the newest model.
        leaders = settings.max_workers if allows_absence(settings) else min(DEFAULT_LEADERS, settings.workers)
    return list(range(leaders)) if isinstance(leaders, int) else list(leaders)


def sole_leaders(settings: Experiment) -> list[int] | None:
    """The only workers from whose checkpoint the run can continue; None if it has no leader."""
    has_leader = isinstance(settings.mode, RoundSettings) and not settings.mode.traits.all_reduces
    return leaders_of(settings) if has_leader else None


def lacks_leader(settings: Experiment, newest: Sequence[int]) -> bool:
    """Whether only workers that may not lead have the newest checkpoint; `newest` has each worker's step."""
    leaders = sole_leaders(settings)
    holders = {worker for worker, step in enumerate(newest) if step == max(newest)}
    return takes_newest(settings) and leaders is not None and holders.isdisjoint(leaders)


def with_any_leader(settings: Experiment) -> Experiment:
    """Let every worker lead, by a setting that a resume may change."""
    return replace(settings, bus=replace(settings.bus, begin_with=settings.bus.begin_with or settings.workers))
