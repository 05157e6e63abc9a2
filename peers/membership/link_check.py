"""Turns a newcomer away before its admission, if its link is too slow for a stream by the clock.

Every member reads every round, so such a newcomer would slow all others down: during its download, and for good.
"""

import contextlib
import time

from peers import activity
from peers.bus.interface import Bus
from peers.doctor.link import measure_rate
from peers.errors import BusError, SetupError
from peers.membership.lease import live_leases
from peers.membership.start import Start

BLOCK_BYTES, MAX_BLOCKS = 2**12, 1024
# A round may take a newcomer so many times as long as it takes the members.
MAX_SLOWDOWN = 1.25
# For how long the members' pace is watched, at least. A lease shows a step a few seconds late.
WATCH_S = 20.0


def check_link(bus: Bus, start: Start, part_bytes: int, pass_s: float, share: float | None) -> None:
    """`share` is this worker's in an all-reduce, and None on the direct route. Raises SetupError."""
    if (helper := start.helper) is None or part_bytes < BLOCK_BYTES:
        return
    peers = len(start.incarnations)
    round_bytes = part_bytes * (peers if share is None else 1 + (peers - 1) * share / (peers + share))

    is_fast_enough = False

    def echo(blocks: int) -> int:
        nonlocal is_fast_enough
        if is_fast_enough:
            return 0
        activity.current().note_waiting()
        sent_s = time.monotonic()
        bus.ping(helper, blocks * BLOCK_BYTES)
        is_fast_enough = 2 * blocks * BLOCK_BYTES * pass_s > (time.monotonic() - sent_s) * round_bytes
        return 2 * blocks * BLOCK_BYTES

    # The join itself reports a helper that is gone.
    with contextlib.suppress(BusError):
        began_s = time.monotonic()
        echo(0)
        bytes_s = measure_rate(echo, time.monotonic() - began_s, MAX_BLOCKS) or 1.0
        least_s = round_bytes / bytes_s / MAX_SLOWDOWN
        if least_s > pass_s and _is_faster(bus, helper, least_s):
            raise SetupError(
                f"this worker's link to worker {helper} carries {8e-6 * bytes_s:,.2f} Mbit/s, but the exchange needs "
                f"{8e-6 * round_bytes / pass_s:,.2f}, so all would wait for it; use a faster link, or a run with "
                "longer passes, more parts or a smaller codec"
            )


def _is_faster(bus: Bus, peer: int, round_s: float) -> bool:
    """Whether a peer's rounds take less than this. The members' own links may be too slow for their passes."""
    watch_s = max(WATCH_S, 3 * round_s)
    first, deadline = live_leases(bus, [peer]).get(peer), time.monotonic() + watch_s
    while first and time.monotonic() < deadline and (lease := live_leases(bus, [peer]).get(peer)):
        if lease.step - first.step > watch_s / round_s:
            return True
        activity.current().note_waiting()
        time.sleep(0.5)
    return False
