"""`Averaging(route="all_reduce")` on a real Redis."""

import contextlib
import itertools
import threading

import numpy as np
import pytest
import torch
from torch import nn

from peers.averaging import Averaging
from peers.errors import DisagreementError, SetupError
from tests.support import servers
from tests.support.fleets import in_threads

RUNS = itertools.count()


@pytest.fixture
def open_mean(redis_url):
    run = f"reduced-{next(RUNS)}"

    def make(worker, workers, values=None, **arguments):
        arguments = {"route": "all_reduce", "log": lambda line: None} | arguments
        return Averaging(run, worker, [redis_url] * workers, values, **arguments)

    return make


def for_all(workers, work):
    return in_threads([lambda worker=worker: work(worker) for worker in range(workers)])


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "error"), [("raw", 1e-6), ("int8", 0.05)])
def test_all_workers_get_the_same_weighted_mean(open_mean, codec, error):
    rows = np.random.default_rng(0).standard_normal((3, 3, 40, 90))

    def work(worker):
        means = []
        with open_mean(worker, 3, rows[0, worker], weight=worker + 1, codec=codec) as mean:
            for round in range(3):
                mean.values = rows[round, worker]
                means.append(mean.average())
            assert mean.peers == tuple(peer for peer in range(3) if peer != worker)
        return means

    found = for_all(3, work)
    np.testing.assert_array_equal(found, [found[0]] * 3)
    np.testing.assert_allclose(found[0], np.average(rows, axis=1, weights=[1, 2, 3]), atol=error)


@pytest.mark.slow
def test_a_model_of_16_bits_travels_in_16_bits_and_a_minority_still_moves_it(open_mean):
    """One worker of four adds the smallest step in each round; the mean of a round would round it away."""

    def work(worker):
        weights = [torch.ones(20_000, dtype=torch.bfloat16)]
        with open_mean(worker, 4, module=weights) as mean:
            for _ in range(8):
                weights[0] += 2**-7 * (worker == 0)
                mean.average()
            return weights[0], mean.received_bytes

    for weights, received_bytes in for_all(4, work):
        assert weights.unique().tolist() == [1 + 2 * 2**-7]
        assert received_bytes < 8 * 1.15 * 1.5 * 2 * 20_000


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "slack"), [("raw", 1), ("int8", 0), ("int8", 2)])
def test_a_variance_stays_positive(open_mean, codec, slack):
    def work(worker):
        net = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
        with open_mean(worker, 2, module=net, codec=codec, slack=slack) as mean:
            for round in range(6):
                net[1].running_var[:] = torch.tensor([1000.0 if round == 1 and worker else 1e-3, 1e-4])
                mean.average()
                assert net[1].running_var.min() > 0

    for_all(2, work)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("codec", "slack"), [("raw", 0), ("bfloat16", 0), ("raw", 1), ("bfloat16", 2)])
def test_a_worker_that_starts_again_gets_the_values_and_contributes(open_mean, codec, slack):
    last = []

    def train(mean, until):
        contributors = set()
        while mean.round not in until:
            mean.values = mean.values + 1
            mean.average()
            contributors = set(mean.peers)
        return mean.values / mean.round, contributors

    def work(worker):
        arguments = {"codec": codec, "slack": slack, "lease_s": 4}
        if worker == 0:
            with pytest.raises(ZeroDivisionError), open_mean(0, 3, np.zeros(5000), **arguments) as mean:
                train(mean, [3])
                raise ZeroDivisionError
        with open_mean(worker, 3, np.zeros(5000), **arguments) as mean:
            if worker == 0:
                last.append(mean.round + 8)
            return train(mean, last)

    for worker, (per_round, contributors) in enumerate(for_all(3, work)):
        np.testing.assert_allclose(per_round, 1, rtol=1e-3)
        assert contributors == {0, 1, 2} - {worker}


@pytest.mark.slow
def test_the_rounds_in_flight_are_applied_at_the_end(open_mean):
    def work(worker):
        with open_mean(worker, 3, [0.0], slack=2) as mean:
            for _ in range(5):
                mean.values = mean.values + worker
                mean.average()
        return mean.values

    np.testing.assert_allclose(for_all(3, work), 5.0, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_a_worker_returns_while_the_node_of_another_is_down(redis_url, route):
    is_down, is_back = threading.Event(), threading.Event()

    def train(worker, is_done):
        arguments = {"route": route, "lease_s": 2, "timeout_s": 20, "log": lambda line: None}
        with Averaging(f"down-{route}", worker, urls, [0.0], **arguments) as mean:
            while not is_done(mean):
                mean.average()

    def restart():
        train(1, lambda mean: mean.round == 3)
        assert is_down.wait(30)
        train(1, lambda mean: mean.peers == (0,))
        is_back.set()

    def lose_node():
        train(2, lambda mean: mean.round == 3)
        stack.close()
        is_down.set()

    with contextlib.ExitStack() as stack:
        urls = [redis_url, redis_url, stack.enter_context(servers.redis_server())]
        in_threads([lambda: train(0, lambda mean: is_back.is_set()), restart, lose_node])


@pytest.mark.slow
def test_a_worker_that_ends_early_holds_nobody_up(open_mean):
    has_left = threading.Event()

    def work(worker):
        with open_mean(worker, 2, [float(worker)], slack=1) as mean:
            for round in range(2 + 3 * worker):
                assert round < 2 or has_left.wait(30)
                mean.average()
        has_left.set()
        return mean.peers

    assert for_all(2, work) == [(1,), ()]


@pytest.mark.slow
def test_workers_with_different_routes_are_refused(open_mean):
    with pytest.raises(DisagreementError, match=r"experiments: route is '\w+' here and '\w+' there$"):
        for_all(2, lambda worker: open_mean(worker, 2, [0.0], route=["direct", "all_reduce"][worker], timeout_s=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"route": "allreduce"}, "`route`"),
        ({"graph": "ring"}, "`graph`"),
        ({"slack": None}, "`slack`"),
        ({"weight": 0}, "`weight`"),
        ({"weight": float("nan")}, "`weight`"),
        ({"weight": "3"}, "`weight`"),
        ({"weight": 2, "route": "direct"}, "`weight`"),
        ({"weight": 2, "reduce": "median"}, "`weight`"),
        ({"reduce": "clipped_mean"}, "`reduce`"),
        ({"reduce": "trimmed_mean", "byzantine": 2}, "`byzantine`"),
    ],
)
def test_an_odd_argument_is_named(open_mean, arguments, named):
    with pytest.raises(SetupError, match=named):
        open_mean(0, 3, [0.0], **arguments)


@pytest.mark.parametrize(
    "given", [{"share": -1}, {"share": float("nan")}, {"share": "1"}, {"share": 0, "route": "direct"}]
)
def test_an_impossible_share_is_refused(given):
    with pytest.raises(SetupError, match="`share`"):
        Averaging("run", 0, ["unix:///none"] * 2, [1.0], **{"route": "all_reduce"} | given)
