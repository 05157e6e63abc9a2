"""Applies `--minutes` to a run, by the time that its checkpoints have recorded."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.settings import Experiment, extending
from degan.storage.runs import choice, growth_advice
from degan.storage.runs.folder import RUINED_KEY
from degan.storage.runs.lines import read_object
from degan.storage.runs.records import PLANNED_STEPS


def extend(
    run: Path, settings: Experiment, minutes: float | None, log: Callable[[str], None], checkpoint: Path | None = None
) -> Experiment:
    """The settings with which a run trains so many minutes more; unchanged for None. Raises UsageError.

    Args:
        checkpoint: the one to resume from; by default the newest in the run folder.
    """
    if minutes is None:
        return settings
    newest = _newest_values([checkpoint] if checkpoint else list(run.glob("w[0-9]*/checkpoints/[0-9]*")))
    rule = settings.run.early_stopping
    if rule and any(choice.from_checkpoint(values).ended for values in newest):
        raise UsageError(f"--minutes: {rule} has ended this run; to train further, start a new run with init_from")

    trained_s = max(map(_trained_s, newest), default=0.0)
    settings = extending.extended(settings, trained_s, minutes)
    log(f"training {minutes:g} minutes more, up to run.minutes {settings.run.minutes:g}")
    for line in growth_advice.lines(run, settings, trained_s, minutes):
        log(line)
    return settings


def _newest_values(checkpoints: list[Path]) -> list[dict[str, Any]]:
    """The values of the newest of these checkpoints from which a worker can continue, one for each worker."""
    by_step: dict[int, list[dict[str, Any]]] = {}
    for folder in checkpoints:
        manifest = read_object(folder / "manifest.json")
        step, values = manifest.get("step"), manifest.get("values")
        if not isinstance(step, int) or not isinstance(values, dict):
            continue
        if RUINED_KEY not in values and not values.get("is_taken"):
            by_step.setdefault(step, []).append(values)
    return by_step[max(by_step)] if by_step else []


def _trained_s(values: dict[str, Any]) -> float:
    """A run of counted steps has no clock, so the time in its steps counts."""
    match values:
        case {"budget": {"spent": [_, float(seconds) | int(seconds), *_]}}:
            return max(seconds, _spent_limit_s(values))
        case {"trained_s": float(seconds) | int(seconds)}:
            return seconds
    return 0.0


def _spent_limit_s(values: dict[str, Any]) -> float:
    """`run.minutes` if it has ended the run, perhaps a moment early; else 0. The new total must exceed it."""
    match values["budget"]:
        case {"step": int(step), "length": {"limits": [int(steps), float(minutes) | int(minutes), None]}}:
            if values.get(PLANNED_STEPS) == step and step < steps:
                return 60 * minutes
    return 0.0
