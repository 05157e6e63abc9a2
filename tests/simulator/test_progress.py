"""Promise P4, and a second fault after a join, in whole workers under a virtual clock."""

import itertools
import re

import pytest

from peers.bus.redis.client import SOCKET_TIMEOUT_S
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.simulation import Simulation
from tests.simulator.test_workers import GOSSIP, LEADER, REDUCED, STREAM, WEIGHTS, simulated
from tests.simulator.worker_host import STEPS

pytestmark = pytest.mark.slow
GRADIENTS = WEIGHTS | {"exchange": "gradients", "own": "lookahead"}
MODES = {"gradients": GRADIENTS, "all_reduce": WEIGHTS | REDUCED, "stream": STREAM, "leader": LEADER, "gossip": GOSSIP}
STEP_S, LEASE_S = 0.25, 16.0
# For the step itself, and the intervals at which leases are renewed and read.
MARGIN_S = 2.0


class Timed(Simulation):
    """Records when each host ends a step."""

    def __init__(self, scenario):
        super().__init__(scenario)
        self.steps_at_s = [[] for _ in scenario.step_s]

    def check_round(self, host, is_void=False):
        super().check_round(host, is_void)
        self.steps_at_s[host.number].append(self.scheduler.now)

    def longest_pause_s(self, host):
        return max(b - a for a, b in itertools.pairwise(self.steps_at_s[host.number]))


@pytest.mark.parametrize("fault", ["kill", "crash", "freeze"])
@pytest.mark.parametrize("mode", MODES)
def test_a_dead_or_frozen_worker_blocks_the_others_only_until_its_lease_expires(mode, fault):
    faults = [Fault(4.5, fault, (2,), 3 * LEASE_S)]
    scenario = Scenario(
        MODES[mode], (STEP_S / STEPS,) * 3, faults, last_round=20, bus={"min_peers": 1, "lease_s": LEASE_S}
    )
    simulation = Timed(scenario).run()

    # If the whole host is silent, the request for its lease must time out first.
    limit_s = LEASE_S + (SOCKET_TIMEOUT_S if fault == "kill" else 0)
    for host in simulation.hosts[:2]:
        assert (host.outcome, host.round, host.joins) == ("finished", 20, 0)
        assert 5 < simulation.longest_pause_s(host) < limit_s + MARGIN_S
    assert any(
        re.match(r"waiting for .*workers? (0, 1, )?2 .*\(5 s so far", line) for line in simulation.hosts[0].lines
    )


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("fault", ["crash", "empty"])
@pytest.mark.parametrize("mode", MODES)
def test_a_certain_death_blocks_the_others_for_less_than_two_seconds(mode, fault):
    """Worker 0 leads, if any does."""
    faults, bus = [Fault(4.5, fault, (0,), LEASE_S / 2)], {"min_peers": 1, "lease_s": LEASE_S}
    scenario = Scenario(MODES[mode], (STEP_S / STEPS,) * 3, faults, last_round=20, bus=bus, sees_deaths=True)
    simulation = Timed(scenario).run()
    for host in simulation.hosts[1:]:
        assert (host.outcome, host.round, host.joins) == ("finished", 20, 0)
        assert any(line.startswith("worker 0 is gone") for line in host.lines)
        assert simulation.longest_pause_s(host) < 2 + STEP_S


@pytest.mark.parametrize("deprived", [(2,), (0, 1)], ids=["the joiner", "the others"])
def test_replicas_stay_equal_if_a_dying_workers_last_part_splits_a_joiner_from_the_others(deprived):
    cuts = [(40, "cut", (reader, 3), 4) for reader in deprived]
    hosts = simulated(GRADIENTS, (6, "freeze", (2,), 14), *cuts, (43, "kill", (3,)), step_s=(0.5,) * 4, last_round=32)
    assert hosts[0].replica is not None and hosts[0].replica == hosts[1].replica == hosts[2].replica
    assert [host.joins for host in hosts[:3]] == [0, 0, 2]
