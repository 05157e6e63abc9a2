"""Reads, restores and deletes the keys of a service's workers at the relay. Functions raise redis.RedisError."""

import contextlib
import re
from collections.abc import Mapping, Sequence

import redis

from degan.features.privacy.lost_charges import MARK
from degan.features.study.relay.relay_queue import RelayQueue
from degan.features.study.submission import Submission
from degan.storage.runs.provenance import MARK_TTL_S, STOPPED
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.keys import Keys
from peers.types import Lease

# How many models per site the relay keeps: normally, and once its memory is half full.
MAX_KEPT_MODELS = 8
KEPT_MODELS_WHEN_FULL = 2
# The small records from which the organiser's report is made.
ALWAYS_KEPT_SUFFIXES = (":finished", ":news")


def worker_phase(relay: RelayQueue, submission: Submission, worker: int) -> tuple[str | None, bool]:
    """The phase in a worker's lease, or None without one; and whether the worker has marked the run as finished."""
    keys = Keys(submission.name)
    value, mark = relay.client.mget([keys.lease(worker), keys.finished(worker)])
    lease = Authenticator(relay.run_key, keys, lambda line: None).open_lease(worker, value)
    return lease.phase if lease else None, mark is not None


def leases(relay: RelayQueue, submission: Submission) -> dict[str, Lease]:
    """By training seat, the lease of each live worker."""
    keys = Keys(submission.name)
    values = relay.client.mget([keys.lease(worker) for worker in range(submission.trainers)])
    authenticator = Authenticator(relay.run_key, keys, lambda line: None)
    opened = map(authenticator.open_lease, range(len(values)), values, strict=True)
    return {seat: lease for seat, lease in zip(submission.seats, opened, strict=False) if lease}


def has_model(relay: RelayQueue, submission: Submission, worker: int) -> bool:
    """Whether another worker's boards, which hold the result of a finished run, are still at the relay."""
    worker_prefix = f"degan:{submission.name}:{worker}:".encode()
    return any(not key.startswith(worker_prefix) for key in relay.client.keys(f"degan:{submission.name}:*:board*"))


def stopped_models(relay: RelayQueue, submission: Submission) -> list[tuple[int, int, str]]:
    """The step, worker and incarnation of each model that a site offers of a stopped training."""
    keys = relay.client.keys(f"degan:{submission.name}:*:board:{STOPPED}.*")
    found = (re.fullmatch(rb"degan:[^:]+:(\d+):([\w.-]+):board:\w+\.(\d+)", key) for key in keys)
    return [(int(one[3]), int(one[1]), one[2].decode()) for one in found if one]


def charge_marks(relay: RelayQueue) -> list[bytes]:
    """The marks of `degan.features.privacy.lost_charges`, of all runs and sites."""
    return relay.matching(Keys("*").finished("*", MARK))


def swap_charge_mark(relay: RelayQueue, queue: Sequence[Submission], seat: str, mark: bytes) -> bytes | None:
    """Leave a mark in the oldest experiment that takes it; returns the mark before, or None if none takes it."""
    for submission in queue:
        # A restored relay has no rules for later experiments, and a full one refuses all writes.
        with contextlib.suppress(redis.ResponseError):
            return relay.swap(Keys(submission.name).finished(submission.seats.index(seat), MARK), mark, MARK_TTL_S)
    return None


def delete_own(relay: RelayQueue, submission: Submission, seat: str) -> None:
    """Delete all of a site's keys under an experiment's name."""
    if seat in submission.seats:
        for key in relay.client.keys(f"degan:{submission.name}:{submission.seats.index(seat)}:*"):
            relay.client.delete(key)


def trim(relay: RelayQueue, ended: Sequence[Submission], seat: str, spared: Mapping[int, object]) -> None:
    """Delete a site's own streams of experiments that have ended, and all but the newest models.

    Args:
        ended: the experiments that have ended, newest first.
        spared: the experiments whose models are always kept.
    """
    memory = relay.client.info("memory")
    is_full = 0 < int(memory.get("maxmemory", 0)) < 2 * int(memory.get("used_memory", 0))
    newest = {one.number for one in ended[: KEPT_MODELS_WHEN_FULL if is_full else MAX_KEPT_MODELS]}
    numbers = {f"degan:{one.name}:{one.seats.index(seat)}": one.number for one in ended}

    unused = []
    for key in (found.decode(errors="replace") for found in relay.client.keys("degan:*")):
        number = numbers.get(":".join(key.split(":")[:3]))
        if number is not None and not key.endswith(ALWAYS_KEPT_SUFFIXES):
            is_model = ":board" in key or key.endswith(":incarnation")
            if not (is_model and (number in newest or number in spared)):
                unused.append(key)
    if unused:
        relay.client.delete(*unused)
