"""A host that runs a training loop around `Averaging`. Its count of the work reaches a joiner by `carry`."""

import copy
import itertools
from functools import partial

import numpy as np

from peers.averaging import Averaging
from peers.errors import PeersError
from tests.simulator.host import Host
from tests.simulator.network import SimulatedBus
from tests.simulator.scenario import LEASE_S, TIMEOUT_S

STEPS, CHECKPOINT_EVERY = 4, 3


class LoopHost(Host):
    """`passes` has the end, the round and the steps of each pass, in one list for each incarnation."""

    MODULES = ()

    def __init__(self, simulation, step_s, **place):
        super().__init__(simulation, step_s)
        self._place = place
        self._noise = np.random.default_rng(len(simulation.hosts))
        self.mean = self.checkpoint = None
        self.passes = []

    @staticmethod
    def install(simulation, patch):
        patch.setattr("peers.averaging.RedisBus", partial(SimulatedBus, simulation.network))

    def wipe(self):
        self.checkpoint = None

    def _main(self):
        scenario = self._simulation.scenario
        values, work, state = copy.deepcopy(self.checkpoint) or (np.zeros(scenario.size), np.zeros(1), None)
        options = {"lease_s": LEASE_S, "timeout_s": TIMEOUT_S, "stall_timeout_s": scenario.stall_s}
        options |= scenario.options | self._place
        try:
            with Averaging("run", values=values, carry=[work], resume=state, log=self.log, **options) as self.mean:
                self.worker = self.mean.worker
                self._train(self.mean, work)
            self.outcome, self.weights, self.joint_with = "finished", self.mean.values, self.mean.joint_with
        except PeersError as error:
            self.outcome = error
        self.log(f"ends: {self.outcome!r}")

    def _train(self, mean, work):
        simulation = self._simulation
        self.passes.append([])
        while mean.round < simulation.last_round:
            void_rounds = mean.void_rounds
            before, steps = work[0], self._run_pass(mean)
            steps = steps if mean.void_rounds == void_rounds else 0
            self.round = mean.round
            self.peers = () if mean.has_joined else mean.peers
            self.calm_rounds = 0 if mean.has_joined or not steps else self.calm_rounds + 1
            if mean.has_joined:
                self.joins += 1
                self.passes.append([])
                simulation.check_join(before, work[0])
            else:
                work += simulation.work_of({mean.worker, *mean.peers})
                self.passes[-1].append((simulation.scheduler.now, mean.round, steps))
            if not self.has_diverged and mean.round % CHECKPOINT_EVERY == 0:
                self.checkpoint = mean.values.copy(), work.copy(), mean.state()
            self.check_weights(mean.values)

    def _run_pass(self, mean):
        """Returns the number of steps."""
        if "seconds" in self._simulation.scenario.options:
            round = mean.round
            return sum(
                self._step(mean) for _ in itertools.takewhile(lambda _: mean.round == round, mean.steps(round + 1))
            )
        self._step(mean, STEPS)
        mean.average()
        return STEPS

    def _step(self, mean, count=1):
        factor = self.compute(count)
        mean.values = factor * (
            mean.values + 0.02 * count * (self._noise.standard_normal(mean.values.size) - mean.values)
        )
        return count
