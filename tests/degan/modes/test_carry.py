"""What a joiner of federated rounds takes from its peers, and when that is refused; fleets in threads."""

import itertools
import threading

import numpy as np
import pytest
import torch

from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.errors import SettingsError
from degan.training.gan.gan_pair import GanPair
from degan.training.optim import names
from tests.support.federations import SHAPE, Fleet, experiment, stream
from tests.support.fleets import memory_buses


class FullyConnected(Fleet):
    def bus(self, bus, incarnation):
        return bus._hub.bus(bus.worker, tuple({0, 1, 2} - {bus.worker}), incarnation)


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("route", ["leader", "all_reduce"])
@pytest.mark.parametrize("state", ["carry", "keep"])
def test_a_joiner_has_the_outer_momentum_and_with_carry_a_peers_adam(route, state):
    run = {"steps": 10**6, "evaluate_every": 0, "snapshot_every": 0}
    settings = experiment(3, name="diloco", local_steps=1, route=route, optimiser_state=state, more={"run": run})
    fleet = FullyConnected(settings, memory_buses(3))
    moments = list(filter(names.is_moment, fleet.pairs[0].sizes))
    at_top, velocities, has_joined = {}, {}, threading.Event()

    def train(worker, mode, step):
        def next_batch():
            at_top[worker, step] = fleet.pairs[worker].state(moments)
            return stream(worker + step)()

        mode.step(step, next_batch, True)
        if mode.synchronise(step):
            velocities[worker, step] = mode.state()[0]["shared.velocity"].copy()

    def live(worker, _):
        mode = fleet.modes[worker]
        mode.begin([], {}, None)
        for step in itertools.count(1):
            train(worker, mode, step)
            if worker == 2 or has_joined.is_set():
                break
        mode.leave(is_together=False)
        mode.close()
        return live_again() if worker == 2 else None

    def live_again():
        fleet.pairs[2] = GanPair(settings, SHAPE, 2, torch.device("cpu"))
        try:
            mode = fleet.again(2)
            for step in itertools.count(mode.begin([], {}, None) + 1):
                train(2, mode, step)
                if (2, step) in at_top:
                    return step
        finally:
            has_joined.set()
            mode.leave(is_together=False)

    fleet.run(0, live)
    step = fleet.stats[2]
    assert velocities[2, step].any() and np.array_equal(velocities[2, step], velocities[0, step])
    vectors, counters = at_top[2, step]
    if state == "keep":
        assert not names.concatenate(vectors).any() and counters["generator"] == 0
    else:
        peers = [names.concatenate(at_top[peer, step][0]) for peer in (0, 1)]
        assert any(np.array_equal(names.concatenate(vectors), one) for one in peers)
        assert counters["generator"] == counters["discriminator"] == step - 1


@pytest.mark.parametrize("route", ["leader", "all_reduce"])
def test_the_carried_state_is_listed_and_counts_in_the_memory_of_a_node(route):
    keeping, carrying = (experiment(3, route=route, optimiser_state=state) for state in ("keep", "carry"))
    pair = GanPair(keeping, SHAPE, 0, torch.device("cpu"))

    assert assemble.needs(carrying, pair).redis_bytes - assemble.needs(keeping, pair).redis_bytes == 2 * 4 * pair.size
    assert ["optimiser state" in str(outgoing_of(one).describe()) for one in (keeping, carrying)] == [False, True]


@pytest.mark.parametrize(
    ("more", "mode"),
    [
        ({"security": {"study": "study-1"}}, {}),
        ({"privacy": {"secure_sum": 3}}, {}),
        ({"privacy": {"epsilon": 3}, "model": {"name": "private"}, "conditional": True}, {}),
        ({}, {"leader_trains": False}),
    ],
)
def test_carry_is_refused(more, mode):
    with pytest.raises(SettingsError, match="mode.optimiser_state"):
        experiment(3, optimiser_state="carry", more=more, **mode)
