"""Partial exchange by all-reduce, against the same rules written down in one process."""

import threading
from dataclasses import replace

import numpy as np
import pytest

from peers.all_reduce.exchange import ReducedExchange
from peers.vectors.partition import Schedule
from tests.support.fleets import in_threads
from tests.support.groups import LAYOUT, Cluster, plans_of

SIZE, SEATS, STEPS = 7001, 3, 9
INITIAL = np.linspace(-2, 2, SIZE, dtype=np.float32)


def update(worker, step, scale=1.0):
    return (scale * np.random.default_rng([worker, step]).standard_normal(SIZE)).astype(np.float32)


def maker(cluster, parts=1, codec="raw", **options):
    plans, options = plans_of(SIZE, cluster.seats, parts, codec), replace(cluster.options, **options)
    return lambda bus: ReducedExchange(bus, LAYOUT, plans, INITIAL, options, cluster.lines.append)


def train(exchange, worker, weights, steps, scale=1.0):
    for step in steps:
        weights += update(worker, step, scale)
        exchange.exchange(weights, lambda step=step: step == STEPS)


def run_weights(scale=1.0, **settings):
    def job(worker, exchange):
        weights = INITIAL.copy()
        train(exchange, worker, weights, range(1, STEPS), scale)
        before = weights.copy()
        train(exchange, worker, weights, [STEPS], scale)
        exchange.finish(weights)
        return before, weights

    cluster = Cluster(SEATS)
    return cluster.run(job, make=maker(cluster, exchange="parameters", **settings))


@pytest.mark.slow
@pytest.mark.parametrize(("parts", "slack"), [(1, 0), (1, 1), (1, 3), (4, 2), (2, 3)])
def test_a_part_moves_by_its_mean_minus_what_was_sent_slack_rounds_later(parts, slack):
    weights, schedule = np.tile(INITIAL.astype(np.float64), (SEATS, 1)), Schedule(SIZE, parts)
    corrections = {}
    for step in range(1, STEPS):
        weights += [update(worker, step) for worker in range(SEATS)]
        weights += corrections.pop(step - slack, 0)
        span = slice(schedule.slice(step).start, schedule.slice(step).stop)
        # What earlier rounds will still correct is not corrected again.
        sent = (weights + sum(corrections.values()))[:, span]
        corrections[step] = np.zeros_like(weights)
        corrections[step][:, span] = sent.mean(0) - sent
        weights += corrections.pop(step - slack, 0)

    found = run_weights(parts=parts, slack=slack)
    np.testing.assert_allclose([before for before, _ in found], weights, atol=1e-5)
    assert all(np.array_equal(last, found[0][1]) for _, last in found)
    total = sum(update(worker, step).astype(np.float64) for worker in range(SEATS) for step in range(1, STEPS + 1))
    np.testing.assert_allclose(found[0][1], INITIAL + total / SEATS, atol=1e-5)


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(("parts", "slack"), [(1, 0), (1, 2), (2, 1)])
@pytest.mark.parametrize("codec", ["bfloat16", "float16", "int8"])
def test_a_lossy_codec_keeps_updates_far_below_its_rounding_of_a_weight(codec, parts, slack):
    lossy, exact = (run_weights(1e-4, parts=parts, slack=slack, codec=one) for one in (codec, "raw"))
    for moment in (0, 1):
        error = np.linalg.norm(lossy[0][moment] - exact[0][moment])
        assert error < 0.03 * np.linalg.norm(exact[0][moment] - INITIAL)
    assert all(np.array_equal(last, lossy[0][1]) for _, last in lossy)


def run_gradients(seats=SEATS, **settings):
    def job(worker, exchange):
        applied = [exchange.exchange(update(worker, k), lambda k=k: k == STEPS) for k in range(1, STEPS + 1)]
        rest = exchange.finish(np.zeros(SIZE, np.float32))
        return np.stack(applied if rest is None else [*applied, rest])

    cluster = Cluster(seats)
    return cluster.run(job, make=maker(cluster, exchange="gradients", **settings))


