"""Runs a scenario: a program on each host, the faults, and the invariants.

1. `joint_with` is never wrong. After a recovery all workers end with equal weights, where the mode promises that.
2. A worker gives up work only if it was in flight, or for a model with more.
3. `RECOVERY_S` after the last fault, every living worker averages with all others, in rounds that are not void.
4. No healthy worker fails, has ruined weights, or waits for ever.

The work in each model is counted here, independently of the product.
"""

from __future__ import annotations

import itertools
import math
import random
import tempfile
from functools import partial
from pathlib import Path

import numpy as np

from degan.core.worker.isolation import IsolatedError
from degan.errors import UsageError
from peers.errors import AbsentError, SetupError
from peers.vectors.pool import POOL
from tests.simulator.host import MAX_WEIGHT
from tests.simulator.loop_host import LoopHost
from tests.simulator.network import Network, SimulatedVisitor, url_of
from tests.simulator.scenario import PASS_S
from tests.simulator.scheduler import Scheduler, Task, current, installed, sleep

RECOVERY_S = 180.0
END_S = 400.0
# Besides the slack: the rounds during which two sides notice each other, and the lead that a larger side is given.
SPARE_ROUNDS = 6
# The length of a run of whole workers is a setting, so it has these rounds after the last fault.
CALM_ROUNDS = 32
TIMELINE_LINES = 40


class ViolationError(AssertionError):
    pass


