"""The comparison of the final weights, by a digest in each worker's finish mark."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Callable, Collection

import msgspec
import numpy as np

from peers.bus.interface import Bus
from peers.bus.redis.keys import KEY_TTL_S
from peers.errors import DisagreementError
from peers.session import activity
from peers.session.lease import live_leases
from peers.session.rendezvous import POLL_S
from peers.session.session import names
from peers.types import Side


class Mark(msgspec.Struct, frozen=True):
    incarnation: str
    history: str
    round: int
    work: float
    digest: bytes


def read_marks(bus: Bus) -> dict[int, Mark]:
    marks = {}
    for worker, value in bus.finished().items():
        with contextlib.suppress(msgspec.MsgspecError, ValueError):
            marks[worker] = msgspec.msgpack.decode(value, type=Mark)
    return marks


def compare(
    bus: Bus,
    side: Side,
    round: int,
    values: np.ndarray,
    outdated: Collection[Mark],
    timeout_s: float,
    log: Callable[[str], None],
) -> tuple[int, ...]:
    """Return the peers that have finished after the same round with the same values.

    Args:
        outdated: the marks from before the run was resumed.

    Raises:
        DisagreementError: others have finished with a model that has more work, or that more workers hold.
    """
    ours = Mark(bus.incarnation, side.history, round, side.work, hashlib.sha256(values.data).digest())
    bus.mark_finished(msgspec.msgpack.encode(ours), KEY_TTL_S)
    marks: dict[int, Mark] = {}
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        activity.current().note_waiting()
        # A worker writes its mark before it releases its lease.
        leaving = {
            peer: one.incarnation
            for peer, one in live_leases(bus).items()
            if one.phase == "leaving" or side.members.get(peer) == one.incarnation and one.step <= round
        }
        marks |= read_marks(bus)
        if all(peer in marks and marks[peer].incarnation == one for peer, one in leaving.items()):
            break
        time.sleep(POLL_S)

    holders: dict[bytes, list[int]] = {}
    for worker, mark in sorted((marks | {bus.worker: ours}).items()):
        if (mark.history, mark.round) == (ours.history, round) and mark not in outdated:
            holders.setdefault(mark.digest, []).append(worker)
    same = holders.pop(ours.digest)
    for others in holders.values():
        line = f"worker {names(others)} has finished round {round} with other weights than worker {names(same)}"
        more_work = marks[others[0]].work - side.work
        if more_work > side.lead or more_work >= -side.lead and (len(others), -others[0]) > (len(same), -same[0]):
            raise DisagreementError(f"{line}; use the model of worker {others[0]}")
        log(f"warning: {line}; use this worker's model")
    return tuple(worker for worker in same if worker != bus.worker)
