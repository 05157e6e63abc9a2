"""Finds the workers' folders that hold another run of the same name, such as that of a start with a wrong number."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from degan.storage.runs.folder import FORKED_KEY, INCARNATIONS_KEY, worker_folders
from degan.storage.runs.lines import read_object


class _Trace(NamedTuple):
    """As `work` and `names` of `peers.membership.sides.History`."""

    work: float
    names: frozenset[str]


def stray_workers(run: Path) -> list[int]:
    """The workers whose newest checkpoint is of another history than the one with the most work."""
    found = {number: _trace(_newest_values(home)) for number, home in worker_folders(run).items()}
    traces = {number: trace for number, trace in found.items() if trace is not None}
    if not traces:
        return []
    main = max(traces.values(), key=lambda trace: trace.work)
    return [number for number, trace in traces.items() if trace.names.isdisjoint(main.names)]


def _newest_values(home: Path) -> Any:
    manifests = home.glob("checkpoints/[0-9]*/manifest.json")
    steps = {int(path.parent.name): path for path in manifests if path.parent.name.isdecimal()}
    return read_object(steps[max(steps)]).get("values") if steps else None


def _trace(values: Any) -> _Trace | None:
    """None without an identity. The first checkpoint of a fork still has that of its origin."""
    match values:
        case {"history": {"identity": str(identity), "work": float(work) | int(work)}}:
            if identity and FORKED_KEY not in values:
                return _Trace(work, frozenset([identity, *values.get(INCARNATIONS_KEY, ())]))
    return None
