"""Runs a scenario: a training loop around `Averaging` on each host, the faults, and the invariants.

1. `joint_with` is never wrong. After a recovery all workers end with equal weights, where the mode promises that.
2. A worker gives up work only if it was in flight, or for a model with more.
3. `RECOVERY_S` after the last fault, every living worker averages with all others.
4. No healthy worker fails, has ruined weights, or waits for ever.

The work in each model is counted here, independently of the product, and reaches a joiner by `carry`.
"""

from __future__ import annotations

import copy
import itertools
import math
import random
from functools import partial

import numpy as np

from peers.averaging import Averaging
from peers.errors import PeersError, SetupError
from peers.vectors.pool import POOL
from tests.simulator.network import Network, SimulatedBus, SimulatedVisitor, url_of
from tests.simulator.scenario import LEASE_S, PASS_S, TIMEOUT_S
from tests.simulator.scheduler import Process, Scheduler, Task, current, installed, sleep

SIZE, STEPS, CHECKPOINT_EVERY = 12, 4, 3
STALL_S = 3 * LEASE_S
RECOVERY_S = 180.0
END_S = 400.0
# Besides the slack: the rounds during which two sides notice each other, and the lead that a larger side is given.
SPARE_ROUNDS = 6
MAX_WEIGHT = 100.0
TIMELINE_LINES = 40


class ViolationError(AssertionError):
    pass


class Host:
    """A machine with its program and its disk."""

    def __init__(self, simulation, step_s, place):
        self._simulation, self.step_s, self._place = simulation, step_s, place
        self.name = f"host{len(simulation.hosts)}"
        self._noise = np.random.default_rng(len(simulation.hosts))
        self.process = self.mean = self.checkpoint = self.outcome = None
        self.hangs_s = 0.0
        self.diverges = self.has_diverged = False
        self.peers, self.lines, self.joins = (), [], 0
        self.calm_rounds = 0

    @property
    def is_running(self):
        return self.outcome is None and not self.process.is_dead

    def boot(self):
        self.process = Process(self._simulation.scheduler, self.name)
        self.mean, self.outcome, self.peers = None, None, ()
        Task(self.process, self._main)

    def _log(self, line):
        self.lines.append(line)
        self._simulation.log(line)

    def _main(self):
        values, work, state = copy.deepcopy(self.checkpoint) or (np.zeros(SIZE), np.zeros(1), None)
        options = {"lease_s": LEASE_S, "timeout_s": TIMEOUT_S, "stall_timeout_s": STALL_S}
        options |= self._simulation.scenario.options | self._place
        try:
            with Averaging("run", values=values, carry=[work], resume=state, log=self._log, **options) as self.mean:
                self._train(self.mean, work)
            self.outcome = "finished"
        except PeersError as error:
            self.outcome = error
        self._log(f"ends: {self.outcome!r}")

    def _train(self, mean, work):
        simulation = self._simulation
        while mean.round < simulation.last_round:
            before = work[0]
            if "seconds" in simulation.scenario.options:
                round = mean.round
                for _ in itertools.takewhile(lambda _, round=round: mean.round == round, mean.steps(round + 1)):
                    self._step(mean)
            else:
                self._step(mean, STEPS)
                mean.average()

            self.peers = () if mean.has_joined else mean.peers
            self.calm_rounds = 0 if mean.has_joined else self.calm_rounds + 1
            if mean.has_joined:
                self.joins += 1
                simulation.check_join(before, work[0])
            else:
                work += simulation.work_of({mean.worker, *mean.peers})
            if not self.has_diverged and mean.round % CHECKPOINT_EVERY == 0:
                self.checkpoint = mean.values.copy(), work.copy(), mean.state()
            simulation.check(self.has_diverged or np.abs(mean.values).max() < MAX_WEIGHT, "ruined weights")

    def _step(self, mean, count=1):
        hangs_s, self.hangs_s = self.hangs_s, 0.0
        sleep(count * self.step_s + hangs_s)
        mean.values = mean.values + 0.02 * count * (self._noise.standard_normal(SIZE) - mean.values)
        if self.diverges:
            self.diverges, self.has_diverged = False, True
            mean.values *= 1e8


