"""Whether the memory of this host holds its workers: a finding of the doctor, and a check at the start of every run.

A worker's memory is counted in vectors: copies of all its trained values as float32. The data is not counted.
"""

from __future__ import annotations

import logging

from degan.errors import UsageError
from degan.settings import Experiment
from degan.training.device import is_cpu
from degan.utils import memory
from peers.doctor.findings import FAIL, OK, WARN, Finding, mib

log = logging.getLogger(__name__)

# On a CPU every worker has weights, gradient and two moments.
LEAST_VECTORS = 4
# With the average, the window, the parts in flight, and the copies for a checkpoint and for the final model.
MOST_VECTORS = 16
# From these bytes on a start says how much memory the run takes, also where there is enough.
NOTABLE_BYTES = 2**32


def finding(settings: Experiment, workers: int, values: int, redis_bytes: int = 0, held_bytes: int = 0) -> Finding:
    """The free memory against the needs of the workers on this host.

    Args:
        values: the trained values of one worker.
        redis_bytes: the needs of one worker on its Redis; 0 where they are not known yet.
        held_bytes: the part of the needs that this process has taken already; it counts as free.
    """
    free = memory.free_bytes()
    if free is None:
        return Finding("memory", WARN, "cannot be seen (no /proc/meminfo)")

    free += held_bytes
    least = workers * LEAST_VECTORS * 4 * values
    most = workers * (MOST_VECTORS * 4 * values + redis_bytes)
    what = f"the vectors of {workers} worker{'' if workers == 1 else 's'}"
    fix = "use smaller networks" if workers == 1 else "use smaller networks, or fewer workers on this host"
    if redis_bytes:
        what += " and their Redis"
    if least > free and is_cpu(settings.device):
        return Finding("memory", FAIL, f"{mib(free)} free; {what} take {mib(least)} to {mib(most)}", fix)

    seen = f"{mib(free)} free; {what} take up to {mib(most)}"
    if most <= free:
        return Finding("memory", OK, seen)
    return Finding("memory", WARN, seen, f"{fix}, or lower bus.replay_bytes" if redis_bytes else fix)


def check(settings: Experiment, workers: int, values: int, held_bytes: int = 0) -> None:
    """Log a line where a run takes much memory, and a warning where the system may end a worker for that.

    The arguments are those of `finding`.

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
    elif workers * MOST_VECTORS * 4 * values >= NOTABLE_BYTES:
        log.info("%s", line)
