"""Checks that this host has enough memory and disk space for its workers, in the doctor and at the start of every run.

A worker's memory is counted in vectors: float32 copies of all its trained parameters. The data is not counted.
`degan.core.job.footprint` has their number for each mode.
"""

import logging
from pathlib import Path

from degan.core.job.footprint import footprint_of
from degan.core.runtime.checkpoint_lag import kept_checkpoints, least_kept_behind
from degan.errors import UsageError
from degan.settings import Experiment
from degan.storage.artifacts.checkpoints import BACKGROUND_BYTES
from degan.storage.runs.disk import Disk, bytes_of
from degan.storage.runs.folder import worker_folders
from degan.storage.runs.ranking import CHECKPOINTS, checkpoints_in
from degan.training.device.choice import is_cpu
from degan.training.learner.protocol import Learner
from degan.utils import memory
from degan.utils.locks import is_locked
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
    free = memory.free_bytes() + held_bytes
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


def least_checkpoint_bytes(settings: Experiment, learner: Learner) -> int:
    """A lower bound. A script's weights may have half precision, and its optimiser has no state yet."""
    return 2 * learner.size if settings.is_script else 4 * sum(learner.sizes.values())


def check_disk(settings: Experiment, home: Path, disk: Disk) -> None:
    """Raise UsageError if the disk certainly cannot hold the final and the best checkpoints of a run folder."""
    others = [one for one in worker_folders(home.parent).values() if one != home and is_locked(one / "pid")]
    has_best = settings.run.keep_best and 0 < settings.run.evaluate_every < settings.run.steps
    if settings.is_script or (settings.model is None and not settings.may_validate):
        has_best = False
    each_bytes = (2 if has_best else 1) * disk.checkpoint_bytes

    needed_bytes = each_bytes
    for other in others:
        needed_bytes += max(0, each_bytes - sum(map(bytes_of, checkpoints_in(other / CHECKPOINTS).values())))
    if needed_bytes > (usable_bytes := disk.usable_bytes()):
        what = "the final and the best checkpoint" if has_best else "the final checkpoint"
        whose = f" of {1 + len(others)} workers" if others else ""
        raise UsageError(
            f"the disk of {home.parent} has room for {format_bytes(int(usable_bytes))}, but needs at least "
            f"{format_bytes(needed_bytes)} for {what}{whose}; free some space, or choose another --out"
        )
