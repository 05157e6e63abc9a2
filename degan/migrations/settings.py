"""Converts the settings that earlier releases stored, and gives a user's older file its upgrade step.

Runs, sweeps and invitations store resolved settings, and checkpoints the agreed ones, so no recipe of an earlier
release is needed to read them. Those without `settings_format` differ from today's in three ways:

| stored | today |
| --- | --- |
| `recipe_version` | dropped; the values that it gave are stored beside it |
| `model.lean` | dropped; `retired_settings` records that it was true |
| `mode.deadline.ceiling_s: 300`, `mode.deadline_s: 3600` | null, which these defaults stood for |

A hash of the settings cannot be converted, and nothing beside it names its release; see `as_hashed`.
"""

import copy
from collections.abc import Iterator, Mapping
from typing import Any

from degan.errors import SEE_UPGRADING, SettingsError

type Blocks = dict[str, Any]

FORMAT_KEY, SETTINGS_FORMAT = "settings_format", 2
RETIRED_KEY, LEAN = "retired_settings", "model.lean"
# The files of degan 0.8 name today's recipes by this version, so they can still be read, but start no run.
VERSION_KEY, VERSION = "recipe_version", 4
CEILING, END_DEADLINE = "mode.deadline.ceiling_s", "mode.deadline_s"
# The numbers that stood for null.
NULL_NUMBERS = {CEILING: 300.0, END_DEADLINE: 3600.0}
# Marks such a number among the agreed settings as a real deadline.
GIVEN = " (given)"
# Every release has stored all of these, and no file that is written by hand lists them all.
ALWAYS_STORED = {
    "bus": {"lease_s", "replay_bytes", "unbounded_backlog", "finish_timeout_s", "stall_timeout_s", "norm_gate"},
    "run": {"evaluate_every", "snapshot_every", "checkpoint_every", "keep_checkpoints"},
}


def migrate(data: Blocks, is_start: bool) -> Blocks:
    """The blocks of an experiment in today's form.

    Args:
        is_start: false if they are only read, as an export's are, which has only the settings of its networks.

    Raises:
        SettingsError: a user's file needs an upgrade.
    """
    if FORMAT_KEY not in data and _is_resolved(data):
        data = _from_format_1(data)
    elif not is_start:
        data = {key: value for key, value in _without_lean(data).items() if (key, value) != (VERSION_KEY, VERSION)}
    _refuse_older_file(data)
    return data


def _is_resolved(data: Blocks) -> bool:
    if data.get("fitted") is not None:
        return True
    return all(keys <= _block(data, name).keys() for name, keys in ALWAYS_STORED.items())


def _from_format_1(data: Blocks) -> Blocks:
    data = copy.deepcopy(_without_lean(data))
    data.pop(VERSION_KEY, None)
    for block, name, number in _deadlines(data):
        if block[name] == number:
            block[name] = None
    return data | {FORMAT_KEY: SETTINGS_FORMAT}


def _without_lean(data: Blocks) -> Blocks:
    model = dict(_block(data, "model"))
    if "lean" not in model:
        return data
    if model.pop("lean"):
        data = data | {RETIRED_KEY: ["lean"]}
    return data | {"model": model}


def _refuse_older_file(data: Blocks) -> None:
    keys = []
    if VERSION_KEY in data:
        keys.append(VERSION_KEY)
    if "lean" in _block(data, "model"):
        keys.append(LEAN)
    if keys:
        raise SettingsError(
            f"{' and '.join(keys)}: no longer supported, because there is one recipe and one form of its networks; "
            "remove this from the file, which does not change a resumed run; for a study or a sweep, "
            f"{SEE_UPGRADING}"
        )


def current_agreed(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Today's form of the agreed settings, by dotted key, of a checkpoint without `settings_format`."""
    agreed = dict(stored)
    if agreed.pop(LEAN, False):
        agreed[RETIRED_KEY] = ["lean"]

    key = _deadline_key(agreed)
    is_given = agreed.pop(key + GIVEN, False)
    if agreed.get(key) == NULL_NUMBERS[key] and not is_given:
        agreed[key] = None
    return agreed


def as_hashed(agreed: Mapping[str, Any]) -> dict[str, Any]:
    """The input of a hash of agreed settings: the inverse of `current_agreed`. It is never stored or sent.

    These hashes are the keys of privacy charges, which other sites also hold, and head every result at a relay. A
    site must compute them after it has lost its folder, and before it hears anyone, so they have only one spelling.
    """
    hashed = dict(agreed)
    if hashed.pop(RETIRED_KEY, None):
        hashed[LEAN] = True

    key = _deadline_key(agreed)
    if key in agreed and agreed[key] is None:
        hashed[key] = NULL_NUMBERS[key]
    elif agreed.get(key) == NULL_NUMBERS[key]:
        hashed[key + GIVEN] = True
    return hashed


def _deadline_key(agreed: Mapping[str, Any]) -> str:
    mode = {key.split(".")[1] for key in agreed if key.startswith("mode.")}
    return END_DEADLINE if _exchanges_at_end(mode) else CEILING


def _deadlines(data: Blocks) -> Iterator[tuple[Blocks, str, float]]:
    """The block and the name of each deadline that the settings have, and the number that stood for its null."""
    mode = _block(data, "mode")
    if "ceiling_s" in _block(mode, "deadline"):
        yield mode["deadline"], "ceiling_s", NULL_NUMBERS[CEILING]
    if _exchanges_at_end(set(mode)):
        yield mode, "deadline_s", NULL_NUMBERS[END_DEADLINE]


def _exchanges_at_end(mode_keys: set[str]) -> bool:
    """A custom algorithm of another kind may have its own `deadline_s`."""
    return {"deadline_s", "quorum", "share_histograms"} <= mode_keys and "leaders" not in mode_keys


def _block(data: Blocks, name: str) -> Blocks:
    block = data.get(name)
    return block if isinstance(block, dict) else {}
