"""What its history means for a worker in the rendezvous; see `peers.session.sides`. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from peers.session.sides import are_foreign, foreign_error
from peers.types import Lease, Side


def sides_of(leases: Mapping[int, Lease]) -> dict[int, Side]:
    """Each peer's side; empty if any of them shows none."""
    sides = {peer: lease.side for peer, lease in leases.items() if lease.side is not None}
    return sides if len(sides) == len(leases) else {}


def strongest(sides: Mapping[int, Side]) -> int:
    """The worker with the most work."""
    return max(sides, key=lambda one: (sides[one].work + sides[one].lead, -one))


def outranks(worker: int, ours: Side, peer: int, theirs: Side) -> bool:
    """Whether a training peer should take this worker's model. Raises DisagreementError: neither may be overwritten."""
    has_more = ours.work > theirs.work + theirs.lead
    if are_foreign(ours, theirs) and not ours.is_young and not (has_more and theirs.is_young):
        raise foreign_error(worker, ours, peer, theirs)
    return has_more


def broken_link(worker: int, members: Mapping[int, str], sides: Mapping[int, Side], silent: set[int]) -> str:
    """Why a worker, to which the nodes of `silent` do not answer, cannot join these members yet; else empty."""
    for member in sorted(members.keys() - {worker}):
        if member in silent:
            return f"worker {worker} cannot reach the Redis of worker {member}"
        if member in sides and worker in sides[member].silent:
            return f"worker {member} cannot reach the Redis of worker {worker}"
    return ""


def without_weaker(held: dict[int, list[int]], sides: Mapping[int, Side]) -> dict[int, list[int]]:
    """The workers' checkpoint steps, without those of another history, or with more steps but less work."""
    top = strongest(sides)
    return {
        worker: steps
        for worker, steps in held.items()
        if not are_foreign(sides[worker], sides[top])
        and not (max(steps) > max(held[top]) and 0 < sides[worker].work < sides[top].work)
    }
