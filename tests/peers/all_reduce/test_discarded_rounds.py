"""Rounds in flight that are never applied: their progress is sent again with the next term."""

import copy

import numpy as np

from tests.peers.all_reduce.test_exchange import INITIAL, SIZE, maker, update
from tests.support.fleets import in_threads
from tests.support.groups import Cluster

OPTIONS = {"exchange": "parameters", "slack": 3}


def two_rounds_alone(exchange):
    weights = INITIAL.copy()
    for step in (1, 2):
        weights += update(0, step)
        exchange.exchange(weights)
    return weights


def last_round(exchange, worker, weights):
    found = exchange.exchange(weights + update(worker, 3), lambda: True)
    exchange.finish(found.copy())
    return found


def assert_mean(found):
    expected = INITIAL + update(0, 1) + update(0, 2) + (update(0, 3) + update(1, 3)) / 2
    np.testing.assert_allclose(found, [expected] * 2, atol=1e-5)


def test_a_lone_worker_admits_a_joiner_without_a_round():
    cluster = Cluster(2, begin_with=1, timeout_s=0.01)
    make, buses = maker(cluster, **OPTIONS), [cluster.bus(0), cluster.bus(1)]
    helper = make(buses[0])

    def join():
        joiner, adopted = make(buses[1]), {}
        with cluster.live(buses[1], joiner) as (start, _):
            assert joiner.start(start, 0, {"weights": SIZE}, lambda vectors, _: adopted.update(vectors)) == 2
            return last_round(joiner, 1, adopted["weights"])

    def serve():
        while not helper.roster.members():
            with cluster.hub.changed:
                cluster.hub.changed.wait(0.01)
            helper.admit_alone()
        helper.serve(lambda: ({"weights": weights}, {}))
        return last_round(helper, 0, weights)

    with cluster.live(buses[0], helper) as (start, _):
        helper.start(start, 0)
        weights = two_rounds_alone(helper)
        assert_mean(in_threads([serve, join]))


def test_a_checkpoint_resumes_on_more_seats():
    before, cluster = Cluster(1), Cluster(2)
    ((weights, state),) = before.run(
        lambda worker, exchange: (two_rounds_alone(exchange), copy.deepcopy(exchange.state())),
        make=maker(before, **OPTIONS),
    )

    def resume(worker):
        bus = cluster.bus(worker)
        exchange = maker(cluster, **OPTIONS)(bus)
        exchange.load_state(state[0], state[1] | {"drops_in_flight": True})
        with cluster.live(bus, exchange, [2]) as (start, _):
            exchange.start(start, 2)
            return last_round(exchange, worker, weights)

    assert_mean(in_threads([lambda: resume(0), lambda: resume(1)]))
