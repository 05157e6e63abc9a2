"""What the thread pool saves in a step: `python -m benchmarks.partial_exchange.pool`. It needs two idle cores.

One worker computes on one thread, and exchanges with three peers in memory. They echo its own entries, so they take no
processor time. The table has medians of a step's wall time, and of the training thread's CPU time in the exchange.
The variants take turns:

    inline      `bus.threads: 1`: a reader thread decodes, and the training thread sums
    sums        the pool sums every round, however small
    all         the pool also decodes every entry, however small

`shipped` says who sums at this size, if the pool has threads.
"""

import argparse
import contextlib
import statistics
import sys
import time
import zlib
from collections.abc import Iterable, Iterator
from typing import Any
from unittest import mock

import numpy as np
import torch

from benchmarks.support.table import finish, show
from peers.exchange import early_sums
from peers.exchange.options import Options
from peers.vectors.pool import POOL
from tests.support.fleets import Fleet, in_threads, make_layout, memory_buses

WORKERS, PARTS, WARM_UP = 4, 4, 6
EXCHANGES: dict[str, tuple[str, dict[str, Any]]] = {
    "gradients, int8": ("int8", {"exchange": "gradients", "own": "lookahead", "slack": 1}),
    "weights, sign": ("sign", {"exchange": "parameters", "slack": 2}),
}
VARIANTS = ("inline", "sums", "all")


@contextlib.contextmanager
def variant(name: str, threads: int) -> Iterator[None]:
    POOL.resize(1 if name == "inline" else threads)
    with (
        mock.patch.object(early_sums, "MIN_ROUND_VALUES", 0),
        mock.patch("peers.session.reader.is_chunk", lambda entry: name == "all"),
    ):
        yield


@contextlib.contextmanager
def echoed(size: int, codec: str, options: Options) -> Iterator[Any]:
    """Yields worker 0's exchange."""
    buses = memory_buses(WORKERS)
    fleet = Fleet(buses, make_layout(size, PARTS, codec, may_be_whole=True), size, options)
    outboxes = [bus.publish for bus in buses]

    def publish(entries: Iterable[Any]) -> None:
        copies = [(header, bytes(payload)) for header, payload in entries]
        for outbox in outboxes:
            outbox(copies)

    with contextlib.closing(fleet), mock.patch.object(buses[0], "publish", publish):
        for meeting in fleet.rendezvous:
            meeting.claim([])
        jobs: list[Any] = [lambda meeting=meeting: meeting.meet([], {}) for meeting in fleet.rendezvous]
        starts: list[Any] = in_threads(jobs)
        fleet.exchanges[0].start(starts[0], 0)
        yield fleet.exchanges[0]


def run(name: str, part_values: int, steps: int) -> tuple[list[tuple[float, float]], int]:
    """Returns the seconds of each step and of its exchange, and a checksum of the weights."""
    codec, settings = EXCHANGES[name]
    gradient = np.random.default_rng(0).standard_normal(PARTS * part_values, np.float32)
    weights, sent = np.zeros_like(gradient), np.empty_like(gradient)
    matrix = torch.ones(128, 128)
    seconds = []
    with echoed(gradient.size, codec, Options(**settings, keep_rounds=12)) as exchange:
        for _ in range(WARM_UP + steps):
            began_s = time.perf_counter()
            # Like a network's layers, many short calls, each of which needs the GIL.
            for _ in range(100 + part_values // 2000):
                torch.mm(matrix, matrix)
            if exchange.pending is None:
                weights += gradient
            else:
                weights += sent if seconds else 0
                sent[:] = gradient

            computed_s = time.thread_time()
            exchange.exchange(weights if exchange.pending is None else sent)
            seconds.append((time.perf_counter() - began_s, time.thread_time() - computed_s))
    return seconds[WARM_UP:], zlib.crc32(weights.data)


def measure(name: str, part_values: int, options: argparse.Namespace) -> dict[str, Any]:
    seconds: dict[str, list[tuple[float, float]]] = {one: [] for one in VARIANTS}
    checksums = set()
    for one in VARIANTS * options.turns:
        with variant(one, options.threads):
            times, checksum = run(name, part_values, options.steps)
        seconds[one] += times
        checksums.add(checksum)

    row: dict[str, Any] = {"exchange": name, "values in a part": part_values}
    for index, what in enumerate(("step", "exchange")):
        row |= {f"{what}: {one}": 1000 * statistics.median(pair[index] for pair in seconds[one]) for one in VARIANTS}
    is_pooled = early_sums.MIN_ROUND_VALUES / WORKERS <= part_values <= early_sums.MAX_PART_VALUES
    return row | {"shipped": "pool" if is_pooled else "inline", "results": len(checksums)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--values", type=int, nargs="+", default=[20_000, 100_000, 200_000, 1_000_000])
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--turns", type=int, default=4)
    options = parser.parse_args()
    torch.set_num_threads(1)

    rows = [measure(name, values, options) for name in EXCHANGES for values in options.values]
    show(f"milliseconds, with {WORKERS} workers and {options.threads} threads", rows)
    results = max(row["results"] for row in rows)
    return finish("partial_exchange.pool", [("bitwise different results", results, 1, results == 1)], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
