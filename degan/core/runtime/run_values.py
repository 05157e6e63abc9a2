"""The values that a worker takes from a run that has begun, instead of comparing them.

| value | taken by | because |
| --- | --- | --- |
| what the recipe has fitted | a worker without a checkpoint | the run keeps the fit of its first start |
| `bus.begin_with`, the digest of `init_from` | any worker | they only decide how a run starts |
| the length | a worker that `--minutes` has extended | each adds them to its own clock, and the longest holds |

`peers.membership.comparison` decides whose values hold. A worker takes them by beginning another incarnation.
"""

from collections.abc import Mapping
from typing import Any

from degan.core.runtime.connect import RELEASE
from degan.errors import SettingsError, UsageError
from degan.settings import extending
from degan.settings.dotted import MISSING
from degan.settings.loading import with_settings
from degan.settings.schema.experiment import Experiment
from peers.errors import DisagreementError, OtherValuesError, SetupError

BEGIN_WITH = "bus.begin_with"
INITIAL_WEIGHTS = "model (init_from)"


def open_keys(settings: Experiment, is_resumed: bool) -> list[str]:
    """The agreed values that this worker leaves to the run. A site's are all part of what it has consented to."""
    is_private = settings.has_noise or settings.privacy.has_secure_sum
    if is_private or settings.seats or settings.security.study is not None:
        return []
    keys = [BEGIN_WITH, INITIAL_WEIGHTS]
    if not is_resumed:
        keys += settings.fitted or ()
    if settings.run.extended_from is not None:
        keys += extending.LIMITS
    return list(dict.fromkeys(keys))


def precedence(settings: Experiment, is_resumed: bool) -> float:
    """The total of an extension. A worker that has joined a run of counted steps knows only its own time."""
    if is_resumed and "run.minutes" in open_keys(settings, is_resumed):
        return settings.run.minutes or 0.0
    return 0.0


def explain(error: SetupError, settings: Experiment) -> str:
    """The error's line, with the fix if the workers differ in release, initial model, or a length that can grow."""
    if isinstance(error, DisagreementError) and RELEASE in error.ours:
        return f"{error}; install the same release of degan on every host, and resume"
    if isinstance(error, DisagreementError) and error.ours.keys() == {INITIAL_WEIGHTS}:
        return f"{error}; give all the same init_from, and let it name a checkpoint that only one host has"
    is_of_length = isinstance(error, DisagreementError) and not error.ours.keys().isdisjoint(extending.LIMITS)
    if not is_of_length or extending.why_fixed(settings):
        return str(error)
    return f"{error}; to extend a run, give every worker --resume latest, and the same length or --minutes"


def settings_with(settings: Experiment, error: OtherValuesError) -> Experiment:
    """The settings with the run's values. Raises UsageError: they conflict with the user's."""
    values = {key: error.values.get(key, MISSING) for key in error.keys if key != INITIAL_WEIGHTS}
    if not values:
        return settings
    if not values.keys().isdisjoint(extending.LIMITS):
        # The unchanged file must resume with the run's length.
        values[extending.EXTENDED_FROM] = extending.file_limits(settings)
    try:
        return with_settings(settings, values)
    except SettingsError as conflict:
        raise UsageError(
            f"the run's values do not fit this worker's settings ({conflict}); give all hosts the same file"
        ) from None


def facts_with(facts: Mapping[str, Any], taken: Mapping[str, Any]) -> dict[str, Any]:
    """A workload's `facts` with the values taken so far; None stands for one that the run does not have."""
    merged = dict(facts)
    if INITIAL_WEIGHTS in taken:
        merged.pop(INITIAL_WEIGHTS, None)
        if taken[INITIAL_WEIGHTS] is not None:
            merged[INITIAL_WEIGHTS] = taken[INITIAL_WEIGHTS]
    return merged
