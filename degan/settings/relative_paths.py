"""Keeps the relative paths in a run's settings valid in any working directory.

Whoever writes a run's `experiment.yaml` records the working directory beside it. Loading that file elsewhere rewrites
the paths, so that they name the same files. They stay relative, because reports show the settings. The record has
absolute paths, and never leaves the machine.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from degan.settings.schema.data import Own
from degan.settings.schema.experiment import Experiment
from degan.utils.paths import outer_path

FILE = "paths.json"


class _Start(msgspec.Struct):
    """A run's last start.

    Attributes:
        directory, run: the working directory and the run folder.
        paths: the relative paths that existed.
        own_root: the one among them that each of several workers reads in its own working directory.
    """

    directory: str
    run: str
    paths: list[str]
    own_root: str | None = None


def record(settings: Experiment, run: Path) -> str:
    """Return the content of `FILE`; "" if the settings have no relative path."""
    data = settings.data
    given = [*(data.site_roots or [data.folder]), *data.earlier_runs, settings.init_from, settings.security.secret]
    # The root of a custom dataset may be any text, such as a URL.
    paths = [path for path in given if path and not os.path.isabs(path) and os.path.exists(outer_path(path))]
    if not paths:
        return ""
    is_own = isinstance(data.split, Own) and not data.site_roots and settings.places > 1
    start = _Start(os.getcwd(), os.path.realpath(run), paths, data.folder if is_own else None)
    # Unlike msgspec, json escapes the bytes of a name that is not UTF-8.
    return json.dumps(msgspec.structs.asdict(start))


def rebased(plain: dict[str, Any], run: Path, is_start: bool) -> dict[str, Any]:
    """Return the blocks of a run's `experiment.yaml`, with paths that are valid in the working directory."""
    if not (paths := _from_here(run, is_start)):
        return plain
    plain = _replaced(plain, ("init_from",), paths)
    if isinstance(plain.get("data"), dict):
        plain["data"] = _replaced(plain["data"], ("root", "earlier_runs"), paths)
    if isinstance(plain.get("security"), dict):
        plain["security"] = _replaced(plain["security"], ("secret",), paths)
    return plain


def with_secret_in(folder: Path, plain: dict[str, Any]) -> dict[str, Any]:
    """Return the blocks of an experiment file in this folder, with the path of a secret that lies beside it."""
    security = plain.get("security")
    if not isinstance(security, dict) or not isinstance(name := security.get("secret"), str):
        return plain
    if not os.path.isfile(folder / name):
        return plain
    return plain | {"security": security | {"secret": str(folder / name)}}


def _from_here(run: Path, is_start: bool) -> dict[str, str]:
    """Map the run's relative paths to their equivalents in the working directory; one that is gone is omitted."""
    try:
        start = msgspec.convert(json.loads((run / FILE).read_bytes()), _Start)
        if start.directory == os.getcwd():
            return {}
        # A run that was moved or copied with its project reads the data that came along.
        moved = os.path.normpath(run.resolve() / os.path.relpath(start.directory, start.run))
    except OSError, ValueError, msgspec.ValidationError:
        return {}

    paths = {}
    for path in start.paths:
        # The record is of one worker, and another must not get that worker's data.
        if path == start.own_root and (is_start or len(list(run.glob("w[0-9]*"))) > 1):
            continue
        for directory in moved, start.directory:
            if os.path.exists(outer_path(target := os.path.join(directory, path))):
                short = os.path.relpath(target)
                # Shortening `link/..` would name another folder.
                is_same = os.path.realpath(short) == os.path.realpath(target)
                paths[path] = short if is_same else os.path.relpath(os.path.realpath(target))
                break
    return paths


def _replaced(block: dict[str, Any], keys: tuple[str, ...], paths: Mapping[str, str]) -> dict[str, Any]:
    def one(value: Any) -> Any:
        if isinstance(value, list):
            return [one(item) for item in value]
        return paths.get(value, value) if isinstance(value, str) else value

    return {key: one(value) if key in keys else value for key, value in block.items()}