class Simulation:
    def __init__(self, scenario):
        self.scenario = scenario
        self.scheduler = Scheduler(scenario.seed)
        self.network = Network(self.scheduler, scenario.delay_s, scenario.bytes_per_s)
        self.last_round = scenario.last_round or math.inf
        self.hosts, self.timeline = [], []
        self._struck_before_reset = set()
        self._program = LoopHost
        if scenario.has_workers:
            from tests.simulator.worker_host import WorkerHost

            self._program = WorkerHost
            self.last_round = scenario.last_round or int(scenario.calm_at_s / (4 * min(scenario.step_s))) + CALM_ROUNDS

    def run(self, folder=None):
        """`folder` keeps the workers' run folder. Raises ViolationError, with the end of the timeline."""
        modules = "peers.", "tests.support.memory_bus", *self._program.MODULES
        with tempfile.TemporaryDirectory() as scratch, installed(*modules) as patch, np.errstate(all="ignore"):
            self.folder = folder or Path(scratch) / "run"
            patch.setattr(POOL, "_executor", None)
            patch.setattr("os.urandom", random.Random(self.scenario.seed).randbytes)
            self._program.install(self, patch)
            patch.setattr("peers.membership.enrolment.Visitor", partial(SimulatedVisitor, self.network))
            patch.setattr("peers.membership.lease.this_host", lambda: current().process.identity)
            # These polls would take most of the CPU time.
            for name in (
                "membership.rendezvous",
                "membership.join",
                "membership.enrolment",
                "membership.digests",
                "all_reduce.reducer",
            ):
                patch.setattr(f"peers.{name}.POLL_S", max(0.4, self.scenario.options.get("seconds", 0) / 15))
            self.scheduler.run(self._direct)
        return self

    def log(self, line):
        if not self.scheduler.is_over:
            line = line.replace(str(self.folder), "run")
            self.timeline.append(f"{self.scheduler.now:7.2f} {current().process.name}: {line}")

    def _direct(self):
        urls = [url_of(f"host{number}") for number in range(len(self.scenario.step_s))]
        for number, step_s in enumerate(self.scenario.step_s):
            self._add(step_s, worker=number, urls=urls)
        for fault in self.scenario.faults:
            Task(current().process, partial(self._strike, fault))
        sleep(self.scenario.calm_at_s + 1)

        if self.scenario.last_round is None:
            for host in self.hosts:
                host.calm_rounds = 0
            self._await(self._are_together, RECOVERY_S, "no recovery")
            self.last_round = max((host.round for host in self._running()), default=0) + 2
        self._await(
            lambda: not self._running(), END_S + self.last_round * self.scenario.options.get("seconds", 0), "no end"
        )
        self._check_end()

    def _add(self, step_s, **place):
        self.hosts.append(self._program(self, step_s, **place))
        self.hosts[-1].boot()

    def _running(self):
        """Where a run begins with two workers, a single one rightly waits without a deadline."""
        hosts = [host for host in self.hosts if host.is_running]
        is_waiting = len(hosts) == 1 and not hosts[0].calm_rounds and self.scenario.begins_with_two
        return [] if is_waiting else hosts

    # --- faults -------------------------------------------------------------------------------

    def _strike(self, fault):
        sleep(fault.at_s)
        self.log(f"{fault.kind} {fault.who} for {fault.seconds} s")
        self._struck_before_reset |= {
            one for one in self.hosts if one.is_running and one.has_diverged and not one.joins
        }
        getattr(self, fault.kind)(fault.seconds, *(self.hosts[number] for number in fault.who))

    def _hold(self, faults, keys, seconds):
        faults.update(keys)
        sleep(seconds)
        faults.subtract(keys)

    def kill(self, seconds, host):
        """The host is gone for good."""
        host.process.is_dead, host.killed_at_s = True, self.scheduler.now
        self.network.down[host.name] += 1

    def replace(self, seconds, host):
        """A newcomer of the same speed joins through the newest member."""
        self.kill(seconds, host)
        self.newcomer(
            seconds, [one for one in self.hosts if one.is_running and one.worker is not None][-1], host.step_s
        )

    def restart(self, seconds, host):
        """The program dies, and starts again from its checkpoint."""
        if host.is_running:
            host.process.is_dead = True
            sleep(seconds)
            host.boot()

    def wipe(self, seconds, host):
        """The host boots again, with an empty disk and an empty Redis."""
        if host.is_running:
            host.process.is_dead = True
            host.wipe()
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

    def thin(self, seconds, member):
        """A newcomer whose link needs so long for the values."""
        self.network.thin[f"host{len(self.hosts)}"] = 4 * self.scenario.size / seconds
        self.newcomer(seconds, member)

    def starve(self, seconds, host):
        self.network.starved[host.name] = seconds

    def diverge(self, seconds, host):
        host.diverges = True

    def newcomer(self, seconds, member, step_s=0.5):
        self._add(step_s, worker=None, urls=[url_of(f"host{len(self.hosts)}")], join=url_of(member.name))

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
        return sum(PASS_S / host.step_s for host in self.hosts if host.worker in workers)

    def check_join(self, before, after):
        in_flight = (self.scenario.slack + SPARE_ROUNDS) * self.work_of(range(len(self.hosts)))
        self.check(
            not self.scenario.has_history or after >= before - in_flight, f"lost work: {before:g} fell to {after:g}"
        )

    def _are_together(self):
        workers = {host.worker for host in self._running()}
        # The latest average may be of a round before the last fault.
        least = 2 * self.scenario.slack + 4
        self.check(not any(host.outcome == "finished" for host in self.hosts), "no recovery before the end")
        return all(
            host.calm_rounds >= least and set(host.peers) == workers & self.scenario.peers_of(host.worker)
            for host in self._running()
        )

    def _await(self, is_done, timeout_s, what):
        deadline = self.scheduler.now + timeout_s
        while not is_done():
            self.check(self.scheduler.now < deadline, what)
            sleep(1.0)

    def _check_end(self):
        for host in self.hosts:
            if isinstance(host.outcome, Exception):
                self.check(self._may_fail(host), f"a healthy worker failed: {host.outcome}")
            elif host.outcome == "finished":
                self.check(abs(host.weights).max() < MAX_WEIGHT, "a diverged worker was not reset")
        is_calm = self.scenario.last_round is None
        for one, other in itertools.permutations([host for host in self.hosts if host.outcome == "finished"], 2):
            are_equal = np.array_equal(one.weights, other.weights)
            self.check(are_equal or other.worker not in one.joint_with, "a false claim")
            if is_calm and self.scenario.ends_equal:
                self.check(are_equal, "different models")
            if is_calm and self.scenario.compares_weights:
                self.check(other.worker in one.joint_with, "equal models were not compared")

    def _may_fail(self, host):
        """A worker may miss the end of the run, or end alone. A start may be refused if peers are away."""
        if self.scenario.has_workers and f"{host.name} has not answered" in str(host.outcome):
            # Unlike `Averaging`, a worker waits for its own Redis only for `connect_timeout_s`.
            return True
        if host in self._struck_before_reset and not host.joins and isinstance(host.outcome, AbsentError):
            # It has diverged, and a second fault has kept it from new weights. It must not continue with its own.
            return True
        kinds, is_calm = [fault.kind for fault in self.scenario.faults], self.scenario.last_round is None
        is_refused = host.worker is None and (len(kinds) > 1 or "thin" in kinds)
        peers = [one for one in self.hosts if one.worker in self.scenario.peers_of(host.worker)]
        is_alone = self.scenario.has_workers and not any(one.outcome == "finished" for one in peers)
        is_alone &= any(one.process.is_dead or one is not host and one.outcome != "finished" for one in self.hosts)
        is_explained = isinstance(host.outcome, SetupError | UsageError | IsolatedError)
        return is_explained and (is_refused or is_alone or not is_calm)
