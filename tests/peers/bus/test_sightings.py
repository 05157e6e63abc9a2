"""Hosts whose experiment files differ so that they miss each other: what a waiting worker finds of the other one."""

import contextlib
import os

import pytest
import redis

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.tls import Access
from peers.types import Lease
from tests.support.servers import redis_server

pytestmark = pytest.mark.slow

RUNS = iter(range(10**6))


@pytest.fixture(scope="module")
def nodes():
    """Three nodes: those of hosts A and B, and one that is empty."""
    with redis_server() as a, redis_server() as b, redis_server() as empty:
        yield [url.removesuffix("/0") for url in (a, b, empty)]


@pytest.fixture
def start():
    """A function that starts a worker: it connects, and holds a lease in a phase."""
    with contextlib.ExitStack() as stack:

        def start_one(run, worker, urls, phase="waiting", run_key=None, host=None, access=None):
            peers = [number for number in range(len(urls)) if number != worker]
            incarnation = f"i{next(RUNS)}"
            bus = RedisBus(run, worker, urls, incarnation, peers, 5.0, run_key=run_key, access=access)
            stack.callback(bus.close)
            bus.acquire_lease(
                Lease(worker, incarnation, host or f"host{worker}/boot/1", 77, "", phase), 20.0, lambda old: False
            )
            stack.callback(bus.release_lease)
            return bus

        yield start_one


@pytest.fixture
def run():
    return f"sighted{os.getpid()}-{next(RUNS)}"


def only(lines):
    assert len(lines) == 1, lines
    return lines[0]


def test_a_removed_host_finds_the_workers_that_have_new_numbers(nodes, start, run):
    a, b, c = nodes
    start(run, 0, [b, c], "training")
    assert not start(run, 1, [b, c], "training").misplaced_leases()
    assert not start(run, 2, [b, c, b.replace("127.0.0.1", "localhost")]).misplaced_leases()
    assert {lease.worker for lease in start(run, 0, [a, b, c]).misplaced_leases()} == {0, 1, 2}


@pytest.mark.parametrize("run_key", [None, bytes(32)], ids=["plain", "with MACs"])
def test_another_order_is_seen_on_each_ones_own_node(nodes, start, run, run_key):
    a, b, _ = nodes
    first, second = start(run, 0, [a, b], run_key=run_key), start(run, 1, [b, a], run_key=run_key)
    where = a.removeprefix("redis://")
    other = "`urls` lists a different node for that worker on that host than on this one"
    assert only(first.misplacement_warnings([1])) == f"worker 1 (host1, process 77) is alive on {where}: {other}"
    assert only(second.misplacement_warnings([0])) == f"worker 0 (host0, process 77) is alive on {where}: {other}"
    assert not first.unauthenticated_workers() and not first.rejection_counts(), "it was only looked at"


def test_a_number_that_two_hosts_have_is_seen(nodes, start, run):
    a, b, _ = nodes
    first, _ = start(run, 0, [a, b]), start(run, 0, [b, a], host="elsewhere/1/2")
    assert (
        "elsewhere, process 77 is worker 0 as well, on " + b.removeprefix("redis://")
        in first.misplacement_warnings([1])[0]
    )


def test_another_name_is_seen_by_both(nodes, start, run):
    a, b, _ = nodes
    first, second = start(run, 0, [a, b]), start(f"{run}x", 1, [a, b])
    assert f"of the run {run}x (host1, process 77) waits on" in only(first.misplacement_warnings([1]))
    assert f"of the run {run} (host0, process 77) waits on" in only(second.misplacement_warnings([0]))
    # A run that trains has found its workers.
    third = start(f"{run}y", 0, [a, b], phase="training")
    assert not any(f"run {run}y (" in line for line in first.misplacement_warnings([1]))
    third.close()


def test_another_run_on_the_same_nodes_is_no_sign(nodes, start, run):
    a, b, empty = nodes
    first, *_ = (
        start(run, 0, [a, empty]),
        start(f"{run}z", 0, [a, b], phase="training"),
        start(f"{run}z", 1, [a, b], phase="training"),
    )
    with redis.Redis.from_url(a) as client:
        assert f"degan:{run}z:1" in [one["name"] for one in client.client_list()]
    assert first.misplacement_warnings([1]) == []


