"""The comparison of the final weights, by a digest in each worker's finish mark."""

import hashlib
import time
from collections.abc import Callable, Iterable, Mapping

import msgspec
import numpy as np

from peers import activity
from peers.bus.interface import Bus
from peers.errors import DisagreementError
from peers.membership.lease import live_leases
from peers.membership.rendezvous import POLL_S
from peers.types import Side, Work, decode_record
from peers.wording import names


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    incarnation: str
    history: str
    round: int
    work: Work
    digest: bytes
    is_ruined: bool = False

    @classmethod
    def of(cls, incarnation: str, side: Side, round: int, digest: bytes, is_ruined: bool) -> Mark:
        """Ruined weights claim no work, which is all that the reports compare."""
        return cls(incarnation, side.history, round, 0.0 if is_ruined else side.work, digest, is_ruined)


def decode_marks(values: Mapping[int, bytes]) -> dict[int, Mark]:
    return {worker: mark for worker, value in values.items() if (mark := decode_record(value, Mark))}


def digest_of(blocks: Iterable[np.ndarray]) -> bytes:
    digest = hashlib.sha256()
    for block in blocks:
        digest.update(np.ascontiguousarray(block).data)
    return digest.digest()


def compare(
    bus: Bus, side: Side, ours: Mark, read: Callable[[], dict[int, Mark]], timeout_s: float, log: Callable[[str], None]
) -> tuple[int, ...]:
    """Once this worker's mark is written: return the peers that have finished the same round with the same weights.

    Raises:
        DisagreementError: its `peer` has finished with a better model: the sound one of the two, else the one with more
            work, else the one that more workers hold.
    """
    round = ours.round
    marks: dict[int, Mark] = {}
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        activity.current().note_waiting()
        # A worker writes its mark before it releases its lease.
        leaving = {
            peer: one.incarnation
            for peer, one in live_leases(bus).items()
            if one.is_leaving or (side.members.get(peer) == one.incarnation and one.step <= round)
        }
        marks |= read()
        if all(peer in marks and marks[peer].incarnation == one for peer, one in leaving.items()):
            break
        time.sleep(POLL_S)

    holders: dict[bytes, list[int]] = {}
    for worker, mark in sorted((marks | {bus.worker: ours}).items()):
        is_current = side.members.get(worker, mark.incarnation) == mark.incarnation
        if (mark.history, mark.round) == (ours.history, round) and is_current:
            holders.setdefault(mark.digest, []).append(worker)
    same = holders.pop(ours.digest)
    for others in sorted(holders.values(), key=lambda others: -marks[others[0]].work):
        line = f"worker {names(others)} has finished round {round} with other weights than worker {names(same)}"
        more_work = marks[others[0]].work - side.work
        has_more_holders = (len(others), -others[0]) > (len(same), -same[0])
        is_better = more_work > side.lead or (more_work >= -side.lead and has_more_holders)
        if not marks[others[0]].is_ruined and (ours.is_ruined or is_better):
            error = DisagreementError(f"{line}; the model of worker {others[0]} is the result")
            error.peer = others[0]
            raise error
        log(f"warning: {line}; this worker's model is the result")
    return tuple(worker for worker in same if worker != bus.worker)
