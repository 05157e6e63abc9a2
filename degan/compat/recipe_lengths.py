"""Version 3 of the recipes, whose class gain and rates follow the planned length, `recipe_steps`.

An extended run keeps the values of its first plan, so it is warned when it outlasts them.
"""

from __future__ import annotations

import math

from degan.settings import recipes
from degan.settings.dotted import Blocks, Values, blocks_of, value_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.run import UNLIMITED_STEPS

VERSION = 3
# From so many steps on, the class gain is 1: a high one speeds up a short run, but in a long one each class collapses.
LONG_RUN_STEPS = 3000
# A factor on SOAP's rates, from so many steps on. Adam's rates are those of a short run at every length.
RATE_FACTORS = {0: 1.0, LONG_RUN_STEPS: 0.5, 10_000: 0.3, 30_000: 0.2}
RATES = "optimiser.generator_lr", "optimiser.discriminator_lr"
PLAN_AGAIN = "write a new file with degan new, whose values fit every length"


def values_for(settings: Experiment, given: Blocks) -> Values:
    """As `degan.settings.recipes.values_for`."""
    values = recipes.initial_values(settings, given)
    is_soap = values.get("optimiser.algorithm") == "soap"
    return _for_steps(values, settings.recipe_steps or 0, lowers_rates=is_soap)


def _for_steps(initial: Values, steps: float, lowers_rates: bool) -> Values:
    values = dict(initial)
    if "model.class_gain" in values and steps >= LONG_RUN_STEPS:
        values["model.class_gain"] = 1
    if lowers_rates:
        factor = RATE_FACTORS[max(length for length in RATE_FACTORS if length <= steps)]
        values |= {key: round(factor * values[key], 6) for key in RATES if key in values}
    return values


def length_warning(settings: Experiment) -> str | None:
    """A warning if the run's limit is too long for its fitted values."""
    steps = int(_expected_steps(settings))
    unfit = unfit_values(settings, steps)
    if not unfit:
        return None
    return (
        f"warning: recipe_version 3 has values for a shorter run than about {steps:,} local steps, so the samples may "
        f"get worse over time ({unfit}); {PLAN_AGAIN}"
    )


def unfit_values(settings: Experiment, steps: float) -> str:
    """A list of the fitted values that suit only fewer local steps, with any optimiser; empty if there are none."""
    if settings.recipe_version != VERSION:
        return ""

    # A resumed run takes `recipe_steps` from the file, so only its values tell the length of its first plan.
    blocks = blocks_of(settings)
    initial = recipes.initial_values(settings, blocks)
    lengths = [length for length in RATE_FACTORS if length <= steps]
    *shorter, needed = (_for_steps(initial, length, lowers_rates=True) for length in lengths)

    unfit = []
    for key in settings.fitted or ():
        used = value_of(blocks, key)
        if key in needed and used != needed[key] and any(used == plan[key] for plan in shorter):
            unfit.append(f"{key} is {used:g} instead of {needed[key]:g}")
    return ", ".join(unfit)


def _expected_steps(settings: Experiment) -> float:
    """A worker's local steps until the run's first limit, or 0 if they are unknown."""
    run = settings.run
    pass_s = optional_settings(settings.mode).local_time_s
    steps_per_s = (settings.recipe_steps or 0) / (60 * (settings.recipe_minutes or math.inf))
    limits = [60 * run.minutes * steps_per_s] if run.minutes else []
    if run.steps != UNLIMITED_STEPS:
        limits.append(run.steps * (pass_s * steps_per_s if pass_s else recipes.batches_per_step(settings)))
    return min(limits, default=0)
