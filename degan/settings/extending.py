"""The length of a resumed run: `--minutes`, and a length that the user has raised in the file.

The resolved settings always hold the run's total limit. `run.extended_from` remembers what the file said at an
extension, so that the unchanged file resumes the extended run instead of lowering its limit.
"""

from __future__ import annotations

import logging
import math

from msgspec.structs import replace

from degan.errors import UsageError
from degan.settings import budget
from degan.settings.dotted import MISSING, Blocks, Build, Values, value_of, with_values
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.run import UNLIMITED_STEPS

log = logging.getLogger(__name__)

# In the order of `Run.limits`.
LIMITS = "run.steps", "run.minutes", "run.epochs"
EXTENDED_FROM = "run.extended_from"
NO_EFFECT = "%s: has no effect, because %s ends this run; raise that, or resume with --minutes N"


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
    limits = dict(zip(LIMITS, stored.run.limits, strict=True))
    return with_values(data, limits | {EXTENDED_FROM: stored.run.extended_from})


def follow_plan(data: Blocks, stored: Experiment, build: Build) -> tuple[Blocks, Values]:
    """Let a raised `recipe_minutes` or `recipe_steps` raise the limit by its factor, whichever of them ends the run.

    Returns:
        The blocks from which the recipe takes the limit, and the values to restore afterwards: those of the stored
        plan, which describes the run's speed and its fitted values.
    """
    plan = {"recipe_minutes": stored.recipe_minutes, "recipe_steps": stored.recipe_steps}
    planned = {key: value for key, value in plan.items() if value and isinstance(data.get(key), int | float)}
    factors = {key: data[key] / value for key, value in planned.items()}
    raised = [key for key, factor in factors.items() if 1 < factor < math.inf]
    if not raised:
        return data, {}
    if own := _own_limits(data, stored):
        log.warning(NO_EFFECT, raised[0], own[0])
        return data, planned

    given = [key for key in (*LIMITS, EXTENDED_FROM) if value_of(data, key, None)]
    data = with_values(data, dict.fromkeys(given, MISSING))
    factor = max(factors.values())
    if factors.get("recipe_minutes") == 1:
        data["recipe_minutes"] = float(f"{factor * planned['recipe_minutes']:.6g}")
    elif factors.get("recipe_steps") == 1:
        data["recipe_steps"] = round(factor * planned["recipe_steps"])
    else:
        deciding = "recipe_minutes" if build(data, False).run.minutes else "recipe_steps"
        if factors.get(deciding, factor) < factor:
            log.warning(NO_EFFECT, max(factors, key=factors.__getitem__), deciding)
    return data, planned


def check_plan(data: Blocks) -> None:
    """Warn if `recipe_minutes` was raised in a run's stored settings, in which it has become `run.minutes`."""
    planned, minutes = data.get("recipe_minutes"), value_of(data, "run.minutes", None)
    fitted = data.get("fitted")
    if not isinstance(fitted, list) or "run.minutes" not in fitted or value_of(data, EXTENDED_FROM, None):
        return
    if isinstance(planned, int | float) and isinstance(minutes, int | float) and planned > minutes:
        log.warning(NO_EFFECT, "recipe_minutes", "run.minutes")


def _own_limits(data: Blocks, stored: Experiment) -> list[str]:
    """The limits that the user has given; a run's stored settings also have those of the recipe."""
    own = []
    for key, stored_value in zip(LIMITS, stored.run.limits, strict=True):
        value = value_of(data, key, None)
        is_fitted = key in (stored.fitted or ()) and value == stored_value
        if value is not None and not is_fitted:
            own.append(key)
    return own
