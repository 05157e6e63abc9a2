"""Translates the settings that degan 0.1 stored to today's names, and refuses those names in a user's file.

A variant that no longer exists becomes the nearest one that does, and a resumed run says which.
"""

import logging
from collections.abc import Iterator
from typing import Any

from degan.errors import SEE_UPGRADING, SettingsError

log = logging.getLogger(__name__)

RENAMED_KEYS = {"mode.carry": "mode.exchange", "mode.hostile": "mode.byzantine", "bus.strikes": "bus.offences"}
RENAMED_VALUES = {("mode.own", "fresh"): "immediate", ("mode.own", "published"): "delayed"}
# Each removed key, with the upgrade step for a user's file.
REMOVED_KEYS = {
    "mode.remote": "remove it, since the peers' gradients are always applied at once",
    "bus.minority": "remove it; for `alone`, set bus.min_peers: 0",
}
# The modes that had these keys, also by their papers' names. A custom algorithm may have settings of the same names.
MODES = ("partial_exchange", "federated", "multi_discriminator", "degan", "fegan", "flgan", "mdgan")


def migrate_settings(flat: dict[str, Any]) -> dict[str, Any]:
    """Translate stored settings, given by dotted key."""
    current = {
        RENAMED_KEYS.get(key, key): RENAMED_VALUES.get((key, str(value)), value)
        for key, value in flat.items()
        if key not in REMOVED_KEYS
    }
    for replacement, _ in _removed_variants(flat):
        current |= replacement
    return current


def migrate_blocks(data: dict[str, Any], is_resumed: bool = False) -> dict[str, Any]:
    """Translate the blocks of a stored experiment file. If its run resumes, warn of each variant that is replaced."""
    migrated = dict(data)
    for block, flat in _flat_blocks(data):
        migrated[block] = {key.partition(".")[2]: value for key, value in migrate_settings(flat).items()}
        if is_resumed:
            for _, effect in _removed_variants(flat):
                log.warning("%s", effect)
    return migrated


def refuse_old_names(data: dict[str, Any]) -> None:
    """Raise SettingsError with the upgrade step if the blocks of a user's experiment have an old key or value."""
    for _, flat in _flat_blocks(data):
        for key, value in flat.items():
            if key in RENAMED_KEYS:
                raise SettingsError(f"{key}: this setting has been renamed; write {RENAMED_KEYS[key]}; {SEE_UPGRADING}")
            if key in REMOVED_KEYS:
                raise SettingsError(f"{key}: this setting no longer exists; {REMOVED_KEYS[key]}; {SEE_UPGRADING}")
            if new_value := RENAMED_VALUES.get((key, str(value))):
                raise SettingsError(f"{key}: the value {value} has been renamed; write {new_value}; {SEE_UPGRADING}")


def _flat_blocks(data: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """The name of each block that may have old names, and its settings by dotted key."""
    for name in ("mode", "bus"):
        block = data.get(name)
        if not isinstance(block, dict):
            continue
        if name == "mode" and ("derives_from" in block or str(block.get("name", MODES[0])).lower() not in MODES):
            continue
        yield name, {f"{name}.{key}": value for key, value in block.items()}


def _removed_variants(flat: dict[str, Any]) -> Iterator[tuple[dict[str, Any], str]]:
    """For each variant that no longer exists: the settings that replace it, and a description of their effect."""
    if flat.get("mode.carry") == "gradients" and flat.get("mode.updates") == "alternating":
        yield {"mode.updates": "simultaneous"}, "mode.updates: alternating no longer suits this run; it is simultaneous"
    if flat.get("mode.remote") == "hold":
        yield {}, "mode.remote: hold no longer exists; the peers' gradients are applied at once"
    if flat.get("bus.minority") == "alone":
        yield {"bus.min_peers": 0}, "bus.minority: alone no longer exists; bus.min_peers is 0, so a worker trains on"
