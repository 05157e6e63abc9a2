"""Whole workers with `run.minutes`, and faults that strike while they estimate the last step."""

from functools import partial

import numpy as np
import pytest

from degan.core.job.budget import BudgetPoll
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.scheduler import Task, current, sleep
from tests.simulator.simulation import Simulation
from tests.support.tiers import release_except

pytestmark = pytest.mark.slow
GRADIENTS = {"name": "partial_exchange", "exchange": "gradients", "own": "lookahead", "parts": 2, "slack": 1}
GRADIENTS |= {"codec": "int8", "updates": "alternating"}
MODES = {
    "gradients": GRADIENTS,
    "all_reduce": GRADIENTS | {"route": "all_reduce"},
    "federated": {"name": "federated", "local_steps": 1, "fraction": 1.0},
    "gossip": {"name": "gossip", "local_steps": 1, "graph": {"kind": "ring"}},
}
SETTINGS = {"run": {"minutes": 0.5}, "keep_local": ["discriminator"], "optimiser": {"schedule": "linear"}}


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("lags", [False, True])
@pytest.mark.parametrize("mode", release_except(MODES, "gradients"))
def test_a_short_outage_during_an_estimate_leaves_one_length(mode, lags, monkeypatch):
    simulation = Simulation(Scenario(MODES[mode], (0.5, 0.3), [], last_round=500, settings=SETTINGS))
    decide = BudgetPoll.decide
    arrived, lengths = [], {}

    def decide_apart(poll, step, *arguments):
        if len(arrived) < 2 and bool(arguments[0].lag) == lags:
            arrived.append(poll)
            while len(arrived) < 2:
                sleep(0.1)
            Task(current().process, partial(simulation.partition, 2, simulation.hosts[0]))
            sleep(0.2)
        length = decide(poll, step, *arguments)
        lengths.setdefault(step, set()).add(length)
        return length

    monkeypatch.setattr(BudgetPoll, "decide", decide_apart)
    one, other = simulation.run().hosts
    assert len(arrived) == 2 and {len(chosen) for chosen in lengths.values()} == {1}
    assert one.round == other.round and not one.joins and not other.joins and simulation.scheduler.now < 36
    assert mode == "gossip" or np.array_equal(one.weights, other.weights)


@pytest.mark.costly
def test_the_sides_of_a_graph_that_have_estimated_apart_return_to_one_length():
    faults = [Fault(22.3, "partition", (0,), 25)]
    settings = SETTINGS | {"run": {"minutes": 2}}
    scenario = Scenario(MODES["gossip"], (0.5, 0.4, 0.3), faults, seed=245, last_round=500, settings=settings)
    simulation = Simulation(scenario).run()
    assert len({host.round for host in simulation.hosts}) == 1 and simulation.scheduler.now < 126
