"""Maps the settings of degan 0.1 to their current names, so that its run folders stay readable.

Old names work in files and in `--set`; a run that starts or resumes with them logs a warning. A variant that no longer
exists becomes the nearest one that does, and its warning says which.
"""

from __future__ import annotations

import logging
from typing import Any

from degan.errors import SettingsError

log = logging.getLogger(__name__)

KEYS = {"mode.carry": "mode.exchange", "mode.hostile": "mode.byzantine", "bus.strikes": "bus.offences"}
VALUES = {"mode.own": {"fresh": "immediate", "published": "delayed"}}
GONE = {"mode.remote": "lump", "bus.minority": "pause"}
# For each removed key and its discontinued value: the replacement settings, and a description of their effect.
REPLACED: dict[tuple[str, str], tuple[dict[str, Any], str]] = {
    ("mode.remote", "hold"): ({}, "the peers' gradients are applied at once"),
    ("bus.minority", "alone"): ({"bus.min_peers": 0}, "bus.min_peers is 0, so that a worker trains on alone"),
}


def renamed(flat: dict[str, Any], is_start: bool = True) -> dict[str, Any]:
    """Translate settings, given by dotted key, to their current names.

    Args:
        is_start: whether a run begins with them.

    Raises:
        SettingsError: a removed setting has a value that it never had, or a setting is given under both names.
    """
    current, replaced = {}, {}
    if flat.get("mode.carry") == "gradients" and flat.get("mode.updates") == "alternating":
        _warn(is_start, "mode.updates: alternating now needs mode.exchange: parameters; the updates are simultaneous")
        replaced["mode.updates"] = "simultaneous"
    for key, value in flat.items():
        if (key, str(value)) in REPLACED:
            settings, effect = REPLACED[key, value]
            _warn(is_start, f"{key}: there is no {value!r} any more; {effect}")
            replaced |= settings
            continue
        if key in GONE:
            if is_start and value != GONE[key]:
                raise SettingsError(
                    f"{key}: unknown value {value!r}; this setting is now always {GONE[key]!r}, so remove it"
                )
            _warn(is_start, f"{key}: it is always {GONE[key]} now; remove it")
            continue
        if key in KEYS and KEYS[key] in flat:
            raise SettingsError(f"{key}: the old name of {KEYS[key]}, which is given too; remove one")
        if key in KEYS:
            _warn(is_start, f"{key}: the old name of {KEYS[key]}")
        if isinstance(value, str) and value in VALUES.get(key, {}):
            _warn(is_start, f"{key}: {value} is the old name of {VALUES[key][value]}")
            value = VALUES[key][value]
        current[KEYS.get(key, key)] = value
    return current | replaced


def _warn(is_start: bool, text: str) -> None:
    if is_start:
        log.warning("%s", text)


def renamed_blocks(data: dict[str, Any], is_start: bool = True) -> dict[str, Any]:
    """Apply `renamed` to an experiment file's blocks; the rest of the file stays as it is.

    Raises:
        SettingsError: as `renamed`.
    """
    found = dict(data)
    for block in ("mode", "bus"):
        if isinstance(data.get(block), dict):
            flat = renamed({f"{block}.{key}": value for key, value in data[block].items()}, is_start)
            found[block] = {key.partition(".")[2]: value for key, value in flat.items()}
    return found


def renamed_override(key: str, value: Any) -> dict[str, Any]:
    """Apply `renamed` to a setting or a whole block from the command line. Raises SettingsError."""
    return renamed_blocks({key: value}) if isinstance(value, dict) else renamed({key: value})