class Simulation:
    def __init__(self, scenario):
        self.scenario = scenario
        self.scheduler = Scheduler(scenario.seed)
        self.network = Network(self.scheduler, scenario.delay_s, scenario.bytes_per_s)
        self.last_round = scenario.last_round or math.inf
        self.hosts, self.timeline = [], []

    def run(self):
        """Raises ViolationError, with the end of the timeline."""
        with installed("peers.", "tests.support.memory_bus") as patch, np.errstate(all="ignore"):
            patch.setattr(POOL, "_executor", None)
            patch.setattr("os.urandom", random.Random(self.scenario.seed).randbytes)
            patch.setattr("peers.averaging.RedisBus", partial(SimulatedBus, self.network))
            patch.setattr("peers.session.enrolment.Visitor", partial(SimulatedVisitor, self.network))
            patch.setattr("peers.session.lease.this_host", lambda: current().process.identity)
            # These polls would take most of the CPU time.
            for name in ("session.rendezvous", "session.joining", "all_reduce.reducer"):
                patch.setattr(f"peers.{name}.POLL_S", 0.4)
            self.scheduler.run(self._direct)
        return self

    def log(self, line):
        if not self.scheduler.is_over:
            self.timeline.append(f"{self.scheduler.now:7.2f} {current().process.name}: {line}")

    def _direct(self):
        urls = [url_of(f"host{number}") for number in range(len(self.scenario.step_s))]
        for number, step_s in enumerate(self.scenario.step_s):
            self._add(step_s, worker=number, urls=urls)
        for fault in self.scenario.faults:
            Task(current().process, partial(self._strike, fault))
        sleep(max(fault.at_s + fault.seconds for fault in self.scenario.faults) + 1)

        if self.scenario.last_round is None:
            for host in self.hosts:
                host.calm_rounds = 0
            self._await(self._are_together, RECOVERY_S, "no recovery")
            self.last_round = max((host.mean.round for host in self._running()), default=0) + 2
        self._await(lambda: not self._running(), END_S, "no end")
        self._check_end()

    def _add(self, step_s, **place):
        self.hosts.append(Host(self, step_s, place))
        self.hosts[-1].boot()

    def _running(self):
        """A run that takes newcomers begins with two workers, so a single one rightly waits without a deadline."""
        hosts = [host for host in self.hosts if host.is_running]
        is_waiting = len(hosts) == 1 and hosts[0].mean is None and "max_workers" in self.scenario.options
        return [] if is_waiting else hosts

    # --- faults -------------------------------------------------------------------------------

    def _strike(self, fault):
        sleep(fault.at_s)
        self.log(f"{fault.kind} {fault.who} for {fault.seconds} s")
        getattr(self, fault.kind)(fault.seconds, *(self.hosts[number] for number in fault.who))

    def _hold(self, faults, keys, seconds):
        faults.update(keys)
        sleep(seconds)
        faults.subtract(keys)

    def kill(self, seconds, host):
        """The host is gone for good."""
        host.process.is_dead = True
        self.network.down[host.name] += 1

    def restart(self, seconds, host):
        """The program dies, and starts again from its checkpoint."""
        if host.is_running:
            host.process.is_dead = True
            sleep(seconds)
            host.boot()

    def wipe(self, seconds, host):
        """The host boots again, with an empty disk and an empty Redis."""
        if host.is_running:
            host.process.is_dead, host.checkpoint = True, None
            self.empty(seconds, host)
            host.boot()

    def suspend(self, seconds, host):
        host.process.suspend(seconds, stops_clock=True)
        self._hold(self.network.down, [host.name], seconds)

    def freeze(self, seconds, host):
        host.process.suspend(seconds, stops_clock=False)

    def hang(self, seconds, host):
        host.hangs_s = seconds

    def empty(self, seconds, host):
        self.network.node(host.name).empty()
        self._hold(self.network.down, [host.name], seconds)

    def cut(self, seconds, reader, writer):
        self._hold(self.network.cuts, [(reader.name, writer.name)], seconds)

    def partition(self, seconds, *side):
        pairs = itertools.permutations(self.hosts, 2)
        self._hold(self.network.cuts, [(a.name, b.name) for a, b in pairs if (a in side) != (b in side)], seconds)

    def diverge(self, seconds, host):
        host.diverges = True

    def newcomer(self, seconds, member):
        self._add(0.5, worker=None, urls=[url_of(f"host{len(self.hosts)}")], join=url_of(member.name))

    def guest(self, seconds, member):
        """A newcomer without a Redis."""
        self._add(0.5, worker=None, urls=[], join=url_of(member.name))

    # --- invariants ---------------------------------------------------------------------------

    def check(self, holds, what):
        if not holds:
            self.log(what)
            raise ViolationError("\n".join([what, str(self.scenario), *self.timeline[-TIMELINE_LINES:]]))

    def work_of(self, workers):
        """The work of these workers in one round."""
        if "seconds" not in self.scenario.options:
            return len(workers)
        return sum(PASS_S / host.step_s for host in self.hosts if host.mean and host.mean.worker in workers)

    def check_join(self, before, after):
        in_flight = (self.scenario.options["slack"] + SPARE_ROUNDS) * self.work_of(range(len(self.hosts)))
        self.check(after >= before - in_flight, f"lost work: {before:g} fell to {after:g}")

    def _are_together(self):
        workers = {host.mean and host.mean.worker for host in self._running()}
        # The latest average may be of a round before the last fault.
        least = 2 * self.scenario.options["slack"] + 4
        return all(host.calm_rounds >= least and {host.mean.worker, *host.peers} == workers for host in self._running())

    def _await(self, is_done, timeout_s, what):
        deadline = self.scheduler.now + timeout_s
        while not is_done():
            self.check(self.scheduler.now < deadline, what)
            sleep(1.0)

    def _check_end(self):
        for host in self.hosts:
            if isinstance(host.outcome, PeersError):
                self.check(self._may_fail(host), f"a healthy worker failed: {host.outcome}")
        options, is_calm = self.scenario.options, self.scenario.last_round is None
        for one, other in itertools.permutations([host for host in self.hosts if host.outcome == "finished"], 2):
            are_equal = np.array_equal(one.mean.values, other.mean.values)
            self.check(are_equal or other.mean.worker not in one.mean.joint_with, "a false claim")
            if self.scenario.is_stream and is_calm:
                self.check(other.mean.worker in one.mean.joint_with, "different models")
            elif is_calm and (options["route"], options["slack"]) == ("all_reduce", 0):
                self.check(are_equal, "different models")

    def _may_fail(self, host):
        """A worker may miss the end of the run. A start may be refused if another fault keeps the peers away."""
        is_refused = host.mean is None and len(self.scenario.faults) > 1
        return isinstance(host.outcome, SetupError) and (is_refused or self.scenario.last_round is not None)
