"""The all-reduce: its mean, its cost, and equal results at all survivors of a fault at any point of a round."""

import itertools
import os
import threading

import numpy as np
import pytest

from peers.all_reduce.agreement import Operation
from peers.all_reduce.layout import MEAN, TERM, board_of
from peers.all_reduce.mean import encode_term, reduce_now, unweighted
from peers.bus.redis.bus import RedisBus
from peers.codecs.feedback import ErrorFeedback
from peers.errors import LeaseExpiredError, StalledError
from peers.vectors.pool import POOL
from tests.support.fleets import in_threads
from tests.support.groups import Cluster, die_at_write, plan_of

SIZE = 9001
RUNS = itertools.count()
# Of the first round.
TERMS_BOARD, MEANS_BOARD = board_of(TERM, Operation(1)), board_of(MEAN, Operation(1))


def values_of(worker, round=1, size=SIZE):
    return np.random.default_rng([worker, round]).standard_normal(size).astype(np.float32)


def mean_of(weights, round=1, size=SIZE):
    rows = [values_of(worker, round, size).astype(np.float64) for worker in weights]
    return np.average(rows, axis=0, weights=list(weights.values()))


def rounds(count, plan, weight=lambda worker: 1.0 + worker):
    def job(worker, group):
        feedback, size = ErrorFeedback(plan.span.size), plan.span.size
        results = [
            reduce_now(group, round, encode_term(feedback, plan, values_of(worker, round, size), weight=weight(worker)))
            for round in range(1, count + 1)
        ]
        group.finish(count)
        return results

    return job


def assert_equal_means(by_worker):
    """All have the same bits, and these are the weighted mean of the workers that they name."""
    for results in zip(*by_worker, strict=True):
        first = results[0]
        assert all(one.weights == first.weights and np.array_equal(one.values, first.values) for one in results)
        expected = mean_of(first.weights, first.operation.round, first.values.size)
        np.testing.assert_allclose(first.values, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("seats", "size"), [(1, SIZE), (2, 1), (3, SIZE), (5, 400_001)])
def test_all_get_the_weighted_mean_and_leave_no_chunk(seats, size):
    cluster = Cluster(seats)
    found = cluster.run(rounds(2, plan_of(size, seats)))
    assert_equal_means(found)
    assert found[0][1].weights == {worker: 1.0 + worker for worker in range(seats)}
    assert not cluster.hub.chunks


def test_the_size_of_the_pool_changes_no_bit():
    alone = Cluster(3).run(rounds(1, plan_of(400_001, 3, "int8")))[0][0].values
    POOL.resize(3)
    try:
        np.testing.assert_array_equal(Cluster(3).run(rounds(1, plan_of(400_001, 3, "int8")))[0][0].values, alone)
    finally:
        POOL.resize(1)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("seats", [4, 16])
@pytest.mark.parametrize("run_key", [None, os.urandom(32)], ids=["plain", "encrypted"])
def test_a_worker_receives_two_models_less_its_share(redis_url, seats, run_key):
    size, run = 500_000, f"reduce{os.getpid()}-{next(RUNS)}"
    buses = [
        RedisBus(run, k, [redis_url] * seats, f"life-{k}", [p for p in range(seats) if p != k], 20, 20, run_key=run_key)
        for k in range(seats)
    ]
    assert_equal_means(Cluster(seats).run(rounds(2, plan_of(size, seats)), buses))
    for bus in buses:
        assert 1 <= bus.received_bytes / (2 * 4 * size * 2 * (seats - 1) / seats) < 1.02
        assert not bus.rejection_counts()


@pytest.mark.parametrize("rule", ["median", "trimmed_mean"])
def test_a_robust_rule_works_by_coordinate(rule):
    cluster, plan = Cluster(4), plan_of(SIZE, 4)
    rows = np.stack([values_of(0), values_of(1), values_of(2), 1e6 * values_of(3)])

    def job(worker, group):
        result = reduce_now(group, 1, encode_term(ErrorFeedback(SIZE), plan, rows[worker]))
        group.finish(1)
        return result.values

    for found in cluster.run(job, make=lambda bus: cluster.group(bus, unweighted(rule))):
        np.testing.assert_allclose(found, np.median(rows, axis=0), atol=1e-6)