@pytest.mark.parametrize("differs", ["both", "own"])
def test_another_database_is_seen(nodes, start, run, differs):
    a, b, _ = nodes
    theirs = [a if differs == "own" else f"{a}/1", f"{b}/1"]
    first, second = start(run, 0, [a, b]), start(run, 1, theirs)
    line = only(first.misplacement_warnings([1]))
    if differs == "own":
        assert "worker 1 (host1, process 77) is alive on " in line and line.partition(": ")[0].endswith("/1")
    else:
        assert "/1: " in line
        assert "worker 0 (host0, process 77) is alive on " in only(second.misplacement_warnings([0]))


def test_a_shared_server_with_two_databases(nodes, start, run):
    a, *_ = nodes
    first, second = start(run, 0, [f"{a}/2"] * 2), start(run, 1, [f"{a}/3"] * 2)
    assert "/3: " in only(first.misplacement_warnings([1])) and "/2: " in only(second.misplacement_warnings([0]))


def test_another_port_is_seen_by_the_one_that_is_read(nodes, start, run):
    a, b, empty = nodes
    first, second = start(run, 0, [a, empty]), start(run, 1, [a, b])
    second.get_leases(0)
    line = only(first.misplacement_warnings([1]))
    assert line.startswith("worker 1 reads ") and f"holds no lease at {empty.removeprefix('redis://')}" in line


def test_a_worker_that_starts_slowly_is_not_blamed(nodes, start, run):
    """It has connected, and takes its time to claim; or it has claimed since the waiting worker's last poll."""
    a, b, _ = nodes
    first = start(run, 0, [a, b])
    with contextlib.closing(RedisBus(run, 1, [a, b], "slow", [0], 5.0)) as slow:
        slow.get_leases(0)
        assert first.misplacement_warnings([1]) == []
        slow.acquire_lease(Lease(1, "slow", "host1/boot/1", 77, ""), 20.0, lambda old: False)
        slow.get_leases(0)
        found = first.misplacement_warnings([1])
        slow.release_lease()
    assert found == []


def test_more_workers_are_seen(nodes, start, run):
    a, *_ = nodes
    first, _ = start(run, 0, [a, a]), start(run, 2, [a, a, a])
    assert "worker 2 of this run (host2, process 77) is on" in only(first.misplacement_warnings([1]))


def test_a_worker_that_our_list_lacks_is_seen_among_the_clients(nodes, start, run):
    a, b, empty = nodes
    first, _ = start(run, 0, [a, empty]), start(run, 2, [a, empty, b])
    assert (
        "worker 2 reads " in only(first.misplacement_warnings([1]))
        and "`urls` has 2 workers here" in first.misplacement_warnings([1])[0]
    )


def test_a_run_in_order_shows_nothing(nodes, start, run):
    a, b, _ = nodes
    first, second = start(run, 0, [a, b]), start(run, 1, [a, b])
    assert first.misplacement_warnings([]) == second.misplacement_warnings([]) == []
    # A worker that merely has not come yet leaves no sign.
    alone = start(f"{run}l", 0, [a, b], phase="ready")
    assert not any(line.startswith(("worker 1 (", "worker 1 reads")) for line in alone.misplacement_warnings([1]))


def test_a_user_of_secure_asks_for_leases_only(nodes, start, run):
    a, b, _ = nodes
    first, _ = start(run, 0, [a, b], access=Access("default", "any word")), start(run, 1, [b, a])
    with redis.Redis.from_url(a) as client:
        client.config_resetstat()
        assert len(first.misplacement_warnings([1])) == 1
        asked = {name.removeprefix("cmdstat_") for name in client.info("commandstats")}
    assert asked <= {"mget", "info", "config|resetstat", "get", "set", "expire", "xread"}


def test_a_socket_has_its_database_behind_db_and_no_port(start, run, tmp_path):
    path = tmp_path / "x.sock"
    with redis_server(options=("--unixsocket", str(path))):
        url = f"unix://{path}?db=3"
        first, second = start(run, 0, [url, url]), start(run, 1, [url, url])
        assert first.misplacement_warnings([]) == second.misplacement_warnings([]) == []
        start(f"{run}x", 1, [url, url])
        assert f" waits on {path}?db=3: its `run`" in only(first.misplacement_warnings([1]))
