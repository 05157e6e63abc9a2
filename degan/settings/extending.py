"""The length of a resumed run: `--minutes`, and a length that the user has raised in the file.

The resolved settings always hold the run's total limit. `run.extended_from` remembers what the file said at an
extension, so that the unchanged file resumes the extended run instead of lowering its limit.
"""

import contextlib
import json
import logging
import math
from pathlib import Path

from msgspec.structs import replace

from degan.errors import UsageError
from degan.settings import budget, recipes
from degan.settings.dotted import MISSING, Blocks, Build, Values, blocks_of, value_of, with_values
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.run import UNLIMITED_STEPS

log = logging.getLogger(__name__)

# In the order of `Run.limits`.
LIMITS = "run.steps", "run.minutes", "run.epochs"
# A resume may change these too. They stay in the digests, because they change the results.
FLIP, EVALUATION_SIZE = "data.flip", ("run.evaluate_samples", "run.evaluate_reals")
EXTENDED_FROM = "run.extended_from"
# The planned lengths. A checkpoint's values have them too, which shows an edit of the stored settings.
PLAN_KEYS = "recipe_minutes", "recipe_steps"
NO_EFFECT = "%s: has no effect, because %s ends this run; raise that, or resume with --minutes N"
TOO_SHORT = "%s: %s has no effect, because %s; to extend the run, raise it above %s, or resume with --minutes N"
# Factors that differ by less than this count as equal, because the user rounds the lengths.
FACTOR_TOLERANCE = 0.005


def why_fixed(settings: Experiment) -> str:
    """Why the workers cannot agree on another length among themselves; empty if they can."""
    if settings.seats or settings.security.study is not None:
        return "the sites of a study have agreed on its length"
    return next(budget.conflicts(_with_minutes(settings, 1.0)), "")


def restarts_stages(settings: Experiment) -> bool:
    """Whether an extension runs both stages of `model.two_stages` again. The workers must tell a joiner when."""
    return settings.has_two_stages and not why_fixed(settings)


def check_option(settings: Experiment, minutes: float | None, is_resumed: bool) -> None:
    """Refuse a `--minutes` that cannot extend this run. Raises UsageError."""
    if minutes is None:
        return
    if not 0 < minutes < 1e9:
        raise UsageError(f"--minutes {minutes:g}: expected a number above 0, such as 60")
    if not is_resumed:
        raise UsageError(f"--minutes extends a run; add --resume, or limit a new run by --set run.minutes={minutes:g}")
    if why := why_fixed(settings):
        raise UsageError(f"--minutes: {why}; leave it out, and raise run.steps")


def extended(settings: Experiment, trained_s: float, minutes: float) -> Experiment:
    """The settings of a run that has trained for so long, and now ends after so many more minutes."""
    trained = math.ceil(round(100 * trained_s / 60, 6)) / 100
    run = replace(settings.run, extended_from=file_limits(settings))
    return _with_minutes(replace(settings, run=run), float(f"{trained + minutes:.10g}"))


def file_limits(settings: Experiment) -> str:
    """The value of `run.extended_from` when the run gets other limits."""
    return settings.run.extended_from or _format_limits(settings)


def _with_minutes(settings: Experiment, minutes: float) -> Experiment:
    return replace(settings, run=replace(settings.run, steps=UNLIMITED_STEPS, minutes=minutes, epochs=None))


def _format_limits(settings: Experiment) -> str:
    limits = zip(LIMITS, settings.run.limits, strict=True)
    return " ".join(f"{key}={value:.10g}" for key, value in limits if value not in (None, UNLIMITED_STEPS))


def keep_extension(data: Blocks, stored: Experiment, build: Build) -> Blocks:
    """A file's blocks with the limits of the extended run, unless the user has changed the file's since."""
    if stored.run.extended_from is None or value_of(data, EXTENDED_FROM, None):
        return data
    if _format_limits(build(data, False)) != stored.run.extended_from:
        return data
    return _with_stored_limits(data, stored)


def _with_stored_limits(data: Blocks, stored: Experiment) -> Blocks:
    limits = dict(zip(LIMITS, stored.run.limits, strict=True))
    return with_values(data, limits | {EXTENDED_FROM: stored.run.extended_from})


def plan_of(settings: Experiment) -> Values:
    """The planned lengths that are set."""
    lengths = zip(PLAN_KEYS, (settings.recipe_minutes, settings.recipe_steps), strict=True)
    return {key: value for key, value in lengths if value}


def follow_plan(data: Blocks, stored: Experiment, build: Build) -> tuple[Blocks, Values]:
    """Let a raised `recipe_minutes` or `recipe_steps` raise the limit by its factor, or the larger of both factors.

    Returns:
        The blocks from which the recipe takes the limit, and the values to restore afterwards: those of the stored
        plan, which describes the run's speed and its fitted values.
    """
    planned = {key: value for key, value in plan_of(stored).items() if isinstance(data.get(key), int | float)}
    factors = {key: data[key] / value for key, value in planned.items()}
    raised = {key: factor for key, factor in factors.items() if 1 < factor < math.inf}
    if not raised:
        return data, {}
    if own := _own_limits(data, stored):
        for key in raised:
            log.warning(NO_EFFECT, key, _with_value(own[0], stored))
        return data, planned

    given = [key for key in (*LIMITS, EXTENDED_FROM) if value_of(data, key, None)]
    data = with_values(data, dict.fromkeys(given, MISSING))
    factor = max(raised.values())
    data |= {key: _scaled(key, value, factor) for key, value in planned.items()}
    settings = build(data, False)
    is_unchanged = _format_limits(settings) == (stored.run.extended_from or _format_limits(stored))
    reached = factor * _length_ratio(stored, settings)

    for key in _without_effect(raised, reached, is_unchanged):
        if factor > reached and not is_unchanged:
            why = f"{max(raised, key=raised.__getitem__)} is raised by more"
        else:
            why = f"the run already has {_format_limits(stored)}"
        needed = _scaled(key, planned[key], max(factor, reached))
        log.warning(TOO_SHORT, key, f"{_scaled(key, planned[key], raised[key]):.10g}", why, f"{needed:.10g}")

    if stored.run.extended_from and factor <= reached:
        data = _with_stored_limits(data, stored)
    return data, planned


