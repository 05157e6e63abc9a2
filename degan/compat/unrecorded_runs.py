"""What a run of an earlier release stored about its data, in place of a history."""

from __future__ import annotations

import json
from pathlib import Path

from degan.data.history import FILE, SUMMARY, ancestor_folder, read_summary, run_of, worker_folder
from degan.settings.schema.data import Data, RunData

_SHARDS = "shards.json"
_SITES = "sites.json"


def ancestor_without_history(data: Data, root: Path) -> tuple[str, int] | None:
    """Like `first_release_info`, for the `init_from` run, if it read this folder and kept no history."""
    worker_dir = None if data.is_external else worker_folder(ancestor_folder(data), data)
    summary = None if worker_dir is None or (worker_dir / FILE).exists() else read_summary(worker_dir)
    if (
        worker_dir is None
        or summary is None
        or summary.data != data.name
        or Path(summary.root).resolve() != root.resolve()
    ):
        return None
    return summary.digest, (worker_dir / SUMMARY).stat().st_mtime_ns


def unrecorded_classes(data: Data) -> tuple[str, ...] | None:
    """Return the classes of a run that has checkpoints but predates data records; None for any other run."""
    if not isinstance(data, RunData) or not data.history:
        return None
    run = run_of(Path(data.history))
    workers = "w[0-9]*" if run == Path(data.history) else Path(data.history).name
    if (run / _SITES).exists():  # The organiser of a study has a model, and has read no data.
        return None
    if any(run.glob(f"{workers}/{SUMMARY}")) or not any(run.glob(f"{workers}/checkpoints/[0-9]*")):
        return None
    try:
        return tuple(json.loads((run / _SHARDS).read_bytes())["classes"])
    except OSError, ValueError, LookupError, TypeError:
        return None


def first_release_info(data: Data) -> tuple[str, int] | None:
    """For a run without a history, return its data's digest and its last start time in ns; None for a new run."""
    worker_dir = worker_folder(data.history, data) if isinstance(data, RunData) else None
    summary = None if worker_dir is None else read_summary(worker_dir)
    return (
        None if worker_dir is None or summary is None else (summary.digest, (worker_dir / SUMMARY).stat().st_mtime_ns)
    )