def test_a_term_that_is_not_finite_is_left_out_of_all_chunks():
    cluster, plan = Cluster(3), plan_of(SIZE, 3)

    def job(worker, group):
        values = values_of(worker)
        values[-1] = np.nan if worker == 1 else values[-1]
        result = reduce_now(group, 1, encode_term(ErrorFeedback(SIZE), plan, values))
        group.finish(1)
        return [result], group.stats()["dropped"]

    found = cluster.run(job)
    assert_equal_means([results for results, _ in found])
    assert found[1][0][0].weights.keys() == {0, 2} and all(dropped == {"not_finite": 1} for _, dropped in found)


def test_a_sum_that_overflows_is_void_and_counted():
    cluster, plan = Cluster(2), plan_of(SIZE, 2)

    def job(worker, group):
        result = reduce_now(group, 1, encode_term(ErrorFeedback(SIZE), plan, np.full(SIZE, 3e38, np.float32)))
        group.finish(1)
        return result.values, group.stats()["dropped"]

    assert cluster.run(job, make=lambda bus: cluster.group(bus, unweighted("sum"))) == [(None, {"not_finite": 1})] * 2


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["bfloat16", "int8", "sign", "topk"])
def test_what_a_codec_drops_stays_with_the_sender_or_the_owner(codec):
    seats, count = 3, 4
    plan = plan_of(SIZE, seats, codec)

    def job(worker, group):
        feedback = ErrorFeedback(SIZE)
        means = [
            reduce_now(group, k, encode_term(feedback, plan, values_of(worker, k))).values for k in range(1, count + 1)
        ]
        group.finish(count)
        kept = feedback.residual / seats
        for span, residual in group.residuals.items():
            kept[span.start : span.stop] += residual
        return sum(means), kept

    found = Cluster(seats).run(job)
    produced = sum(mean_of(dict.fromkeys(range(seats), 1), round) for round in range(1, count + 1))
    assert all(np.array_equal(delivered, found[0][0]) for delivered, _ in found)
    np.testing.assert_allclose(found[0][0] + sum(kept for _, kept in found), produced, atol=1e-5)


# --- faults ---------------------------------------------------------------------------------------

# Of a round of four workers with eight chunks: a vote, six terms, two means, a vote and the decision.
WRITES = 11


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("loses_node", [False, True])
@pytest.mark.parametrize("write", range(WRITES + 1))
def test_the_survivors_of_a_death_at_any_write_get_equal_results(write, loses_node):
    cluster = Cluster(4, lease_s=2.0)
    buses = [cluster.bus(worker) for worker in range(4)]
    die_at_write(buses[1], write, lambda: loses_node and cluster.lose_node(1))
    plan = plan_of(400_000, 4)
    assert len(plan.chunks) == 8
    found = cluster.run(rounds(2, plan), buses)
    assert found.pop(1) is None
    assert_equal_means(found)
    assert found[0][1].weights.keys() == {0, 2, 3}
    if write < WRITES - 1:
        assert 1 not in found[0][0].weights
    elif not loses_node:
        assert 1 in found[0][0].weights


def test_a_second_death_during_the_repair_of_the_first():
    cluster = Cluster(5, lease_s=2.0)
    buses = [cluster.bus(worker) for worker in range(5)]
    # A vote, four terms and a mean; then a vote and the first of its terms in the next ballot.
    die_at_write(buses[0], 5, lambda: cluster.lose_node(0))
    die_at_write(buses[3], 8, lambda: cluster.lose_node(3))
    found = cluster.run(rounds(2, plan_of(SIZE, 5)), buses)
    assert [worker for worker, results in enumerate(found) if results is None] == [0, 3]
    assert_equal_means([results for results in found if results])


def on_first_read(bus, board, change):
    """Let `change` alter the first entry that this bus reads from a board."""
    gather, changes = bus.get_chunks, [change]

    def altered(*given):
        for query, entry in gather(*given):
            yield query, changes.pop()(entry) if changes and entry and query.board == board else entry

    bus.get_chunks = altered


@pytest.mark.parametrize("board", [TERMS_BOARD, MEANS_BOARD])
def test_a_chunk_that_is_corrupted_in_transit_is_read_again(board):
    cluster = Cluster(3)
    buses = [cluster.bus(worker) for worker in range(3)]
    on_first_read(buses[0], board, lambda entry: entry._replace(payload=b"\x7f" * 4 + entry.payload[4:]))
    found = cluster.run(rounds(1, plan_of(SIZE, 3)), buses)
    assert_equal_means(found)
    assert len(found[0][0].weights) == 3


