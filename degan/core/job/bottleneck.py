"""Detects that training waits for its data, and estimates how many loader workers would fix that."""

import math

# Data loading is a bottleneck if waiting takes at least this fraction of the training time.
MIN_WAIT_FRACTION = 0.2
# A shorter total wait is not significant.
MIN_WAIT_S = 2.0
# Receiving a batch from another process takes about a millisecond.
MIN_BATCH_WAIT_S = 0.003
# The most loader workers to advise if there are few or none; the next run shows whether more are needed.
MAX_INITIAL_WORKERS = 8


def advised_workers(wait_s: float, trained_s: float, batches: float, workers: int) -> int | None:
    """The `data.num_workers` that would keep up with the steps; None if data loading is not the bottleneck.

    Args:
        wait_s: the part of `trained_s` spent waiting for `batches` batches.
        workers: the current number of loader workers.
    """
    if wait_s < max(MIN_WAIT_S, MIN_WAIT_FRACTION * trained_s, MIN_BATCH_WAIT_S * batches):
        return None
    # If there are too few loader workers, each of them is busy all the time.
    reading_s = workers * trained_s if workers else wait_s
    needed = math.ceil(reading_s / max(trained_s - wait_s, 1e-9))
    return min(max(needed, workers + 1, 2), max(MAX_INITIAL_WORKERS, 2 * workers))
