"""What a large model needs of an exchange: checkpoints without a barrier, a short outbox, and work part by part."""

import copy
import json
from dataclasses import replace

import numpy as np
import pytest

from peers.codecs.registry import CODECS
from peers.membership.start import Start
from peers.wire.header import decode_header
from tests.support.fleets import make_layout
from tests.support.lockstep import Lockstep, rules

SIZE, WORKERS, STEPS = 12, 3, 12
CHANGES = np.random.default_rng(3).standard_normal((STEPS + 1, WORKERS, SIZE)).astype(np.float32)


def fleet_of(monkeypatch, codec="float16", parts=4, fingerprint=bytes(8), first=None, **changes):
    options = rules(**{"slack": 2, "exchange": "parameters"} | changes)
    layout = make_layout(SIZE, parts, codec, may_be_whole=options.exchange == "parameters")
    return Lockstep(monkeypatch, WORKERS, replace(layout, fingerprint=fingerprint), SIZE, options, first=first)


def train(fleet, weights, steps, is_gradient=False):
    """Step the workers in turn; each step adds its change, or the combined gradient, to the weights."""
    for step in steps:
        for worker, exchange in enumerate(fleet.exchanges):
            if is_gradient:
                weights[worker] += exchange.exchange(CHANGES[step, worker].copy())
            else:
                weights[worker] += CHANGES[step, worker]
                exchange.exchange(weights[worker])


def saved(exchange):
    arrays, values = exchange.state()
    return copy.deepcopy(arrays), json.loads(json.dumps(values))


def resumed(monkeypatch, states, step, **settings):
    """New workers from these states, in a run whose fingerprint has changed."""
    fleet = fleet_of(monkeypatch, fingerprint=b"12345678", first=[], **settings)
    for worker, (exchange, state) in enumerate(zip(fleet.exchanges, states, strict=True)):
        exchange.load_state(*state)
        others = [peer for peer in range(WORKERS) if peer != worker]
        exchange.start(Start("together", step, fleet.incarnations(others)), step)
    fleet.deliver()
    return fleet


def rounds_in_outbox(fleet, worker):
    stream = fleet.hub.streams[worker, fleet.buses[worker].incarnation, -1]
    headers = [decode_header(header) for _, header, _ in stream.entries]
    return [header.r for header in headers if header.k == "part"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"codec": "raw", "parts": 1, "slack": 3},
        {"codec": "sign", "parts": 2},
        {"exchange": "gradients", "own": "delayed", "codec": "raw"},
        {"exchange": "gradients", "own": "delayed", "codec": "topk"},
    ],
)
def test_checkpoints_without_a_barrier_resume_bitwise_also_twice_in_a_row(monkeypatch, settings):
    is_gradient = "own" in settings
    expected = np.zeros((WORKERS, SIZE), np.float32)
    train(fleet_of(monkeypatch, **settings), expected, range(1, STEPS), is_gradient)

    weights = np.zeros((WORKERS, SIZE), np.float32)
    fleet = fleet_of(monkeypatch, **settings)
    for first, last in ((1, 5), (6, 6)):
        train(fleet, weights, range(first, last), is_gradient)
        # Nobody has the others' last round.
        fleet.deaf = set(range(WORKERS))
        train(fleet, weights, [last], is_gradient)
        fleet = resumed(monkeypatch, [saved(one) for one in fleet.exchanges], last, **settings)
    train(fleet, weights, range(7, STEPS), is_gradient)

    np.testing.assert_array_equal(weights, expected)
    assert fleet.dropped() == [{}] * WORKERS


def test_each_gradient_is_applied_once_whatever_had_arrived_at_the_checkpoint(monkeypatch):
    settings = {"exchange": "gradients", "reduce": "sum", "codec": "raw"}
    totals = np.zeros((WORKERS, SIZE), np.float32)
    fleet = fleet_of(monkeypatch, **settings)
    train(fleet, totals, range(1, 5), is_gradient=True)
    fleet.deaf = {1}
    train(fleet, totals, [5], is_gradient=True)
    fleet = resumed(monkeypatch, [saved(one) for one in fleet.exchanges], 5, **settings)
    train(fleet, totals, range(6, 9), is_gradient=True)
    totals += fleet.finish()

    np.testing.assert_allclose(totals, [CHANGES[1:9].sum(axis=(0, 1))] * WORKERS, atol=1e-5)
    assert fleet.dropped() == [{}] * WORKERS


