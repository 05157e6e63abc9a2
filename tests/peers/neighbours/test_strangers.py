"""Workers that nobody expects: on boards, and in the leases of others."""

import msgspec
import numpy as np

from peers.graphs.graph import build
from peers.types import Lease
from tests.support.averages import Member, memory_bus, run
from tests.support.memory_bus import MemoryHub

GRAPH, ROUNDS = build("ring", 5), 6


def fleet(hub):
    return [Member(memory_bus(hub, GRAPH, worker), GRAPH) for worker in range(GRAPH.workers)]


def test_a_board_that_nobody_expects_is_not_read():
    """Those of a worker outside the graph, of an earlier incarnation, and for a single peer."""
    quiet = fleet(MemoryHub())
    expected = run(quiet, ROUNDS)
    hub = MemoryHub()
    for worker, incarnation in ((7, "a7"), (1, "before")):
        stranger = hub.bus(worker, (), incarnation)
        stranger.acquire_lease(Lease(worker, incarnation, "host", 1, "", phase="training"), 0.0, lambda old: True)
        for round in range(1, ROUNDS + 1):
            for board in ("", "0"):
                stranger.post(round, [(b"h", bytes(1000))], kept=ROUNDS, board=board)
    members = fleet(hub)
    assert (run(members, ROUNDS) == expected).all()
    # A goodbye may be read or not.
    assert all(abs(m.bus.received_bytes - q.bus.received_bytes) < 1000 for m, q in zip(members, quiet, strict=True))


def test_workers_outside_the_graph_of_which_a_lease_tells_are_left_out():
    members = fleet(MemoryHub())
    renew = members[1].bus.renew_lease

    def renew_wrongly(lease, *more):
        return renew(msgspec.structs.replace(lease, heard=[*lease.heard, *[10**9] * 50]), *more)

    members[1].bus.renew_lease = renew_wrongly
    found = run(members, ROUNDS)
    assert np.isfinite(found).all()
    stats = [member.states.stats() for member in members]
    assert {one["heard_of"] for one in stats} == {GRAPH.workers}
