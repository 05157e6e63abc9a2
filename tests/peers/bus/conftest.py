"""The buses of the contract suites: memory, fakeredis over TCP, a real redis-server, also with MACs."""

import os

import pytest

from peers.bus.redis.bus import RedisBus
from peers.graphs.graph import build
from tests.support.memory_bus import MemoryHub

RUNS = iter(range(10**6))


@pytest.fixture(
    params=["memory", "redis", *(pytest.param(one, marks=pytest.mark.slow) for one in ("fake", "redis_with_mac"))]
)
def open_buses(request):
    """A function that opens the buses of all workers of one run; their incarnations begin with `incarnation`."""
    opened = []
    if request.param == "memory":
        hub = MemoryHub()

        def open_one(worker, workers, incarnation):
            return hub.bus(worker, build("complete", workers).neighbours(worker), incarnation)
    else:
        has_mac = request.param == "redis_with_mac"
        url = request.getfixturevalue("redis_url" if has_mac else f"{request.param}_url")
        run_key = os.urandom(32) if has_mac else None
        run = f"contract{os.getpid()}-{next(RUNS)}"

        def open_one(worker, workers, incarnation):
            peers = build("complete", workers).neighbours(worker)
            return RedisBus(run, worker, [url] * workers, incarnation, peers, 10, 5, run_key=run_key)

    def open_all(workers, incarnation="a"):
        buses = [open_one(worker, workers, f"{incarnation}{worker}") for worker in range(workers)]
        opened.extend(buses)
        return buses

    yield open_all
    assert not any(bus.rejection_counts() or bus.unauthenticated_workers() for bus in opened)
    for bus in opened:
        bus.close()
