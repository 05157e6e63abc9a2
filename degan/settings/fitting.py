"""Applies a file's `recipe`, and keeps its values apart from the user's.

The resolved settings hold the values themselves, and `fitted` lists the settings that were left to the recipe. So
workers, sites and checkpoints compare plain values, and a stored run keeps its own.
"""

import contextlib
import logging
from collections.abc import Iterable

from degan.errors import SettingsError
from degan.settings import recipes
from degan.settings.dotted import (
    MISSING,
    Blocks,
    Build,
    Values,
    assignments,
    blocks_of,
    value_of,
    with_defaults,
    with_values,
)
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment

log = logging.getLogger(__name__)


def _left_open(data: Blocks, keys: Iterable[str]) -> list[str]:
    return [key for key in sorted(keys) if value_of(data, key) is MISSING]


def fit(data: Blocks, build: Build, is_start: bool) -> Blocks:
    """The blocks of a file that has a `recipe`, with the fitted values. Raises SettingsError."""
    data = {"mode": {"name": "partial_exchange"}} | data | {"fitted": _left_open(data, recipes.KEYS)}
    return recipes.merge(data, build, is_start)


def unfitted(data: Blocks, build: Build) -> Blocks:
    """Resolved settings without their fitted values, to be fitted again.

    A value stays if the recipe would not give it again: it was edited, or the tables have changed since. A setting that
    the blocks omit keeps its default.
    """
    with contextlib.suppress(SettingsError):
        stored = build(data, False)
        values = blocks_of(stored)
        keys = [key for key in recipes.KEYS if key.rpartition(".")[0] in ("", *data)]
        data = with_defaults(data, {key: value_of(values, key) for key in keys})
        left = list(stored.fitted or ())
        while True:
            bare = with_values(data, dict.fromkeys([*left, "fitted"], MISSING))
            again = blocks_of(build(bare, False))
            same = [key for key in left if value_of(data, key) in (MISSING, value_of(again, key))]
            if same == left:
                return bare
            left = same
    return data


def as_stored(data: Blocks, stored: Experiment, build: Build) -> Blocks:
    """The blocks that resume a run: it keeps its fitted values, also with other workers or other tables.

    Only the length comes from the file, so that a run can be extended.
    """
    is_same_mode = value_of(data, "mode.name") in (MISSING, kind_of(stored.mode))
    is_same_exchange = data.get("recipe_exchange", stored.recipe_exchange) == stored.recipe_exchange
    if stored.recipe != data["recipe"] or not is_same_mode or not is_same_exchange:
        return data

    values = blocks_of(stored)
    left = _left_open(data, {*recipes.KEYS, *(stored.fitted or ())})
    kept = {key: value_of(values, key) for key in ("mode.name", *left) if key not in recipes.LENGTH_KEYS}
    data = with_values(data, kept | {"fitted": left})
    data = recipes.with_length(data, build)
    if stored.max_workers == 1 and "mode.exchange" in left and recipes.has_exchange(build(data, False)):
        log.warning(
            "recipe_exchange: the run began with one worker and keeps its settings, so the workers exchange parts of "
            "both networks' weights; for %s, start a new run with init_from",
            stored.recipe_exchange,
        )
    return data


def fitted_values(settings: Experiment) -> Values:
    """The values that the recipe has chosen for a run."""
    blocks = blocks_of(settings)
    keys = recipes.values_for(settings, with_values(blocks, dict.fromkeys(settings.fitted or (), MISSING)))
    left = {key: value_of(blocks, key) for key in keys if key in (settings.fitted or ())}
    # Not every mode or model has each setting.
    return {key: value for key, value in left.items() if value is not MISSING}


def describe(settings: Experiment, is_resumed: bool = False) -> str:
    """The line of the log that states a run's fitted values."""
    situation = f"{kind_of(settings.mode)} with {settings.workers} x {settings.data.batch_size} images a step"
    situation = "the run's first start" if is_resumed else situation
    listing = assignments(fitted_values(settings)) or "nothing is left to it"
    return f"the recipe for {settings.recipe}, fitted to {situation}: {listing}"
