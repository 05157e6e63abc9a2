"""Without a staleness bound: workers step in a drawn order, and each step is compared with plain NumPy."""

import copy

import numpy as np
import pytest

from peers.codecs.base import round_trip
from peers.codecs.registry import CODECS
from peers.membership.start import Start
from peers.vectors.partition import Schedule
from tests.support.blocks import tiny_blocks
from tests.support.fleets import make_layout
from tests.support.lockstep import Lockstep, rules

SIZE, WORKERS, ROUNDS = 11, 3, 6


@pytest.mark.slow
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("codec", ["raw", "int8"])
@pytest.mark.parametrize("seed", range(2))
@tiny_blocks("peers")
def test_a_part_moves_towards_each_peers_part_of_the_same_round_on_arrival(monkeypatch, seed, codec, parts):
    """`weights += (theirs - own published) / n`. Halfway, all resume in exchanges with other initial weights."""
    rng = np.random.default_rng(seed)
    layout, options = make_layout(SIZE, parts, codec, may_be_whole=True), rules(slack=None, exchange="parameters")
    origin = rng.standard_normal(SIZE, np.float32)
    fleet, weights = Lockstep(monkeypatch, WORKERS, layout, SIZE, options, origin), np.tile(origin, (WORKERS, 1))

    for first in (0, ROUNDS):
        # By worker and round: as the peers have decoded it, and with the worker's own corrections since.
        published, corrected, applied = [{} for _ in weights], [{} for _ in weights], set()
        for worker in rng.permutation(np.repeat(range(WORKERS), ROUNDS)):
            round = first + len(published[worker]) + 1
            part = slice(*Schedule(SIZE, parts).slice(round))
            weights[worker] += rng.standard_normal(SIZE, np.float32)
            published[worker][round] = origin[part] + round_trip(CODECS[codec], weights[worker, part] - origin[part])
            corrected[worker][round] = published[worker][round].copy()

            expected = weights[worker].copy()
            for peer in sorted(set(range(WORKERS)) - {worker}):
                for due in [one for one in published[peer] if one <= round and (worker, peer, one) not in applied]:
                    applied.add((worker, peer, due))
                    change = (published[peer][due] - corrected[worker][due]) / WORKERS
                    expected[slice(*Schedule(SIZE, parts).slice(due))] += change
                    for later in range(due + parts, round + 1, parts):
                        corrected[worker][later] += change
            np.testing.assert_allclose(fleet.exchanges[worker].exchange(weights[worker]), expected, atol=1e-5)

        states = [copy.deepcopy(exchange.state()) for exchange in fleet.exchanges]
        fleet = Lockstep(monkeypatch, WORKERS, layout, SIZE, options, first=[])
        for worker, exchange in enumerate(fleet.exchanges):
            exchange.load_state(*states[worker])
            peers = [peer for peer in range(WORKERS) if peer != worker]
            exchange.start(Start("together", first + ROUNDS, fleet.incarnations(peers)), first + ROUNDS)


@pytest.mark.parametrize("codec", ["raw", "float16"])
def test_a_slow_sender_publishes_each_gradient_although_the_caller_reuses_its_array(monkeypatch, codec):
    fleet = Lockstep(monkeypatch, 2, make_layout(SIZE, 1, codec), SIZE, rules(slack=None, reduce="sum"))
    fleet.senders[0].is_slow = True
    gradient = np.empty(SIZE, np.float32)
    for value in (1, 10, 100):
        gradient[:] = value
        fleet.exchanges[0].exchange(gradient)
    fleet.senders[0].drain(0.0)
    assert fleet.exchanges[1].exchange(np.zeros(SIZE, np.float32)).tolist() == [111] * SIZE
