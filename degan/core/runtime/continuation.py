"""Whether other workers continue a run beyond the result that this worker has, or could fetch."""

import contextlib
from typing import Any

import degan.settings
from degan.settings.extending import LIMITS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.run import UNLIMITED_STEPS
from peers.bus.interface import Bus
from peers.errors import BusError, MessageError
from peers.membership.lease import live_leases
from peers.membership.processes import is_dead
from peers.types import Lease
from peers.wire.fields import decode_fields


def evidence(bus: Bus, settings: Experiment) -> str:
    """A sentence on a live worker that has a later limit or another list of hosts, with the fix; else empty."""
    for lease in bus.misplaced_leases():
        # This worker may not know every newcomer's node.
        if not is_dead(lease) and lease.worker not in range(settings.workers, settings.max_workers):
            return f"{_name(lease)} continues the run with another list of `peers`; give this host the same list"

    ours = degan.settings.agreed(settings)
    for lease in live_leases(bus).values():
        theirs = {} if is_dead(lease) else _agreed_by(bus, lease)
        for key in LIMITS:
            limit = theirs.get(key)
            if isinstance(limit, int | float) and limit != UNLIMITED_STEPS and limit > (ours.get(key) or 0):
                return (
                    f"{_name(lease)} continues the run: {key} is {limit:,} there and {ours.get(key)} here; "
                    "resume with the same length or the same --minutes"
                )
    return ""


def _agreed_by(bus: Bus, lease: Lease) -> dict[str, Any]:
    with contextlib.suppress(BusError, MessageError, KeyError, TypeError, ValueError):
        return dict(decode_fields(bus.get_state(lease.worker, lease.incarnation, ["hello"])["hello"])["agreed"])
    return {}


def _name(lease: Lease) -> str:
    return f"worker {lease.worker} ({lease.host.partition('/')[0]}, process {lease.pid})"
