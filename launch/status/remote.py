"""The state of a run as its nodes report it, for `status`, `stop` and the dashboard.

A snapshot has the run's name and steps, and for each worker

| key | |
| --- | --- |
| state | missing, waiting, ready, joining, training, leaving, finished, gone, or no answer |
| step, behind | its newest known step, and how far the furthest worker is ahead |
| seen_s | seconds since it renewed its lease, by its clock and ours; null without a lease |
| redis_bytes, redis_limit_bytes | the memory of its Redis, and its limit; 0 for no limit |
| why | why its node did not answer; otherwise empty |
| stats, metrics | its newest statistics record, and its newest metrics by name |
"""

import time
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

from degan.settings import Experiment
from degan.storage.runs import polled
from degan.storage.runs.records import planned_steps
from peers.bus.redis.observer import NodeStatus

# The states of a worker that is not connected.
DISCONNECTED = frozenset({"finished", "gone", "missing", "failed", polled.OTHER_SETTINGS, polled.OTHER_MODEL})


def seen(
    settings: Experiment, statuses: Sequence[NodeStatus], joined: Mapping[int, NodeStatus] = MappingProxyType({})
) -> dict[str, Any]:
    """Build one snapshot, from the statuses of the listed nodes and of the newcomers."""
    workers = []
    for worker, status in (*enumerate(statuses), *joined.items()):
        step = newest_step(status)
        workers.append(worker_entry(worker, status, state_of(settings, status, step), step))
    return snapshot_of(settings, statuses, workers)


def snapshot_of(settings: Experiment, statuses: Sequence[NodeStatus], workers: list[dict[str, Any]]) -> dict[str, Any]:
    """Complete the results of `worker_entry` to a snapshot."""
    furthest = max(one["step"] for one in workers)
    workers = [one | {"behind": furthest - one["step"]} for one in workers]
    return {"run": settings.name, "steps": steps_of(settings, statuses), "workers": workers}


def worker_entry(worker: int, status: NodeStatus, state: str, step: int) -> dict[str, Any]:
    return {
        "worker": worker,
        "state": state,
        "step": step,
        "behind": 0,
        "seen_s": _lease_age_s(worker, status),
        "redis_bytes": status.used_bytes,
        "redis_limit_bytes": status.limit_bytes,
        "why": status.why,
        "stats": _live_record(status, "stats"),
        "metrics": metrics_of(worker, _live_record(status, "metrics")),
    }


def metrics_of(worker: int, lines: Mapping[str, Any]) -> dict[str, Any]:
    """The valid ones of the metrics that a worker has published, with its number."""
    return {name: line | {"worker": worker} for name, line in lines.items() if isinstance(line, dict)}


def steps_of(settings: Experiment, statuses: Sequence[NodeStatus]) -> int:
    """The length of the run, as these workers plan it."""
    return planned_steps(_live_record(status, "stats") for status in statuses) or settings.run.steps


def newest_step(status: NodeStatus) -> int:
    logged = _live_record(status, "stats").get("step")
    return max(logged if isinstance(logged, int) else 0, status.lease.step if status.lease else 0)


def state_of(settings: Experiment, status: NodeStatus, step: int) -> str:
    if status.why:
        return "no answer"
    if status.lease is not None:
        return status.lease.phase
    if step >= steps_of(settings, [status]):
        return "finished"
    if status.news or status.report:
        return "gone"
    return "missing"


def is_unreachable(look: Mapping[str, Any]) -> bool:
    """Whether no node answers."""
    return all(one["state"] == "no answer" for one in look["workers"])


def _live_record(status: NodeStatus, name: str) -> dict[str, Any]:
    record = status.news.get(name)
    return record if isinstance(record, dict) else {}


def _lease_age_s(worker: int, status: NodeStatus) -> float | None:
    heard = status.lease.heard if status.lease is not None else []
    return max(0.0, time.time() - heard[worker]) if worker < len(heard) else None
