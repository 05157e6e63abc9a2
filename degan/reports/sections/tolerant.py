"""Tolerant access to records that may be damaged or of another version: a value of the wrong type reads as empty."""

from collections.abc import Mapping

from degan.storage.runs.folder import Run


def as_list(given: object) -> list[object]:
    return given if isinstance(given, list) else []


def as_map(given: object) -> dict[str, object]:
    return given if isinstance(given, dict) else {}


def by_peer(given: object, size: int) -> dict[int, object]:
    """A JSON object keyed by worker number, without keys outside of `range(size)`."""
    values = as_map(given).items()
    return {int(name): value for name, value in values if name.isdecimal() and len(name) < 9 and int(name) < size}


def newest_line(run: Run, worker: int) -> Mapping[str, object]:
    record = run.workers.get(worker)
    return {} if record is None else record.line
