"""Fleets that average plain vectors on graphs: the mean, equal runs, deaths, returns, stops, bounds."""

import os
import threading

import numpy as np
import pytest
import redis

from peers.errors import AbsentError
from peers.graphs.graph import Graph, build
from tests.support.averages import SIZE, Member, memory_bus, redis_bus, run, vector
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub

ROUNDS = 8


def fleet(graph: Graph, hub: MemoryHub | None = None, **more) -> list[Member]:
    hub = hub or MemoryHub()
    return [Member(memory_bus(hub, graph, worker), graph, **more) for worker in range(graph.workers)]


def first(workers: int) -> np.ndarray:
    return np.stack([vector(worker) for worker in range(workers)])


GRAPHS = {
    "ring": build("ring", 6),
    "torus": build("torus", 9),
    "star": build("star", 5),
    "complete": build("complete", 4),
    "drawn anew in each round": build("regular", 8, degree=3, is_dynamic=True),
    "one peer in turn": build("one_peer_exponential", 6),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", GRAPHS)
def test_each_round_is_a_product_with_the_weights_of_the_graph(name):
    graph = GRAPHS[name]
    members = fleet(graph)
    run(members, ROUNDS)
    expected = first(graph.workers)
    for round in range(1, ROUNDS + 1):
        expected = graph.matrix(round) @ expected
        assert np.allclose([member.trace[round] for member in members], expected, atol=1e-5)
    assert all(member.states.stats()["absences"] == 0 for member in members)


@pytest.mark.parametrize("rounds_per_step", [1, 4])
def test_the_statistics_have_the_distance_before_the_newest_step_and_what_each_neighbour_gave(rounds_per_step):
    members, graph = fleet(GRAPHS["star"], rounds_per_step=rounds_per_step), GRAPHS["star"]
    run(members, ROUNDS)
    before = np.stack([member.trace[ROUNDS - rounds_per_step] for member in members])
    for member in members:
        me, stats = member.worker, member.states.stats()
        squares = [w * np.sum((before[peer] - before[me]) ** 2) for peer, w in graph.weights(me, 1).items()]
        assert stats["distance"] == pytest.approx(np.sqrt(sum(squares)), rel=1e-4)
        given = {"states": ROUNDS, "received_bytes": ROUNDS * 4 * SIZE, "staleness": 0}
        assert stats["neighbours"] == {str(peer): given for peer in graph.neighbours(me, 1)}


def test_a_complete_graph_gives_everybody_the_same_mean_to_the_bit():
    found = run(fleet(GRAPHS["complete"]), 1)
    assert (found == found[0]).all()
    assert np.allclose(found[0], first(4).mean(axis=0), atol=1e-6)


@pytest.mark.slow
def test_two_runs_without_slack_are_equal_to_the_bit():
    graph = GRAPHS["drawn anew in each round"]
    assert (run(fleet(graph), ROUNDS) == run(fleet(graph), ROUNDS)).all()


def test_under_slack_a_slow_worker_holds_a_neighbour_up_by_its_bound_only():
    """The slow one waits in its third round until its neighbour has gone as far as it may."""
    graph, reached = build("ring", 2), threading.Event()

    def before(worker, round):
        if (worker, round) == (1, 3):
            assert reached.wait(30)
        if (worker, round) == (0, 5):
            reached.set()

    members = fleet(graph, before=before, slack=2)
    run(members, 9)
    assert members[0].states.roster.company(9).lost == ()


def test_workers_without_a_bound_wait_for_nobody():
    graph, done = build("ring", 3), threading.Event()
    members = fleet(graph, slack=None)

    def live(member):
        member.begin()
        if member.worker == 0:
            # The others have done all rounds before this one does its first.
            assert done.wait(30)
        member.average(ROUNDS)
        if member.worker == 1:
            done.set()
        member.end()

    in_threads([lambda m=m: live(m) for m in members])
    in_threads([member.close for member in members])


@pytest.mark.parametrize("slack", [0, 1])
def test_a_posted_state_is_that_of_its_round_although_the_values_change_before_it_leaves(slack):
    graph = build("ring", 2)
    members = fleet(graph, slack=slack)
    in_threads([member.begin for member in members])
    poster, reader = members
    may_write = threading.Event()
    try:
        # The sender thread is busy with something else.
        poster.states.submit(lambda: may_write.wait(20))
        values = vector(7)
        poster.states.post(1, {"model": values})
        values[:] = 0
        may_write.set()
        (state,) = reader.states.collect(1).values()
        np.testing.assert_array_equal(state.vectors["model"], vector(7))
    finally:
        may_write.set()
        in_threads([member.close for member in members])


@pytest.mark.slow
def test_the_weight_of_a_worker_that_is_gone_goes_to_its_neighbours_own_states():
    """It leaves without a goodbye after round 3; the sum over the others moves by nothing that is not counted."""
    graph = build("ring", 5)
    members = fleet(graph)

    def live(member):
        member.begin()
        member.average(3 if member.worker == 2 else ROUNDS)
        if member.worker == 2:
            member.close()
            return None
        return member.end()

    rest = [found for found in in_threads([lambda m=m: live(m) for m in members]) if found is not None]
    before = np.stack([members[worker].trace[3] for worker in (0, 1, 3, 4)])
    assert np.allclose(np.mean(rest, axis=0), before.mean(axis=0), atol=1e-5)
    for member in members[:2] + members[3:]:
        stats = member.states.stats()
        is_neighbour = member.worker in (1, 3)
        assert stats["absences"] == (ROUNDS - 3 if is_neighbour else 0)
        assert (stats["distance"] is None) == is_neighbour
        assert stats["absent_weight"] == pytest.approx((ROUNDS - 3) / 3 if is_neighbour else 0)
        assert member.states.roster.company(ROUNDS).lost == ((2,) if is_neighbour else ())
    assert any("worker 2 is gone" in line for line in members[1].lines)
    in_threads([member.close for member in members[:2] + members[3:]])


@pytest.mark.slow
def test_workers_die_on_a_graph_that_changes_and_the_mean_of_the_others_stays():
    """Some of the others meet a dead one only later; its weight goes to their own states."""
    graph, dead = build("regular", 12, degree=4, is_dynamic=True), 2
    members = fleet(graph)

    def live(member):
        member.begin()
        member.average(3 if member.worker < dead else 4 * ROUNDS)
        if member.worker < dead:
            member.close()

    in_threads([lambda m=m: live(m) for m in members])
    rest = members[dead:]
    before = np.mean([member.trace[3] for member in rest], axis=0)
    assert np.allclose(np.mean([member.values for member in rest], axis=0), before, atol=1e-5)
    assert np.std([member.values for member in rest], axis=0).max() < 1e-3
    assert sum(member.states.stats()["absences"] for member in rest) > 4 * ROUNDS
    in_threads([lambda m=m: (m.end(), m.close()) for m in rest])


@pytest.mark.parametrize("min_peers", [0, 2])
@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_a_worker_that_comes_back_takes_a_neighbours_state_and_is_awaited_again(min_peers):
    """Also where its neighbours wait until they are no minority."""
    graph, hub = build("ring", 4), MemoryHub()
    members, back, rounds = fleet(graph, hub, min_peers=min_peers), threading.Event(), 400

    def before(worker, round):
        if round == 5 and worker == 1:
            assert back.wait(30)
        if round >= 300 and worker in (0, 2):
            # Leases are looked at once a second only. A request is served between two rounds.
            roster = members[worker].states.roster

            def may_go_on():
                is_served = any(
                    "sending this worker's state to worker 3" in line for member in members for line in member.lines
                )
                # A joiner's lease names its helper a moment after its phase, and so maybe one poll later.
                is_asked = any(members[helper].states.states._requests for helper in (0, 2))
                peer = roster.peers[3]
                return (is_asked and not is_served) or (peer.takes_part and peer.incarnation == "b3")

            roster.until(may_go_on, lambda: "worker 3", 30)

    for member in members:
        member.before = before

    def live(member):
        member.begin()
        if member.worker != 3:
            member.average(rounds)
            return member.end()
        member.average(3)
        member.close()
        again = members[3] = Member(memory_bus(hub, graph, 3, "b"), graph, min_peers=min_peers)
        back.set()
        assert again.begin() >= 3
        again.average(rounds)
        return again.end()

    found = np.stack(in_threads([lambda m=m: live(m) for m in members]))
    assert found.std(axis=0).max() < 1e-3, "all have come to the same mean again"
    lines = [line for member in members for line in member.lines]
    assert any("sending this worker's state to worker 3" in line for line in lines)
    assert any("worker 3 takes part from round" in line for line in members[0].lines + members[2].lines)
    in_threads([member.close for member in members])


def test_all_stop_after_the_same_round_wherever_it_was_asked():
    graph = build("ring", 7)
    members = fleet(graph)

    def before(worker, round):
        if (worker, round) == (4, 3):
            members[4].states.ask_to_stop(round)

    for member in members:
        member.before = before
    run(members, 1000)
    # The news needs the diameter, and an honest worker may be as far ahead.
    assert {member.round for member in members} == {3 + 1 + 2 * graph.diameter}


def test_without_a_bound_a_slow_worker_hears_of_a_stop_from_the_goodbye():
    """It reads one state of a neighbour in each of its rounds, so it may miss all that name the last step."""
    fast, slow = fleet(build("ring", 2), slack=None)
    try:
        in_threads([fast.begin, slow.begin])
        fast.states.ask_to_stop(0)
        fast.states.finish(0)
        roster = slow.states.roster
        roster.until(lambda: roster.peers[0].last is not None, lambda: "the goodbye")
        assert roster.stop_at == fast.states.roster.stop_at == 3
    finally:
        in_threads([fast.close, slow.close])


def test_a_worker_that_nobody_has_heard_of_is_named_with_this_side():
    graph = build("ring", 6)
    members = fleet(graph, meet_timeout_s=0.5)[:3]

    def refused(member):
        with pytest.raises(AbsentError) as caught:
            member.begin()
        return str(caught.value)

    said = in_threads([lambda m=m: refused(m) for m in members])
    assert "worker 5, which did not come" in said[0] and "worker 3, which did not come" in said[2]
    assert "worker 3, 4, 5, which no peer has seen; reachable workers: 0, 1, 2" in said[1]
    in_threads([member.close for member in members])


@pytest.mark.slow
@pytest.mark.parametrize("workers", [4, 12])
def test_bytes_and_memory_depend_on_the_neighbours_alone(workers):
    graph, hub = build("ring", workers), MemoryHub()
    members = fleet(graph, hub)
    run(members, ROUNDS)
    sent = {member.bus.sent_bytes for member in members}
    assert max(sent) - min(sent) == 0 and 2 * ROUNDS * 4 * SIZE < max(sent) < 2 * ROUNDS * (4 * SIZE + 80) + 200
    assert all(member.bus.received_bytes <= max(sent) + 200 for member in members)
    # The last two rounds and the goodbye.
    assert all(len(rounds) <= 3 for rounds in hub.boards.values())


@pytest.mark.slow
def test_a_start_opens_no_connection_beyond_the_neighbours(redis_url):
    """Counted at the server, which is the node of all; each worker follows two others."""
    client = redis.Redis.from_url(redis_url)
    connections = {}
    for workers in (4, 10):
        # Connections of earlier tests may close at any time, so only newer ones count.
        graph, name = build("ring", workers), f"ring{workers}-{os.getpid()}"
        before = max(int(one["id"]) for one in client.client_list())
        members = [Member(redis_bus(name, [redis_url] * workers, graph, worker), graph) for worker in range(workers)]
        in_threads([lambda m=m: (m.begin(), m.average(3)) for m in members])
        connections[workers] = sum(int(one["id"]) > before for one in client.client_list()) / workers
        assert all(sum(map(len, member.bus.servers)) == 2 for member in members)
        in_threads([lambda m=m: (m.end(), m.close()) for m in members])
    # Queries that overlap take one more connection of a pool. One to every peer would make ten.
    assert max(connections.values()) <= 5
    client.close()


@pytest.mark.slow
def test_a_graph_that_changes_opens_servers_as_it_needs_them(redis_url):
    graph = build("one_peer_exponential", 8)
    urls = [redis_url] * 8
    members = [Member(redis_bus(f"turns-{os.getpid()}", urls, graph, worker), graph) for worker in range(8)]
    found = run(members, 3)
    assert np.allclose(found, first(8).mean(axis=0), atol=1e-5), "a power of two has the exact mean after log2 rounds"


BYZANTINE = {
    "no header": lambda layout: [(b"", b"")],
    "noise": lambda layout: [(os.urandom(60), os.urandom(20)), (os.urandom(3), b"")],
    "another round": lambda layout: layout(99),
    "not finite": lambda layout: layout(None, np.full(SIZE, np.nan, np.float32)),
    "nothing": lambda layout: [],
}


@pytest.mark.parametrize("name", BYZANTINE)
def test_whatever_a_neighbour_posts_costs_no_more_than_its_weight(name):
    from peers.types import Slice
    from peers.wire.encode import encode_vector

    graph = build("ring", 3)
    members = fleet(graph)
    bad = members[2]

    def entries_of(round):
        def encoded(at=None, values=None):
            values = np.ones(SIZE, np.float32) if values is None else values
            return encode_vector(bad.layout, "model", at or round, Slice(0, SIZE), values)

        return [(bytes(head), bytes(payload)) for head, payload in BYZANTINE[name](encoded)]

    post = bad.bus.post
    bad.bus.post = lambda round, entries, kept, board="": post(round, entries_of(round), kept)
    found = run(members, 4)[:2]
    assert np.isfinite(found).all() and np.abs(found).max() < 10
    stats = members[0].states.stats()
    assert stats["absences"] == 4 and sum(stats["dropped"].values()) > 0


def test_a_round_from_the_future_is_refused_and_counted():
    graph, hub = build("ring", 3), MemoryHub()
    members = fleet(graph, hub)
    post = members[2].bus.post
    members[2].bus.post = lambda round, entries, kept, board="": post(round + 10**6, entries, kept, board)
    run(members, 4)
    assert members[0].states.stats()["dropped"] == {"overrun": 1}
    assert members[0].states.stats()["absences"] == 4
