"""A byzantine neighbour cannot fill the memory of its readers."""

import numpy as np
import pytest

from peers.graphs.graph import build
from tests.support.averages import Member, redis_bus, run


@pytest.mark.slow
def test_rounds_larger_than_a_state_are_refused_and_hold_nobody_up(redis_url):
    graph = build("ring", 3)
    members = [Member(redis_bus("oversized", [redis_url] * 3, graph, worker), graph) for worker in range(3)]
    post, large = members[2].bus.post, [(b"h", bytes(1000))] * 5000
    members[2].bus.post = lambda round, entries, kept, board="": post(round, large, kept, board)
    assert np.isfinite(run(members, 4)[:2]).all()
    stats = members[0].states.stats()
    # Its goodbye as well, if that is read.
    assert stats["dropped"]["oversized"] in (4, 5) and stats["absences"] == 4
    assert stats["received_bytes"] < 100_000
