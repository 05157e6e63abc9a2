"""The resolved settings of a run, and the versions of its software."""

import json
import shlex
from collections.abc import Iterator

from degan.reports.blocks import Block, Code, Files, Fold, Grid, Table
from degan.reports.sections.tolerant import as_map
from degan.storage.runs.environment import devices_of
from degan.storage.runs.folder import Run


def section(run: Run) -> list[Block]:
    """The command, the settings' text, the environment, the packages, and the files of the run."""
    shared = {key: value for key, value in run.environment.items() if key not in ("command", "packages", "device")}
    if shared and (devices := devices_of(run.hosts)):
        shared = {"device": devices} | shared
    if "redis" in shared:
        # The servers' URLs are in the settings.
        shared["redis"] = {key: value for key, value in as_map(shared["redis"]).items() if key != "urls"}
    environment = [(key, _text(value)) for key, value in shared.items()] or list(_host_rows(run))
    packages = [(key, _text(value)) for key, value in as_map(run.environment.get("packages")).items()]
    tables = [Table([], rows) for rows in (environment, packages) if rows]
    command = run.environment.get("command")
    blocks: list[Block] = [
        Code(_text(command)) if command else None,
        Grid([Code(run.settings) if run.settings else None, *tables]),
        Files(run.files),
    ]
    return [Fold("Settings and versions", blocks)]


def _host_rows(run: Run) -> Iterator[tuple[str, str]]:
    """The workers' environments: one row if all have the same value, otherwise one for each worker."""
    for key in dict.fromkeys(key for record in run.hosts.values() for key in record):
        values = {worker: _text(record[key]) for worker, record in run.hosts.items() if key in record}
        if len(set(values.values())) == 1 and len(values) == len(run.hosts):
            yield key, next(iter(values.values()))
        else:
            yield from ((f"{key}, worker {worker}", value) for worker, value in values.items())


def _text(value: object) -> str:
    """Format a JSON value: a list as a shell command, and a map as `key value, key value`."""
    if isinstance(value, list):
        return shlex.join(map(str, value))
    if isinstance(value, dict):
        return ", ".join(f"{key} {_text(inner)}" for key, inner in value.items())
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
