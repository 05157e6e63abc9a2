"""The default experiment file of a command."""

import contextlib
import difflib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.settings import code_option
from degan.settings.loading import FILE, GAN_SETTINGS, MAX_FILE_BYTES, find_experiment, load, read_blocks
from degan.settings.schema.data import Data
from degan.settings.schema.experiment import Experiment
from degan.settings.validation import field_types, structs_of
from degan.settings.yaml_text import parse
from degan.utils import text_files

ENV_VARIABLE = "DEGAN_CONFIG"
# Settings that keep something from being sent. A file with one of them is not passed over because of a mistake.
PROTECTION = re.compile(r"^[^#\n]*(keep.?local|secure.?sum)", re.IGNORECASE | re.MULTILINE)
# The files of other tools have these keys too.
COMMON_KEYS = {"name", "seed", "data", "device"}


def chosen_file(given: str | None, environment: Mapping[str, str]) -> str:
    """The experiment file: `given`, else `$DEGAN_CONFIG`, else `experiment.yaml` in the working directory.

    Args:
        given: the file on the command line, or None.

    Raises:
        UsageError: none of the three exists, or the variable is empty.
    """
    if given is not None:
        return given
    from_environment = environment.get(ENV_VARIABLE)
    if from_environment is not None:
        if not from_environment.strip():
            raise UsageError(f"{ENV_VARIABLE} is empty; set it to an experiment file, or unset it")
        try:
            find_experiment(from_environment)
        except UsageError as error:
            raise UsageError(f"{ENV_VARIABLE}: {error}") from None
        return from_environment
    if Path(FILE).exists():
        return FILE
    raise UsageError(
        f"no experiment given, and there is no {FILE} in this folder; name a file, set {ENV_VARIABLE} to one, or "
        "write one with: degan new"
    )


def file_for(given: str | None, environment: Mapping[str, str], code: str | None) -> str | None:
    """Like `chosen_file`, but a script needs no file: None unless one is named, or `experiment.yaml` is for scripts."""
    if _is_default_of_script(given, environment, code) and (not Path(FILE).exists() or _why_not_for_scripts()):
        return None
    return chosen_file(given, environment)


def load_without_code(file: str) -> Experiment:
    """An experiment for a command that only watches it. A script's file has no data. Raises UsageError."""
    blocks = read_blocks(find_experiment(file))
    if "classifier" in blocks or _has_networks_or_data(blocks):
        return load(file)
    if "name" not in blocks:
        raise UsageError(f"{file}: name: missing, so the script has named the run; give the run folder instead")
    return load(file, is_start=False, code=code_option.as_script(os.devnull))


def script_notice(given: str | None, environment: Mapping[str, str], code: str | None) -> str:
    """A line on what `file_for` does with the `experiment.yaml` that a script finds; "" if it finds none."""
    if not _is_default_of_script(given, environment, code) or not Path(FILE).exists():
        return ""
    why = _why_not_for_scripts()
    return f"{FILE} is not used: {why}" if why else f"the experiment is that of {FILE}"


def _is_default_of_script(given: str | None, environment: Mapping[str, str], code: str | None) -> bool:
    return given is None and ENV_VARIABLE not in environment and code_option.is_script(code)


def _why_not_for_scripts() -> str:
    """Why `experiment.yaml` is no experiment for a script; "" if it is one, even with mistakes that `load` reports."""
    text = ""
    try:
        text = text_files.read(Path(FILE), FILE, MAX_FILE_BYTES)
        values = parse(text, FILE)
    except UsageError as error:
        return "" if PROTECTION.search(text) else str(error).removeprefix(f"{FILE}: ")

    values = values if isinstance(values, dict) else {}
    keys = {_setting_like(key, value) for key, value in values.items()}
    is_degans = keys - COMMON_KEYS - {None} or (keys and None not in keys)
    if not _has_networks_or_data(values):
        return "" if is_degans or PROTECTION.search(text) else "it is no experiment of degan"
    with contextlib.suppress(UsageError):
        load(FILE, is_start=False)
        return "it is an experiment for degan's own training loop, not for a script"
    return "" if PROTECTION.search(text) else "it describes networks or data, which a script has itself"


def _has_networks_or_data(values: dict[str, Any]) -> bool:
    if values.get("classifier") == {"name": "script"}:
        return False
    data = values["data"] if isinstance(values.get("data"), dict) else {}
    has_data = data.get("name", "own") != "own" or data.keys() & set(Data.__struct_fields__) - {"name", "root", "split"}
    return bool(has_data or values.keys() & {*GAN_SETTINGS, "classifier", "optimiser"})


def _setting_like(key: object, value: object) -> str | None:
    """The top-level setting that an entry is, apart from typos; None for none. A block needs one of its own keys."""
    types = field_types(Experiment)
    for name in difflib.get_close_matches(str(key), types, n=1, cutoff=0.8):
        blocks = structs_of(types[name])
        inner = [
            field for one in blocks for field in (*one.__struct_fields__, one.__struct_config__.tag_field) if field
        ]
        found = value if isinstance(value, dict) else {}
        if not inner or any(difflib.get_close_matches(str(one), inner, cutoff=0.8) for one in found):
            return str(name)
    return None
