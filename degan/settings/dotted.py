"""Reads and changes the blocks of an experiment file by dotted names, such as `mode.slack`."""

import json
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from degan.settings.schema.experiment import Experiment

# Settings as in a file, and settings by their dotted names.
Blocks = dict[str, Any]
Values = dict[str, Any]
# Builds the settings, with the checks of a start or without. Raises SettingsError.
Build = Callable[[Blocks, bool], Experiment]

MISSING = object()


def with_values(data: Blocks, values: Mapping[str, Any]) -> Blocks:
    """A copy of the blocks with these values. `MISSING` removes a setting."""
    data = {name: dict(block) if isinstance(block, dict) else block for name, block in data.items()}
    for key, value in values.items():
        name, _, last = key.rpartition(".")
        if value is MISSING:
            ((data.get(name) or {}) if name else data).pop(last, None)
        else:
            (data.setdefault(name, {}) if name else data)[last] = value
    return data


def with_defaults(data: Blocks, values: Mapping[str, Any]) -> Blocks:
    """A copy of the blocks with those of the values that they do not give."""
    return with_values(data, {key: value for key, value in values.items() if value_of(data, key) is MISSING})


def value_of(data: Blocks, key: str, default: Any = MISSING) -> Any:
    name, _, last = key.rpartition(".")
    block = data.get(name, {}) if name else data
    # An invalid block counts as given, and is refused when the settings are built.
    return block.get(last, default) if isinstance(block, dict) else block


def blocks_of(settings: Experiment) -> Blocks:
    """All settings as plain values."""
    blocks: Blocks = json.loads(msgspec.json.encode(settings))
    return blocks


def assignments(values: Mapping[str, Any]) -> str:
    """The values as `--set` takes them: `mode.slack=2 keep_local=[discriminator]`."""
    return " ".join(f"{key}={json.dumps(one, separators=(',', ':'))}" for key, one in values.items()).replace('"', "")