@pytest.mark.slow
def test_chunks_that_a_node_has_lost_are_written_again():
    cluster = Cluster(3, lease_s=1.0)
    buses = [cluster.bus(worker) for worker in range(3)]
    put_chunks, lost = buses[2].put_chunks, [TERMS_BOARD]
    buses[2].put_chunks = lambda round, chunks, board: lost.pop() if lost else put_chunks(round, chunks, board)
    found = cluster.run(rounds(1, plan_of(SIZE, 3)), buses)
    assert_equal_means(found)
    assert len(found[0][0].weights) == 3 and any("write their chunks again" in line for line in cluster.lines)


def test_a_worker_with_invalid_chunks_is_left_out_and_learns_it():
    cluster, plans = Cluster(3), [plan_of(SIZE, 3), plan_of(SIZE, 3), plan_of(SIZE, 3)]
    buses = [cluster.bus(worker) for worker in range(3)]
    put_chunks, has_learnt = buses[2].put_chunks, threading.Event()
    # Each term is in the place of the other.
    buses[2].put_chunks = lambda round, chunks, board: put_chunks(
        round, [(1 - number, *entry) if board == TERMS_BOARD else (number, *entry) for number, *entry in chunks], board
    )
    one_round = Cluster(3).run(rounds(1, plans[0]))[0][0]

    def job(worker, group):
        term = encode_term(ErrorFeedback(SIZE), plans[worker], values_of(worker))
        if worker != 2:
            result = reduce_now(group, 1, term)
            assert 2 not in group.members()
            assert has_learnt.wait(30)
            group.finish(1)
            return [result]
        with pytest.raises(LeaseExpiredError, match="continued without"):
            reduce_now(group, 1, term)
        has_learnt.set()

    found = cluster.run(job, buses)[:2]
    assert_equal_means(found)
    assert found[0][0].weights.keys() == {0, 1} != one_round.weights.keys()


def test_a_stalled_wait_names_the_worker():
    cluster, has_ended = Cluster(2, stall_timeout_s=0.05), threading.Event()

    def job(worker, group):
        if worker:
            return has_ended.wait(30)
        with pytest.raises(StalledError, match="worker 1 to reach round 1"):
            reduce_now(group, 1, encode_term(ErrorFeedback(SIZE), plan_of(SIZE, 2), values_of(0)))
        has_ended.set()

    cluster.run(job)


@pytest.mark.slow
def test_a_restarted_worker_is_admitted_by_all_after_the_same_round():
    cluster, plan, last = Cluster(3, lease_s=1.0), plan_of(SIZE, 3), []
    # If worker 0's last vote were lost, the others would repeat round 2, and could admit it for round 3 already.
    has_decided = threading.Barrier(3, timeout=30)

    def live(worker, dies_after=None):
        bus = cluster.bus(worker)
        group, state, history = cluster.group(bus), {"sum": np.zeros(SIZE, np.float32)}, {}
        with cluster.live(bus, group) as (start, lease):
            round = group.start(start, 0, {"sum": SIZE}, lambda vectors, values: state.update(vectors))
            if worker:
                group.roster.stop(10**6)
            if start.kind == "join":
                assert group.roster.stop_at == 10**6
                last.append(round + 3)
                lease.joined(round)
            while round != dies_after and round not in last:
                round += 1
                result = reduce_now(group, round, encode_term(ErrorFeedback(SIZE), plan, values_of(worker, round)))
                state["sum"] = state["sum"] + result.values
                history[round] = tuple(result.weights)
                group.admit([result], round)
                group.serve(lambda: (state, {}))
                lease.progress(round)
                if round == 2:
                    has_decided.wait()
            if not dies_after:
                group.finish(round)
        return live(worker) if dies_after else (state["sum"], history)

    found = in_threads([lambda: live(0, dies_after=2), lambda: live(1), lambda: live(2)])
    assert all(np.array_equal(total, found[0][0]) for total, _ in found)
    assert found[1][1] == found[2][1] and found[1][1][3] == (1, 2)
    assert list(found[0][1].values()) == [(0, 1, 2)] * 3
