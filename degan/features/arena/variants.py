"""Variants of an entry's experiment: for tuning, with a different length, or as another algorithm's control."""

import functools
from collections.abc import Mapping
from typing import Any

import msgspec

import degan.settings
from degan.features.arena.tuning import TrialSettings
from degan.settings import Experiment, algorithms
from degan.settings.schema.modes.base import ModeSettings

KEEP_LOCAL = "keep_local"


def value_at(settings: Experiment, key: str) -> Any:
    """The plain value of a key such as `mode.share.step_size`. Raises AttributeError."""
    return msgspec.to_builtins(functools.reduce(getattr, key.split("."), settings))


def apply_trial(settings: Experiment, choice: TrialSettings) -> Experiment:
    """Apply a trial's learning-rate factor and values to the experiment. Raises SettingsError."""
    blocks: dict[str, Any] = {}
    for key, value in choice.values.items():
        *path, last = key.split(".")
        if path:
            blocks.setdefault(path[0], value_at(settings, path[0]))
        functools.reduce(lambda block, name: block[name], path, blocks)[last] = value
    settings = degan.settings.changed(settings, **blocks) if blocks else settings
    optimiser = msgspec.structs.replace(settings.optimiser, lr_scale=choice.factor * settings.optimiser.lr_scale)
    return msgspec.structs.replace(settings, optimiser=optimiser)


def with_steps(settings: Experiment, steps: int) -> Experiment:
    """Change the number of steps, and scale the warm-up in proportion."""
    warm_up = settings.optimiser.warm_up * steps // settings.run.steps
    return msgspec.structs.replace(
        settings,
        run=msgspec.structs.replace(settings.run, steps=steps),
        optimiser=msgspec.structs.replace(settings.optimiser, warm_up=warm_up),
    )


def family_of(settings: Experiment) -> type[ModeSettings]:
    """The settings of the base class, or of the mode, that an algorithm derives from."""
    return next(base for base in type(settings.mode).__mro__ if base in algorithms.BASES.values())


def control_settings(baseline: Experiment, challenger: Experiment) -> dict[str, Any]:
    """The challenger's values of all settings that a baseline of its family has too, by key."""
    ours, theirs = value_at(baseline, "mode"), value_at(challenger, "mode")
    # With another kind of graph Epidemic Learning is D-PSGD, and so is CHOCO with another kind of `share`. They keep
    # their kinds, unless the challenger has chosen one.
    paper_defaults = algorithms.overridden_defaults(type(baseline.mode)) - algorithms.overridden_defaults(
        type(challenger.mode)
    )
    values = {
        f"mode.{name}": theirs[name]
        for name in ours.keys() & theirs.keys() - {"name"}
        if name not in paper_defaults or _kind(ours[name]) == _kind(theirs[name])
    }
    return values | ({KEEP_LOCAL: list(challenger.keep_local)} if challenger.keep_local else {})


def algorithm_settings(settings: Experiment) -> dict[str, Any]:
    """The settings that may differ between the entries of a comparison, by their keys within `mode`."""
    mode = {key: value for key, value in value_at(settings, "mode").items() if key != algorithms.DERIVES_FROM}
    del mode["name"]
    return _flatten(mode) | {KEEP_LOCAL: list(settings.keep_local)}


def _flatten(block: Mapping[str, Any], path: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in block.items():
        flat |= _flatten(value, f"{path}{key}.") if isinstance(value, dict) else {path + key: value}
    return flat


def _kind(value: Any) -> Any:
    return value.get("kind") if isinstance(value, dict) else None
