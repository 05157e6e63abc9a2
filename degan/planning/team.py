"""How many workers a machine gets, and what each of them has of it."""

from collections import Counter
from typing import NamedTuple

from degan.planning.inputs import Dataset, Machine, Options
from degan.settings import redis_urls

DEFAULT_WORKERS = 2
# A small network gains more from another worker than from another thread, but each worker decodes every peer's part.
MAX_CPU_WORKERS = 8
# The smallest shard with which more workers were measured to pay.
MIN_SHARD = 50


class Team(NamedTuple):
    """The workers of a plan.

    Attributes:
        per_machine: the workers of the fullest machine.
        slowdown: how many times longer a computation takes when all workers do it at once.
    """

    workers: int
    per_machine: int
    threads: int
    slowdown: float


def choose(options: Options, dataset: Dataset | None, machine: Machine, has_recipe: bool) -> Team:
    """Use the whole machine for a recipe. Other experiments simulate two sites with a thread each."""
    if options.hosts:
        workers = len(options.hosts)
        per_machine = max(Counter(redis_urls.parse(url, "--hosts").host for url in options.hosts).values())
    else:
        # Another mode, or a split by classes, is about sites and not about speed.
        is_random = options.data.get("split", {"kind": "iid"}) == {"kind": "iid"}
        is_for_speed = has_recipe and is_random and options.mode in (None, "partial_exchange")
        workers = per_machine = options.workers or (_workers_for(machine, dataset) if is_for_speed else DEFAULT_WORKERS)

    share = max(1, machine.cores // per_machine)
    threads = min(share, machine.threads or (share if has_recipe or options.hosts else 1))
    return Team(workers, per_machine, threads, max(1.0, per_machine / (machine.gpus or machine.cores)))


def _workers_for(machine: Machine, dataset: Dataset | None) -> int:
    if machine.gpus:
        return min(machine.gpus, dataset.samples) if dataset else machine.gpus
    most = min(machine.cores, MAX_CPU_WORKERS)
    if dataset:
        most = min(most, max(DEFAULT_WORKERS, dataset.samples // MIN_SHARD))
    # Of the larger counts, the one that leaves the fewest cores idle.
    return min(range(most, most // 2, -1), key=lambda workers: machine.cores % workers)
