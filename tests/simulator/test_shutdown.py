"""All hosts shut down, with their Redis, in the middle of a step. The workers save alone, and resume by themselves."""

import numpy as np
import pytest

from launch.placement import checkpoints_of
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.scheduler import sleep
from tests.simulator.simulation import Simulation
from tests.support.tiers import release_except

pytestmark = pytest.mark.slow
NOTICE_S, LAST_STEP = 12.0, 18
REDUCED = {"route": "all_reduce"}
STREAM = {"name": "streaming_diloco", "local_steps": 2, "parts": 2, "slack": 2}
LEADER = {"name": "federated", "local_steps": 2, "fraction": 1.0}
GRADIENTS = {"name": "partial_exchange", "exchange": "gradients", "parts": 2, "slack": 1, "codec": "int8"}
GOSSIP = {"name": "gossip", "local_steps": 2, "graph": {"kind": "ring"}}
MODES = {
    "stream": STREAM,
    "reduced stream": STREAM | REDUCED,
    "leader": LEADER | {"codec": "float16"},
    "diloco": LEADER | {"name": "diloco"},
    "reduced rounds": LEADER | REDUCED,
    "weights": GRADIENTS | {"exchange": "parameters"},
    "lookahead": GRADIENTS | {"own": "lookahead"},
    "reduced gradients": GRADIENTS | {"own": "delayed"} | REDUCED,
    "gossip": GOSSIP | {"codec": "int8"},
    "stale gossip": GOSSIP | {"slack": 2},
    "multi-discriminator": {"name": "multi_discriminator"},
}


class Shutdown(Simulation):
    """`trained` and `saved` have each host's last step before the shutdown, and its newest checkpoint after it."""

    def shutdown(self, seconds):
        self.trained = [host.round for host in self.hosts]
        for host in self.hosts:
            host.leave()
        self._hold(self.network.down, [host.name for host in self.hosts], NOTICE_S)
        self.saved = [max(checkpoints_of(self.folder / f"w{host.number}"), default=0) for host in self.hosts]
        for host in self.hosts:
            host.process.is_dead, host.outcome = True, None
            host.lines.clear()
            self.network.node(host.name).empty()
        for host in self.hosts:
            host.boot()
            sleep(0.3)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("seed", release_except(range(4), 0))
@pytest.mark.parametrize("name", MODES)
def test_a_shutdown_loses_no_finished_step(name, seed):
    mode, random = MODES[name], np.random.default_rng(seed)
    step_s = tuple(random.permutation([0.5, 0.3, 0.4, 0.2, 0.25][: 3 + seed % 3]) / mode.get("local_steps", 1))
    faults = [Fault(random.uniform(10, 20), "shutdown", (), NOTICE_S + 3)]
    run = Shutdown(
        Scenario(mode, tuple(map(float, step_s)), faults, seed, last_round=LAST_STEP, bus={"on_isolation": "stop"})
    ).run()

    assert min(run.trained) > 1 and all(np.subtract(run.trained, run.saved) <= 1) and max(run.saved) >= min(run.trained)
    for host in run.hosts:
        start = next(line for line in host.lines if line.startswith(("begins at", "joins at")))
        assert host.outcome == "finished" and int(start.split()[3].rstrip(";")) >= min(run.trained), run.timeline
    if run.scenario.has_history and name != "multi-discriminator":
        assert all(np.array_equal(host.weights, run.hosts[0].weights) for host in run.hosts)