@pytest.mark.parametrize(("replay_rounds", "oldest"), [(None, 1), (0, 7), (5, 6)])
def test_an_outbox_drops_the_rounds_that_every_peer_has_applied(monkeypatch, replay_rounds, oldest):
    """Before worker 0 publishes round 10, its peers have published round 9, and so have applied round 6."""
    fleet = fleet_of(monkeypatch, replay_rounds=replay_rounds)
    train(fleet, np.zeros((WORKERS, SIZE), np.float32), range(1, 11))
    assert rounds_in_outbox(fleet, 0) == list(range(oldest, 11))
    assert fleet.dropped() == [{}] * WORKERS


@pytest.mark.parametrize(("has_left", "oldest"), [(False, 3), (True, 8)])
def test_an_outbox_keeps_its_rounds_for_a_lost_peer_but_not_for_one_that_has_left(monkeypatch, has_left, oldest):
    fleet = fleet_of(monkeypatch, replay_rounds=0)
    weights = np.zeros((WORKERS, SIZE), np.float32)
    train(fleet, weights, range(1, 6))
    first = fleet.exchanges[0]
    for peer in (1, 2):
        first.roster.leave(peer, 5) if has_left else first.roster.drop(peer, "no lease")
    for _ in range(5):
        first.exchange(weights[0])
    assert rounds_in_outbox(fleet, 0) == list(range(oldest, 11))


@pytest.mark.parametrize("codec", ["raw", "float16", "int8"])
def test_parts_kept_encoded_and_a_flush_in_batches_change_no_bit_and_leave_an_empty_outbox(monkeypatch, codec):
    def final_weights():
        fleet = fleet_of(monkeypatch, codec)
        weights = np.zeros((WORKERS, SIZE), np.float32)
        train(fleet, weights, range(1, 6))
        fleet = resumed(monkeypatch, [saved(one) for one in fleet.exchanges], 5, codec=codec)
        train(fleet, weights, range(6, 9))
        fleet.together(lambda worker, exchange: exchange.exchange(weights[worker], lambda: True))
        return fleet, fleet.finish(lambda worker: weights[worker] + CHANGES[9, worker])

    monkeypatch.setattr(type(CODECS[codec]), "chunk_values", 2)
    _, expected = final_weights()
    monkeypatch.setattr("peers.exchange.parameters.MAX_DECODED_VALUES", 0)
    monkeypatch.setattr("peers.exchange.exchange.FLUSH_VALUES", 7)
    fleet, weights = final_weights()

    np.testing.assert_array_equal(weights, expected)
    assert [rounds_in_outbox(fleet, worker) for worker in range(WORKERS)] == [[]] * WORKERS
    assert fleet.dropped() == [{}] * WORKERS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "slack"),
    [*((name, 2) for name in ("float16", "bfloat16", "int8", "topk", "sign")), ("float16", None), ("bfloat16", None)],
)
def test_no_lossy_codec_loses_small_updates(monkeypatch, codec, slack):
    """Each update is a hundredth of bfloat16's resolution at 1."""
    layout = make_layout(SIZE, 2, codec, may_be_whole=True)
    weights = np.ones((2, SIZE), np.float32)
    fleet = Lockstep(monkeypatch, 2, layout, SIZE, rules(slack=slack, exchange="parameters"), weights[0])
    for _ in range(100):
        for worker, exchange in enumerate(fleet.exchanges):
            weights[worker] += np.float32(4e-5 * (1 + 2 * worker))
            exchange.exchange(weights[worker])
    # Without a bound, one worker may lack its last correction, which is a fraction of the resolution.
    error = 1e-5 if slack else {"float16": 2**-11, "bfloat16": 2**-8}[codec]
    np.testing.assert_allclose(np.subtract(fleet.finish(weights.__getitem__), 1), 100 * 8e-5, atol=error)


def test_a_completed_checkpoint_needs_no_peer_to_publish_again(monkeypatch):
    fleet, weights = fleet_of(monkeypatch), np.zeros((WORKERS, SIZE), np.float32)
    train(fleet, weights, range(1, 6))
    for exchange in fleet.exchanges:
        exchange.complete()
    second = resumed(monkeypatch, [saved(one) for one in fleet.exchanges], 5)
    assert [rounds_in_outbox(second, worker) for worker in range(WORKERS)] == [[]] * WORKERS

    expected = weights.copy()
    train(fleet, expected, range(6, 9))
    train(second, weights, range(6, 9))
    np.testing.assert_array_equal(weights, expected)
