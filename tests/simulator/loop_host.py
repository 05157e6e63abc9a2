"""A host that runs a training loop around `Averaging`. Its work and its life reach a joiner by `carry`."""

import copy
import itertools
from dataclasses import replace
from functools import partial

import numpy as np

from peers.averaging import Averaging
from peers.errors import PeersError
from tests.simulator.exchange_loop import ExchangeLoop
from tests.simulator.host import MAX_WEIGHT, Host
from tests.simulator.network import SimulatedBus
from tests.simulator.scenario import LEASE_S, TIMEOUT_S
from tests.simulator.scheduler import sleep

STEPS, CHECKPOINT_EVERY = 4, 3


class CrashError(Exception):
    """Ends a loop without a goodbye."""


class LoopHost(Host):
    """`passes` has the end, the round and the steps of each pass, in one list for each incarnation.

    `work` is that in its last model: as counted here, and as the product claims.
    """

    MODULES = ()

    def __init__(self, simulation, step_s, **place):
        super().__init__(simulation, step_s)
        self._place = place
        self.weight = 1 + self.number % 3 if simulation.scenario.is_weighted else 1
        # Its mean work in a round.
        self.pace = (2, 8, 8)[self.number] if simulation.scenario.varies_work else 1
        self._is_leaving = False
        self.mean = self.checkpoint = self.life = self.last_worker = self.work = None
        self.passes = []

    @staticmethod
    def install(simulation, patch):
        def begin(mean, *arguments, begin=Averaging._begin):
            before = mean._history.state()
            try:
                return begin(mean, *arguments)
            except PeersError:
                is_unchanged = not mean.has_joined or mean._history.state() == before
                simulation.check(
                    is_unchanged or not mean._life.lease.is_joining, "a failed join has changed the history"
                )
                raise

        patch.setattr(Averaging, "_begin", begin)
        patch.setattr("peers.averaging.RedisBus", partial(SimulatedBus, simulation.network))

    def work_in(self, round):
        return self.pace + (round + self.number) % 3 - 1 if self._simulation.scenario.varies_work else 1

    def wipe(self):
        self.checkpoint = None

    def leave(self):
        self._is_leaving = True

    @staticmethod
    def check_arithmetic(simulation, finished):
        simulation.ledger.check_reference()
        for host in {host.weights.tobytes(): host for host in finished if simulation.scenario.faults}.values():
            simulation.ledger.check_final(host.life, host.weights)

    def _main(self):
        simulation, scenario = self._simulation, self._simulation.scenario
        # Carried: the work in the model, and the number of the life that has last trained it.
        values, carried, state = copy.deepcopy(self.checkpoint) or (
            simulation.ledger.initial,
            np.array([0.0, -1]),
            None,
        )
        if scenario.begins_apart and state is None:
            values = values + simulation.ledger.pattern(self)
        self.has_diverged, self._is_leaving = not abs(values).max() < MAX_WEIGHT, False
        options = {"lease_s": LEASE_S, "timeout_s": TIMEOUT_S, "stall_timeout_s": scenario.stall_s}
        options |= scenario.options | self._place | {"weight": self.weight, "resume": state, "log": self.log}
        saved_work, program = carried[0], ExchangeLoop if "own" in options else Averaging
        try:
            with program("run", values=values, carry=[carried], **options) as self.mean:
                self.worker = self.last_worker = self.mean.worker
                self._begin_life(carried, saved_work)
                if state is not None and self.mean.round and not self.mean.has_joined and not self.has_diverged:
                    simulation.check_resume(state["history"]["work"], self.mean._history.work)
                self._train(self.mean, carried)
                self.mean.has_joined, self.work = False, (carried[0], self.mean._history.work)
                if scenario.trains_after_the_end:
                    self.mean.values += simulation.ledger.pattern(self)
            if self.mean.has_joined:
                self._begin_life(carried, 0)
            if self._is_leaving and self.round < simulation.last_round:
                return self.return_later()
            self.outcome, self.weights, self.joint_with = "finished", self.mean.values, self.mean.joint_with
        except CrashError:
            sleep(3.0)
            return self.boot()
        except PeersError as error:
            self.outcome = error
        return self.log(f"ends: {self.outcome!r}")

    def _begin_life(self, carried, work_before):
        ledger = self._simulation.ledger
        if self.mean.has_joined:
            self._simulation.check_join(0 if self.has_diverged else work_before, carried[0])
            self.has_diverged = False
            self.check_weights(self.mean.values)
        parent = ledger.lives[int(carried[1])] if carried[1] >= 0 else None
        self.life = ledger.begin_life(self, self.mean.round, parent, is_resumed=not self.mean.has_joined)
        carried[1] = len(ledger.lives) - 1
        self.passes.append([])

    def _train(self, mean, carried):
        simulation, ledger = self._simulation, self._simulation.ledger
        while mean.round < simulation.last_round and not self._is_leaving:
            void_rounds, before, bus = mean.void_rounds, carried[0], mean._bus
            one = ledger.begin_pass(self.life, mean.round + 1)
            steps = self._run_pass(mean, one)
            one.is_void = mean.void_rounds > void_rounds
            self.round = mean.round
            self.peers = () if mean.has_joined else mean.peers
            self.calm_rounds = 0 if mean.has_joined or one.is_void else self.calm_rounds + 1
            if mean._bus is not bus:
                self.joins += mean.has_joined
                self._begin_life(carried, before)
                self.life.passes |= {} if mean.has_joined else {mean.round: replace(one, round=mean.round)}
            else:
                carried[0] += simulation.work_of({mean.worker, *mean.peers})
                one.ended_s, one.weights = simulation.scheduler.now, mean.values.copy()
                one.means = ledger.lives_in_mean(self.life, mean.peers, mean.round)
                self.passes[-1].append((one.ended_s, mean.round, 0 if one.is_void else steps))
                simulation.check_round(self, one.is_void)
            if mean.round % CHECKPOINT_EVERY == 0 or mean.round == simulation.scenario.resumes_after:
                self.checkpoint = getattr(mean, "replica", mean.values).copy(), carried.copy(), mean.state()
            self.check_weights(mean.values)
            if mean.round == simulation.scenario.resumes_after:
                self.checkpoint[2].update(mean.exchange_state() if isinstance(mean, ExchangeLoop) else {})
                # The peers need this worker for their own last round.
                sleep(3.0)
                raise CrashError

    def _run_pass(self, mean, one):
        """Returns the number of steps."""
        mean.values += self._simulation.ledger.update(one)
        if "seconds" not in self._simulation.scenario.options:
            self._step(mean, one, STEPS)
            work = self.work_in(one.round)
            one.work *= work
            mean.average(work if self._simulation.scenario.varies_work else None)
            return STEPS
        round, bus = mean.round, mean._bus
        steps = itertools.takewhile(lambda _: mean.round == round and mean._bus is bus, mean.steps(round + 1))
        return sum(self._step(mean, one) for _ in steps)

    def _step(self, mean, one, count=1):
        mean.values *= self.compute(count)
        one.is_ruined = not abs(mean.values).max() < MAX_WEIGHT
        one.work += self.weight * count
        return count
