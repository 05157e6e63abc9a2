"""What an all-reduce does not wait for: votes before its chunks, an earlier round, and a worker without a share."""

import dataclasses
import random
import threading

import msgpack
import numpy as np
import pytest

from peers.all_reduce import reducer
from peers.all_reduce.group import Group
from peers.all_reduce.layout import LANES
from peers.all_reduce.mean import encode_term, reduce_now
from peers.codecs.feedback import ErrorFeedback
from peers.vectors.reduce import weighted_mean
from tests.peers.all_reduce.test_group import SIZE, assert_equal_means, rounds, values_of
from tests.support.groups import LAYOUT, Cluster, die_at_write, plan_of


def overlapping(count, slack, plan):
    """A job that submits each round `slack` rounds before it collects it."""

    def job(worker, group):
        feedback, results = ErrorFeedback(plan.span.size), []
        for round in range(1, count + 1):
            results += group.collect(round - slack)
            group.submit(
                round, encode_term(feedback, plan, values_of(worker, round, plan.span.size), weight=1.0 + worker)
            )
        results += group.collect(count)
        group.finish(count)
        return results

    return job


def hold_back_votes(bus, is_held, until_round):
    """Keep some of a worker's votes from its peers, until it has written its means of a round."""
    publish, put_chunks, held, is_released = bus.publish, bus.put_chunks, [], threading.Event()

    def holding_publish(entries):
        ((header, payload),) = entries
        fields = msgpack.unpackb(payload)
        if "ballot" in fields and is_held(fields) and not is_released.is_set():
            held.append((header, payload))
        else:
            publish([(header, payload)])

    def releasing_put(round, chunks, board):
        put_chunks(round, chunks, board)
        if round == until_round and board.startswith("means") and not is_released.is_set():
            is_released.set()
            assert held
            publish(held)

    bus.publish, bus.put_chunks = holding_publish, releasing_put
    return bus


def test_the_chunks_are_reduced_before_any_vote_has_arrived():
    cluster = Cluster(3)
    buses = [hold_back_votes(cluster.bus(worker), lambda vote: vote["operation"][0] == 2, 2) for worker in range(3)]
    found = cluster.run(rounds(2, plan_of(SIZE, 3)), buses)
    assert_equal_means(found)
    assert len(found[0][1].weights) == 3


def test_later_rounds_are_reduced_before_the_first_is_decided():
    cluster = Cluster(3)
    buses = [hold_back_votes(cluster.bus(worker), lambda vote: vote.get("has_result"), LANES) for worker in range(3)]
    found = cluster.run(overlapping(LANES, LANES, plan_of(SIZE, 3)), buses)
    assert_equal_means(found)
    assert all(len(result.weights) == 3 for result in found[0]) and not cluster.hub.chunks


def test_large_rounds_run_one_after_another(monkeypatch):
    cluster, plan, most = Cluster(3), plan_of(SIZE, 3), []
    monkeypatch.setattr(reducer, "MAX_OVERLAP_BYTES", 2 * plan.payload_bytes)
    bus = cluster.bus(0)
    put_chunks = bus.put_chunks

    def counting_put(*given):
        put_chunks(*given)
        most.append(sum(key[0] == 0 and key[2].startswith("terms") for key in list(cluster.hub.chunks)))

    bus.put_chunks = counting_put
    assert_equal_means(cluster.run(overlapping(8, 4, plan), [bus, cluster.bus(1), cluster.bus(2)]))
    assert max(most) == 2


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int8", "topk"])
def test_overlap_changes_no_bit_of_a_lossy_mean(codec):
    plan = plan_of(SIZE, 3, codec)
    in_turn, at_once = (Cluster(3).run(overlapping(7, slack, plan))[1] for slack in (1, 6))
    np.testing.assert_array_equal([one.values for one in at_once], [one.values for one in in_turn])


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 40))])
def test_the_survivors_of_deaths_among_overlapping_rounds_get_equal_results(seed):
    rng = random.Random(seed)
    cluster, shares = Cluster(4), [rng.choice([0, 0.4, 1, 1]) for _ in range(4)]
    buses, dying = [cluster.bus(worker) for worker in range(4)], rng.sample(range(4), rng.randint(1, 2))
    for worker in dying:
        loses_node = rng.random() < 0.5
        die_at_write(
            buses[worker], rng.randrange(18), lambda k=worker, loses=loses_node: loses and cluster.lose_node(k)
        )

    found = cluster.run(overlapping(9, rng.randint(2, 5), plan_of(SIZE, 4)), buses, with_shares(cluster, shares))
    assert [worker for worker, results in enumerate(found) if results is None] == sorted(dying)
    survivors = [results for results in found if results]
    assert_equal_means(survivors)
    views = [result.weights.keys() for result in survivors[0]]
    assert all(later <= earlier for earlier, later in zip(views, views[1:], strict=False))
    assert views[-1] == set(range(4)) - set(dying)


def with_shares(cluster, shares):
    def make(bus):
        options = dataclasses.replace(cluster.options, share=shares[bus.worker])
        return Group(bus, LAYOUT, weighted_mean, options, cluster.lines.append)

    return make


def test_a_worker_moves_the_vector_once_and_its_share_for_each_further_peer():
    cluster, shares, size = Cluster(4), [2, 0, 1.5, 0.5], 300_000
    buses = [cluster.bus(worker) for worker in range(4)]
    assert_equal_means(cluster.run(rounds(1, plan_of(size, 4)), buses, with_shares(cluster, shares)))
    expected = [4 * size * (1 + 2 * share / sum(shares)) for share in shares]
    np.testing.assert_allclose([bus.received_bytes for bus in buses], expected, rtol=0.01)
    np.testing.assert_allclose([bus.sent_bytes for bus in buses], expected, rtol=0.01)


def test_a_round_without_any_term_is_void_and_keeps_the_residuals():
    plan = plan_of(SIZE, 2, "topk")

    def job(worker, group):
        feedback = ErrorFeedback(SIZE)
        first = reduce_now(group, 1, encode_term(feedback, plan, values_of(worker)))
        void = reduce_now(group, 2, encode_term(feedback, plan, values_of(worker), weight=0))
        group.finish(2)
        return first, void

    for first, void in Cluster(2).run(job):
        assert void.values is None and not void.weights
        assert first.residuals and all(void.residuals[span] is kept for span, kept in first.residuals.items())
