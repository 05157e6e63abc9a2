"""Checks that this host has enough memory and disk space for its workers, in the doctor and at the start of every run.

A worker's memory is counted in vectors: float32 copies of all its trained parameters. The data is not counted.
`degan.core.job.footprint` has their number for each mode.
"""

from __future__ import annotations

import contextlib
import logging
import shutil
from pathlib import Path

from degan.core.job.footprint import footprint_of
from degan.core.runtime.checkpoint_lag import kept_checkpoints, least_kept_behind
from degan.errors import UsageError
from degan.settings import Experiment
from degan.storage.artifacts.checkpoints import BACKGROUND_BYTES
from degan.storage.runs.folder import worker_folders
from degan.storage.runs.snapshots import snapshots_of
from degan.training.device import is_cpu
from degan.training.names import AVERAGE, network_of
from degan.training.protocol import Learner
from degan.utils import memory
from peers.doctor.findings import FAIL, OK, WARN, Finding, format_bytes

log = logging.getLogger(__name__)

# On a CPU every worker holds weights, a gradient, and Adam's two moments.
MIN_VECTORS = 4
# At or above this size, the memory of a run is logged even if there is enough.
NOTABLE_BYTES = 2**32


def _peak_bytes(settings: Experiment, workers: int, values: int, redis_bytes: int = 0) -> int:
    vectors = footprint_of(settings)
    return round(workers * (vectors.worker * 4 * values + (redis_bytes or vectors.redis * 4 * values)))


def finding(settings: Experiment, workers: int, values: int, redis_bytes: int = 0, held_bytes: int = 0) -> Finding:
    """Compare the free memory with what the workers on this host need.

    Args:
        values: the number of one worker's trained parameters.
        redis_bytes: the memory that one worker needs on its Redis; 0 for the usual amount of its mode.
        held_bytes: the memory that this process has already allocated; it counts as free.
    """
    free = memory.free_bytes()
    if free is None:
        return Finding("memory", WARN, "the free memory is unknown (no /proc/meminfo)")

    free += held_bytes
    min_bytes = workers * MIN_VECTORS * 4 * values
    max_bytes = _peak_bytes(settings, workers, values, redis_bytes)
    what = (
        "the vectors of 1 worker and its Redis" if workers == 1 else f"the vectors of {workers} workers and their Redis"
    )
    fitting = values * free // max(1, max_bytes)
    fix = f"use networks of at most {fitting:,} values" + (", or fewer workers on this host" if workers > 1 else "")
    if min_bytes > free and is_cpu(settings.device):
        return Finding(
            "memory",
            FAIL,
            f"{format_bytes(free)} free; {what} take {format_bytes(min_bytes)} to {format_bytes(max_bytes)}",
            fix,
        )

    seen = f"{format_bytes(free)} free; {what} take up to {format_bytes(max_bytes)}"
    if max_bytes <= free:
        return Finding("memory", OK, seen)
    return Finding("memory", WARN, seen, f"{fix}, or lower bus.replay_bytes" if redis_bytes else fix)


def check(settings: Experiment, workers: int, values: int, held_bytes: int = 0) -> None:
    """Log the memory of a large run, and warn if the OOM killer may end a worker.

    See `finding` for the arguments.

    Raises:
        UsageError: the memory cannot hold the workers.
    """
    if memory.free_bytes() is None:
        return
    result = finding(settings, workers, values, held_bytes=held_bytes)
    line = f"memory: the networks have {values:,} values; {result.seen}"
    if result.state == FAIL:
        raise UsageError(f"{line}; {result.fix}")
    if result.state == WARN:
        log.warning("%s, so the system may end a worker; %s", line, result.fix)
    elif _peak_bytes(settings, workers, values) >= NOTABLE_BYTES:
        log.info("%s", line)


def checkpoints_on_disk(settings: Experiment, size_bytes: int) -> int:
    """The most that a worker has: the newest, the best, and one while it is written."""
    if not settings.checkpoint_every:
        return 1
    newest = max(kept_checkpoints(settings), least_kept_behind(settings) if size_bytes >= BACKGROUND_BYTES else 0)
    return newest + bool(settings.run.keep_best and settings.run.evaluate_every) + 1


def _snapshot_bytes(settings: Experiment, learner: Learner) -> int:
    """The most that a worker's snapshots take."""
    run = settings.run
    if not run.snapshot_every:
        return 0
    one_bytes = 4 * sum(size for name, size in learner.sizes.items() if network_of(name) == AVERAGE)
    return min(run.keep_snapshots_mb * 10**6, (2 + run.steps // run.snapshot_every) * one_bytes)


def disk_warning(settings: Experiment, run: Path, learner: Learner) -> str:
    """A warning if the disk cannot hold the checkpoints and snapshots of the workers in a run folder; else ""."""
    # A script's optimiser has no state yet, so Adam's is assumed. A stream adds shared weights, velocity and parts.
    vectors = (2 if settings.is_script else 0) + (3 if settings.mode.traits.streams else 0)
    one_bytes = 4 * (sum(learner.sizes.values()) + vectors * learner.size)
    count = min(checkpoints_on_disk(settings, one_bytes), 1 + settings.run.steps // max(1, settings.checkpoint_every))
    snapshot_bytes = _snapshot_bytes(settings, learner)
    with contextlib.suppress(OSError):
        homes = worker_folders(run).values() if run.is_dir() else ()
        needed_bytes = max(1, len(homes)) * (count * one_bytes + snapshot_bytes)
        free_bytes = shutil.disk_usage(next(filter(Path.exists, (run, *run.absolute().parents)))).free
        if needed_bytes > free_bytes:
            for home in homes:
                files = [*home.glob("checkpoints/*/*"), *snapshots_of(home).values()]
                needed_bytes -= sum(file.stat().st_size for file in files)
        if needed_bytes > free_bytes:
            limits = "run.keep_checkpoints or run.keep_snapshots_mb" if snapshot_bytes else "run.keep_checkpoints"
            return (
                f"warning: the disk of {run} has {format_bytes(free_bytes)} free, but the checkpoints need about "
                f"{format_bytes(needed_bytes)} more; free some space, or lower {limits}"
            )
    return ""
