"""A network link, and how its rate is measured: by batches that grow until TCP's window fills the link."""

import time
from collections.abc import Callable
from typing import NamedTuple

# A measurement on a near link ends at either limit.
MAX_TRANSFER_BYTES, MAX_TRANSFER_S = 4 * 2**20, 1.0
# A long link also gets these round trips, half of which TCP's slow start takes, and their bytes at 400 Mbit/s.
ROUND_TRIPS, FAST_BYTES_S = 20, 50e6


class Link(NamedTuple):
    """The idle round trip of a link, and the payload that it carries in one direction."""

    round_trip_s: float
    bytes_s: float

    def __str__(self) -> str:
        return f"{1000 * self.round_trip_s:,.1f} ms, {8e-6 * self.bytes_s:,.1f} Mbit/s"


def measure_rate(transfer: Callable[[int], int], round_trip_s: float, max_blocks: int) -> float | None:
    """The bytes per second of the fastest batch; None if nothing moves.

    Args:
        transfer: moves at most so many blocks in one round trip, and returns their bytes; 0 ends the measurement.
    """
    limit_s = MAX_TRANSFER_S + ROUND_TRIPS * round_trip_s
    left_bytes = MAX_TRANSFER_BYTES + ROUND_TRIPS * round_trip_s * FAST_BYTES_S
    rates = []
    blocks = 1
    began = before = time.perf_counter()
    while left_bytes > 0 and before - began < limit_s and (moved := transfer(blocks)):
        taken_s = time.perf_counter() - before
        # The link is idle for a round trip. A batch of little more than that would give a rate of mere jitter.
        rates.append(moved / max(taken_s - round_trip_s, taken_s / 2))
        left_bytes -= moved
        before += taken_s
        if taken_s < limit_s / 4:
            blocks = min(max_blocks, 2 * blocks)
    return max(rates, default=None)
