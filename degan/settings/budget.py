"""The default and the checks of `run.minutes` and `run.epochs`."""

from collections.abc import Iterator
from typing import Any

from degan.errors import SettingsError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.run import UNLIMITED_STEPS


def with_defaults(data: dict[str, Any]) -> dict[str, Any]:
    """An experiment file's blocks, in which a run with a budget has no limit on its steps, unless it gives one."""
    run = data.get("run")
    if isinstance(run, dict) and (run.get("minutes") or run.get("epochs")) and run.get("steps") is None:
        return data | {"run": run | {"steps": UNLIMITED_STEPS}}
    return data


def check(experiment: Experiment) -> None:
    """Refuse a budget where the steps must be known in advance. Raises SettingsError."""
    for why in conflicts(experiment) if experiment.run.budget else ():
        raise SettingsError(f"{experiment.run.budget}: {why}; remove it, and give the length as run.steps")


def conflicts(experiment: Experiment) -> Iterator[str]:
    """The reasons why this run needs a fixed number of steps."""
    mode = experiment.mode
    if experiment.is_script:
        yield "a script's loop and its schedulers need the number of passes in advance"
    if experiment.has_noise:
        yield "the privacy guarantee is for a fixed number of steps"
    if experiment.privacy.has_secure_sum:
        yield "it shares each site's number of samples, which a secure sum hides"
    if mode.traits.exchanges_at_end:
        yield "in this mode the workers do not meet before the end"
    if experiment.is_discriminant or experiment.run.evaluate_only:
        yield "this run takes a single round"
    if isinstance(mode, Gossip) and mode.record.every and experiment.run.steps == UNLIMITED_STEPS:
        yield "mode.record must know how much disk space it needs"