@pytest.mark.slow
@pytest.mark.parametrize("own", ["immediate", "delayed"])
def test_neutral_settings_are_one_process_that_averages_the_gradients(own):
    expected = [(update(0, k) + update(1, k) + update(2, k)) / np.float32(3) for k in range(1, STEPS + 1)]
    for applied in run_gradients(own=own):
        np.testing.assert_array_equal(applied, expected)


def test_a_single_worker_applies_its_own_gradients_exactly():
    (applied,) = run_gradients(1, parts=3, slack=2, codec="int8")
    np.testing.assert_array_equal(applied[:STEPS], [update(0, step) for step in range(1, STEPS + 1)])
    assert not applied[STEPS].any()


@pytest.mark.slow
@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize("reduce", ["mean", "sum"])
@pytest.mark.parametrize("own", ["immediate", "delayed"])
@pytest.mark.parametrize(("parts", "slack"), [(1, 2), (4, 0), (4, 2)])
def test_each_gradient_is_applied_once_at_each_worker(parts, slack, own, reduce):
    found = run_gradients(parts=parts, slack=slack, own=own, reduce=reduce)
    total = sum(update(worker, step).astype(np.float64) for worker in range(SEATS) for step in range(1, STEPS + 1))
    for applied in found:
        np.testing.assert_allclose(applied.sum(0), total / (SEATS if reduce == "mean" else 1), atol=2e-5)
        assert own == "immediate" or np.array_equal(applied, found[0])


@pytest.mark.parametrize("codec", ["raw", "int8"])
def test_the_pending_gradients_are_those_that_are_not_applied_yet(codec):
    cluster = Cluster(1)
    make = maker(cluster, exchange="gradients", own="lookahead", parts=3, slack=2, codec=codec)

    def job(worker, exchange):
        pending = np.zeros(SIZE)
        for step in range(1, STEPS):
            pending += update(0, step) - exchange.exchange(update(0, step))
            np.testing.assert_allclose(exchange.pending, pending, atol=1e-5)
        arrays, values = exchange.state()
        resumed = make(cluster.bus(0))
        resumed.load_state(arrays, values)
        np.testing.assert_array_equal(resumed.pending, exchange.pending)
        exchange.finish(np.zeros(SIZE, np.float32))

    cluster.run(job, make=make)


@pytest.mark.slow
@pytest.mark.parametrize("exchanged", ["parameters", "gradients"])
@pytest.mark.parametrize("codec", ["raw", "int8"])
def test_a_run_that_is_resumed_with_rounds_in_flight_continues_bitwise(exchanged, codec):
    def lives(saved):
        cluster = Cluster(SEATS)
        make = maker(cluster, exchange=exchanged, parts=2, slack=2, codec=codec)

        def live(worker):
            bus = cluster.bus(worker)
            exchange, weights, first, checkpoint = make(bus), INITIAL.copy(), 0, None
            if saved:
                weights, first = saved[worker][0].copy(), 5
                exchange.load_state(*saved[worker][1])
            with cluster.live(bus, exchange, [5] if saved else []) as (start, lease):
                exchange.start(start, first)
                for step in range(first + 1, STEPS + 1):
                    train(exchange, worker, weights, [step])
                    if step == 5:
                        arrays, values = exchange.state()
                        checkpoint = weights.copy(), ({name: one.copy() for name, one in arrays.items()}, values)
                exchange.finish(weights)
            return weights, checkpoint

        return zip(*in_threads([lambda k=k: live(k) for k in range(SEATS)]), strict=True)

    ends, checkpoints = lives(None)
    assert len(checkpoints[0][1][1]["terms"]) == 2
    np.testing.assert_array_equal(next(lives(checkpoints)), ends)


def test_a_worker_runs_slack_rounds_ahead_of_a_peer_that_has_not_begun():
    cluster, is_ahead = Cluster(2), threading.Event()

    def job(worker, exchange):
        weights = INITIAL.copy()
        assert worker == 0 or is_ahead.wait(30)
        train(exchange, worker, weights, [1, 2])
        exchange.state()
        is_ahead.set()
        train(exchange, worker, weights, range(3, STEPS + 1))
        exchange.finish(weights)
        return exchange.stats()["staleness_max"]

    assert cluster.run(job, make=maker(cluster, exchange="parameters", slack=2)) == [2, 2]
