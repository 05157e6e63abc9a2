"""Detects that training waits for its data, and estimates how many loader workers would fix that."""

from __future__ import annotations

import math

# From this share of the training time on, the data is a bottleneck.
LEAST_SHARE = 0.2
# A shorter total wait is not significant.
LEAST_WAIT_S = 2.0
# To receive a batch from another process takes about a millisecond.
LEAST_BATCH_WAIT_S = 0.003
# The highest advice for a worker with few or no loader workers; the next run shows whether it needs more.
MOST_AT_FIRST = 8


def advised_workers(wait_s: float, trained_s: float, batches: float, workers: int) -> int | None:
    """The `data.num_workers` that would keep up with the steps; None where the data is no bottleneck.

    Args:
        wait_s: the part of `trained_s` spent waiting for `batches` batches.
        workers: the current number of loader workers.
    """
    if wait_s < max(LEAST_WAIT_S, LEAST_SHARE * trained_s, LEAST_BATCH_WAIT_S * batches):
        return None
    # Too few loader workers are busy all the time.
    reading_s = workers * trained_s if workers else wait_s
    needed = math.ceil(reading_s / max(trained_s - wait_s, 1e-9))
    return min(max(needed, workers + 1, 2), max(MOST_AT_FIRST, 2 * workers))