def _scaled(key: str, planned: float, factor: float) -> float:
    if key == "recipe_steps":
        return round(factor * planned)
    return float(f"{factor * planned:.6g}")


def _length_ratio(stored: Experiment, settings: Experiment) -> float:
    """The stored limit divided by that of these settings; 0 if one counts minutes, and the other steps."""
    if stored.run.minutes and settings.run.minutes:
        return stored.run.minutes / settings.run.minutes
    if stored.run.budget or settings.run.budget:
        return 0.0
    return stored.run.steps / settings.run.steps


def _without_effect(raised: dict[str, float], reached: float, is_unchanged: bool) -> list[str]:
    """The raised lengths that add nothing to the run.

    Args:
        raised: the factor of each.
        reached: the factor that the run has already; 0 if it is unknown.
        is_unchanged: whether the file gave the same limit before. One of the lengths then explains that limit.
    """
    largest = max(raised.values())
    smaller = [key for key, factor in raised.items() if factor < (1 - FACTOR_TOLERANCE) * largest]
    if is_unchanged:
        # Of two equal factors, either may be new.
        return smaller or [key for key in raised if len(raised) > 1]
    if largest <= reached:
        return [key for key in raised if key not in smaller]
    # A length that the run has reached was probably raised for an earlier resume.
    return [key for key in smaller if raised[key] > reached]


def _with_value(key: str, stored: Experiment) -> str:
    """A limit's name, with the value that a raised one must exceed."""
    value = stored.run.limits[LIMITS.index(key)]
    return key if value in (None, UNLIMITED_STEPS) else f"{key} ({value:.10g})"


def follow_edit(data: Blocks, stored: Experiment, file: Path, build: Build) -> tuple[Blocks, Experiment]:
    """Turn a planned length that the user has raised in the run's stored settings into an extension by its factor.

    Returns:
        The blocks that resume the run, which may be the stored ones, and the stored settings with that extension.

    Raises:
        UsageError: the raised length cannot extend the run.
    """
    edited = plan_of(stored)
    plan = edited | _trained_plan(stored, file.parent) if edited else {}
    factors = {key: edited[key] / plan[key] for key in edited if edited[key] > plan[key]}
    if not factors:
        return data, stored

    key = max(factors, key=factors.__getitem__)
    fitted = [limit for limit in LIMITS if limit in (stored.fitted or ())]
    scaled = {name: _scaled(name, value, factors[key]) for name, value in plan.items()}
    bare = with_values(blocks_of(stored), dict.fromkeys(fitted, MISSING) | scaled)
    longer = build(recipes.with_length(bare, build), False)
    has_own_limit = any(value_of(bare, limit, None) not in (None, UNLIMITED_STEPS) for limit in LIMITS)
    if has_own_limit or not 0 < _length_ratio(stored, longer) <= 1:
        raise UsageError(
            f"{key}: {edited[key]:.10g} in {file} cannot extend the run, which has {_format_limits(stored)}; restore "
            f"{plan[key]:.10g}, and raise that limit or resume with --minutes N"
        )

    run = replace(longer.run, extended_from=file_limits(stored))
    extension = replace(stored, run=run, **plan)
    if any(data.get(name) != value for name, value in edited.items()):
        return data, extension

    # These are the stored blocks themselves. With `--set`, they have lost the list of their fitted values.
    data = data | plan
    if build(data, False).run.limits != stored.run.limits:
        return data, extension
    if data.get("fitted") is None:
        return with_values(data, dict.fromkeys([*fitted, EXTENDED_FROM], MISSING)), extension
    return _with_stored_limits(data, extension), extension


def _trained_plan(stored: Experiment, run: Path) -> Values:
    """The planned lengths with which the run has last trained, as far as they are known."""
    plan: Values = {}
    # A checkpoint may lack the minutes, but the limit that they gave is at least as long.
    with contextlib.suppress(ValueError):
        limit = float(file_limits(stored).removeprefix("run.minutes="))
        if stored.recipe_minutes and "run.minutes" in (stored.fitted or ()):
            plan["recipe_minutes"] = min(limit, stored.recipe_minutes)

    manifests = [one for one in run.glob("w[0-9]*/checkpoints/*/manifest.json") if one.parent.name.isdecimal()]
    newest = max((int(one.parent.name) for one in manifests), default=0)
    saved: list[Values] = []
    for manifest in manifests:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            if int(manifest.parent.name) == newest:
                saved.append(dict(json.loads(manifest.read_bytes())["values"]))
    for key in plan_of(stored):
        if lengths := [one[key] for one in saved if isinstance(one.get(key), int | float) and one[key] > 0]:
            plan[key] = max(lengths)
    return plan


def _own_limits(data: Blocks, stored: Experiment) -> list[str]:
    """The limits that the user has given; a run's stored settings also have those of the recipe."""
    own = []
    for key, stored_value in zip(LIMITS, stored.run.limits, strict=True):
        value = value_of(data, key, None)
        is_fitted = key in (stored.fitted or ()) and value == stored_value
        if value is not None and not is_fitted:
            own.append(key)
    return own
