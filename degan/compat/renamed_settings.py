"""Maps the settings of degan 0.1 to their current names, so that its run folders stay readable.

Old names work in files and in `--set`; a run that starts or resumes with them logs a warning. A variant that no longer
exists becomes the nearest one that does, and its warning says which.
"""

from __future__ import annotations

import logging
from typing import Any

from degan.errors import SettingsError

log = logging.getLogger(__name__)

RENAMED_KEYS = {"mode.carry": "mode.exchange", "mode.hostile": "mode.byzantine", "bus.strikes": "bus.offences"}
RENAMED_VALUES = {"mode.own": {"fresh": "immediate", "published": "delayed"}}
REMOVED_KEYS = {"mode.remote": "lump", "bus.minority": "pause"}
# For each removed key and its discontinued value: the replacement settings, and a description of their effect.
REMOVED_VALUES: dict[tuple[str, str], tuple[dict[str, Any], str]] = {
    ("mode.remote", "hold"): ({}, "the peers' gradients are applied at once"),
    ("bus.minority", "alone"): ({"bus.min_peers": 0}, "bus.min_peers is 0, so that a worker trains on alone"),
}


def migrate_settings(flat: dict[str, Any], is_start: bool = True) -> dict[str, Any]:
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
        if (key, str(value)) in REMOVED_VALUES:
            settings, effect = REMOVED_VALUES[key, value]
            _warn(is_start, f"{key}: there is no {value!r} any more; {effect}")
            replaced |= settings
            continue
        if key in REMOVED_KEYS:
            if is_start and value != REMOVED_KEYS[key]:
                raise SettingsError(
                    f"{key}: unknown value {value!r}; this setting is now always {REMOVED_KEYS[key]!r}, so remove it"
                )
            _warn(is_start, f"{key}: it is always {REMOVED_KEYS[key]} now; remove it")
            continue
        if key in RENAMED_KEYS and RENAMED_KEYS[key] in flat:
            raise SettingsError(f"{key}: the old name of {RENAMED_KEYS[key]}, which is given too; remove one")
        if key in RENAMED_KEYS:
            _warn(is_start, f"{key}: the old name of {RENAMED_KEYS[key]}")
        if isinstance(value, str) and value in RENAMED_VALUES.get(key, {}):
            _warn(is_start, f"{key}: {value} is the old name of {RENAMED_VALUES[key][value]}")
            value = RENAMED_VALUES[key][value]
        current[RENAMED_KEYS.get(key, key)] = value
    return current | replaced


def _warn(is_start: bool, text: str) -> None:
    if is_start:
        log.warning("%s", text)


def migrate_blocks(data: dict[str, Any], is_start: bool = True) -> dict[str, Any]:
    """Apply `migrate_settings` to an experiment file's blocks; the rest of the file stays as it is.

    Raises:
        SettingsError: as `migrate_settings`.
    """
    migrated = dict(data)
    for block in ("mode", "bus"):
        if isinstance(data.get(block), dict):
            flat = migrate_settings({f"{block}.{key}": value for key, value in data[block].items()}, is_start)
            migrated[block] = {key.partition(".")[2]: value for key, value in flat.items()}
    return migrated


def migrate_override(key: str, value: Any) -> dict[str, Any]:
    """Apply `migrate_settings` to a setting or a whole block from the command line. Raises SettingsError."""
    return migrate_blocks({key: value}) if isinstance(value, dict) else migrate_settings({key: value})
