"""Tunes the references: one worker, with one worker's batch or with that of several.

Every batch gets the same search, on a seed that no result uses: three rates, a warm-up with the best of them and with
the first, and then a shorter EMA. A trial ends as soon as it has taken more steps than the best one.
"""

from __future__ import annotations

import math

from benchmarks.speed_up.runs import BATCH, TASKS, Changes, Run, Store

TUNING_SEED = 0
# The rates to try, as factors on the recipe's, by the number of workers whose batches the one worker has.
RATES = {
    "mnist": {1: (5, 3, 8), 4: (5, 3, 8)},
    "cifar10": {1: (1, 2, 4), 4: (1, 2, 4)},
}
WARM_UP, SHORT_EMA = 25, 0.9
RATE = "optimiser.lr_scale"


def lone(workers: int) -> Changes:
    """One worker with the batches of so many."""
    return {"mode.name": "local", "data.batch_size": BATCH * workers}


def tuned(store: Store, task: str, workers: int) -> Changes | None:
    """The best lone worker with the batches of so many; None if a trial is missing.

    A batch without a search of its own takes the result of the next larger one, or else of the largest.
    """
    searched = min((count for count in RATES[task] if count >= workers), default=max(RATES[task]))
    every = TASKS[task].every
    best: Changes = {}
    fewest = math.inf

    def attempt(trial: Changes) -> bool:
        nonlocal best, fewest
        limit = 0 if fewest == math.inf else every * math.ceil(fewest / every)
        steps = store.steps(Run(task, TUNING_SEED, lone(searched) | trial, limit))
        if steps is not None and (steps < fewest or not best):
            best, fewest = trial, steps
        return steps is not None

    if not all(attempt({RATE: rate}) for rate in RATES[task][searched]):
        return None
    rates = dict.fromkeys((best[RATE], RATES[task][searched][0]))
    if not all(attempt({RATE: rate, "optimiser.warm_up": WARM_UP}) for rate in rates):
        return None
    return lone(workers) | best if attempt(best | {"optimiser.ema_decay": SHORT_EMA}) else None
