"""Runs a scenario: a program on each host, the faults, and the invariants.

1. `joint_with` is never wrong. After a recovery all workers end with equal weights, where the mode promises that.
2. A worker gives up work only if it was in flight, or for a model with more.
3. `RECOVERY_S` after the last fault, every living worker averages with all others, in rounds that are not void.
4. No healthy worker fails, has ruined weights, or waits for ever. Nobody adopts ruined weights.
5. The arithmetic is right; see `tests.simulator.ledger`. A round is void only if a fault can explain that.
6. A worker does not train on with fewer peers than `min_peers`, nor alone with `on_isolation: stop`.
7. After a request to stop, all stop at the same step.
8. A single fault costs no bystander its model, and a short one costs nobody's. The claimed work is about right.
9. Workers that were stopped one by one resume from the newest step. No run ends with an earlier run's model.
10. Workers that end together have one last step and, where the mode promises it, equal replicas, whatever the faults.

The work in each model, and who can reach whom, are recorded here, independently of the product.
"""

import itertools
import math
import random
import shutil
import tempfile
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from degan.core.job.isolation import IsolatedError
from degan.errors import UsageError
from peers.bus.redis.client import SOCKET_TIMEOUT_S
from peers.errors import SetupError, StalledError
from peers.vectors.pool import POOL
from tests.simulator.host import MAX_WEIGHT
from tests.simulator.ledger import Ledger
from tests.simulator.loop_host import LoopHost
from tests.simulator.network import Network, SimulatedVisitor, url_of
from tests.simulator.scenario import LEASE_S, PASS_S, TIMEOUT_S
from tests.simulator.scheduler import Event, Process, Scheduler, Task, current, installed, sleep

RECOVERY_S = 180.0
END_S = 400.0
# Besides the slack: the rounds during which two sides notice each other, and the lead that a larger side is given.
SPARE_ROUNDS = 6
TIMELINE_LINES = 40
# A worker has noticed a loss after so long.
NOTICE_S = LEASE_S + SOCKET_TIMEOUT_S + 2
WATCHER_START_S = 0.6
# After one of these faults, all members still read the same terms.
CLEAN_FAULTS = {"restart", "slow_join", "hang", "newcomer", "guest", "diverge", "nan"}
# These excuse no failure of a whole worker, even if all fail alike.
ORDERLY_FAULTS = {"stop", "stop_in_turn", "outage_at_estimate"}


class ViolationError(AssertionError):
    pass


class Simulation:
    def __init__(self, scenario):
        self.scenario = scenario
        self.scheduler = Scheduler(scenario.seed)
        self.network = Network(self.scheduler, scenario.delay_s, scenario.bytes_per_s)
        self.last_round = scenario.last_round or math.inf
        self.hosts, self.timeline = [], []
        self.ledger = Ledger(scenario, self.check)
        # By reader and peer: when the peer last ran, and could be reached.
        self._reached_at_s = {}
        self._earlier_models, self._is_stopped = [], False
        self.program = LoopHost
        if scenario.has_workers:
            from tests.simulator.worker_host import WorkerHost

            self.program = WorkerHost
            rounds = int(scenario.calm_at_s / (4 * min(scenario.step_s))) + scenario.calm_rounds
            self.last_round = scenario.last_round or rounds
        self.steps = self.last_round

    def run(self, folder=None):
        """`folder` keeps the workers' run folder. Raises ViolationError, with the end of the timeline."""
        modules = "peers.", "tests.support.memory_bus", *self.program.MODULES
        with tempfile.TemporaryDirectory() as scratch, installed(*modules) as patch, np.errstate(all="ignore"):
            self.folder = folder or Path(scratch) / "run"
            patch.setattr(POOL, "_executor", None)
            patch.setattr("os.urandom", random.Random(self.scenario.seed).randbytes)
            self.program.install(self, patch)
            patch.setattr("peers.membership.enrolment.Visitor", partial(SimulatedVisitor, self.network))
            patch.setattr("peers.membership.lease.this_host", lambda: current().process.identity)
            # Leases and logs hold the pid. Process 1 is alive like this one, and is the same in every replay.
            patch.setattr("peers.membership.lease.os", SimpleNamespace(getpid=lambda: 1))
            # These polls would take most of the CPU time.
            for name in (
                "membership.rendezvous",
                "membership.join",
                "membership.enrolment",
                "membership.digests",
                "all_reduce.reducer",
            ):
                patch.setattr(f"peers.{name}.POLL_S", max(0.4, self.scenario.options.get("seconds", 0) / 15))
            patch.setattr("peers.session.reader.MIN_IDLE_POLL_S", 1.0)
            self.scheduler.run(self._direct)
        return self

    def log(self, line):
        if not self.scheduler.is_over:
            line = line.replace(str(self.folder), "run")
            self.timeline.append(f"{self.scheduler.now:7.2f} {current().process.name}: {line}")

    def _add_planned(self):
        urls = [url_of(f"host{number}") for number in range(len(self.scenario.step_s))]
        for number, step_s in enumerate(self.scenario.step_s):
            self._add(step_s, worker=number, urls=urls)

    def _finish_earlier_run(self):
        """It trains another model, as on other data, and only what it leaves in Redis remains."""
        self._add_planned()
        for host in self.hosts:
            host.drift = 1e-3
        self._await(lambda: all(host.outcome == "finished" for host in self.hosts), END_S, "no end of the first run")
        self._earlier_models = [host.weights for host in self.hosts]
        self.hosts.clear()
        shutil.rmtree(self.folder)

    def _direct(self):
        if self.scenario.is_second_run:
            self._finish_earlier_run()
        self._add_planned()
        for fault in self.scenario.faults:
            Task(current().process, partial(self._strike, fault))
        Task(current().process, self._watch_links)
        sleep(self.scenario.calm_at_s + 1)
        self._await(lambda: not self._is_stopped, END_S, "no stop")

        if self.scenario.last_round is None:
            for host in self.hosts:
                host.calm_rounds = 0
            # A worker that lacks `min_peers` for good ends after its stall timeout.
            self._await(
                self._are_together,
                RECOVERY_S + (self.scenario.stall_s if self.scenario.min_peers else 0),
                "no recovery",
            )
            self.last_round = max((host.round for host in self._running()), default=0) + 2
        # On a thin link a round takes as long as its transfer.
        round_s = self.scenario.options.get("seconds", 0) + 4 * self.scenario.size / self.scenario.bytes_per_s
        # Workers that have missed the end wait for `min_peers` one after the other.
        stalls_s = len(self.hosts) * self.scenario.stall_s if self.scenario.min_peers else 0
        self._await(lambda: not self._running(), END_S + stalls_s + self.last_round * round_s, "no end")
        self._check_end()

    def _add(self, step_s, **place):
        self.hosts.append(self.program(self, step_s, **place))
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

    def crash(self, seconds, host):
        """Unlike `kill`, this leaves the host's Redis running."""
        host.process.is_dead = True
        if self.scenario.sees_deaths:
            Task(Process(self.scheduler, host.name), partial(self._release_leases, host.process))

    def _release_leases(self, process):
        sleep(WATCHER_START_S)
        for bus in process.watched:
            bus.release_lease()

    def restart(self, seconds, host):
        """The program dies, and starts again from its checkpoint."""
        if host.is_running:
            self.crash(seconds, host)
            sleep(seconds)
            host.boot()

    def slow_join(self, seconds, host):
        """A restart whose download spans several rounds."""
        self.network.late_states[host.name] = iter([1.0, 9.0])
        self.restart(seconds, host)

    def failed_join(self, seconds, host):
        """A restart whose first state is damaged."""
        self.network.late_states[host.name] = iter([None])
        self.restart(seconds, host)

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
        if self.scenario.sees_deaths:
            Task(current().process, partial(self._hold, self.network.ended, [host.name], seconds))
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
        host.factor = 1e8

    def nan(self, seconds, host):
        host.factor = math.nan

    def blackout(self, seconds, host):
        """All programs die, and start again from their checkpoints."""
        for one in self.hosts:
            Task(current().process, partial(self.restart, seconds, one))

    def leave(self, seconds, host):
        """The program says goodbye, and is started again."""
        host.away_s = seconds
        host.leave()

    def stop(self, seconds, host):
        """A whole worker is asked to stop the run. Each is started again, when the others have had time to stop."""
        for one in self.hosts:
            one.away_s = 20 + seconds
        host.stop()

    def stop_in_turn(self, seconds, *hosts):
        """Ctrl-C in one terminal after the other. Then all workers are started again, in any order."""
        self._is_stopped = True
        for host in hosts:
            host.leave()
            sleep(seconds / len(hosts))
        self._await(lambda: not any(host.is_running for host in hosts), END_S, "no stop")
        newest = max(host.round for host in hosts)
        for host in self.scheduler.random.sample(hosts, len(hosts)):
            # With `begin_with`, the first workers may begin before they have seen the newest checkpoint.
            host.least_start = 0 if self.scenario.bus.get("begin_with", len(hosts)) < len(hosts) else newest
            host.boot()
            sleep(self.scheduler.random.uniform(0, 2))
        self._is_stopped = False

    def outage_at_estimate(self, seconds, host):
        """The host is cut off just as all begin their next estimate of the last step."""
        outage = Event()
        for one in self.hosts:
            one.awaited_outage = outage
        while any(one.awaited_outage for one in self._running()):
            sleep(0.1)
        outage.set()
        self.partition(seconds, host)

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
        if self.scenario.varies_work:
            return sum(self.hosts[worker].pace for worker in workers)
        if "seconds" not in self.scenario.options:
            return len(workers)
        return sum(PASS_S / host.step_s for host in self.hosts if host.worker in workers)

    def check_join(self, before, after):
        in_flight = (self.scenario.slack + SPARE_ROUNDS) * self.work_of(range(len(self.hosts)))
        self.check(
            not self.scenario.has_history or after >= before - in_flight, f"lost work: {before:g} fell to {after:g}"
        )

    def check_resume(self, saved, claimed):
        """Workers that resume together may go back a few rounds, but keep their claim of the work."""
        self.check(claimed > 0 or not saved, f"forgotten work: the checkpoint had {saved:g}")

    def _watch_links(self):
        while self.scenario.min_peers or self.scenario.bus.get("on_isolation") == "stop":
            for reader, peer in itertools.permutations(self.hosts, 2):
                is_open = not self.network.down[peer.name] and not self.network.cuts[reader.name, peer.name]
                is_up = peer.is_running and peer.process.resumes_at <= self.scheduler.now
                # A peer that has said goodbye is not lost, and a newcomer may publish on any node.
                if (is_open and is_up) or peer.stops or peer.number >= len(self.scenario.step_s):
                    self._reached_at_s[reader, peer] = self.scheduler.now
            sleep(1.0)

    def check_round(self, host, is_void=False):
        scenario = self.scenario
        is_clean = CLEAN_FAULTS.issuperset(scenario.kinds) and len(set(scenario.kinds) - {"newcomer", "guest"}) <= 1
        if (
            is_void
            and is_clean
            and scenario.kinds.count("restart") <= 1
            and not scenario.is_aligning(host.round - host.life.since)
        ):
            self.check(False, "a void round without a cause")

        needed, grace_s = scenario.min_peers, NOTICE_S
        if not needed and scenario.bus.get("on_isolation") == "stop" and host.has_had_peers:
            needed, grace_s = 1, NOTICE_S + TIMEOUT_S + 4 * host.step_s
        host.has_had_peers |= bool(host.peers)
        if needed and not any(one.outcome == "finished" for one in self.hosts):
            since_s = self.scheduler.now - grace_s
            count = sum(self._reached_at_s.get((host, peer), 0) > since_s for peer in self.hosts if peer is not host)
            host.lonely_rounds = host.lonely_rounds + 1 if count < needed else 0
            self.check(host.lonely_rounds <= scenario.slack + 2, f"training with {count} of {needed} required peers")

    def _are_together(self):
        # Ruined workers that find no sound one do not recover.
        if all(host.has_diverged for host in self._running()):
            return True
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
        is_calm = self.scenario.last_round is None or not self.scenario.faults
        finished = [host for host in self.hosts if host.outcome == "finished"]
        sound = [host for host in finished if abs(host.weights).max() < MAX_WEIGHT]
        for host in finished:
            is_excused = host.has_diverged and not (is_calm and sound)
            self.check(host in sound or is_excused, "a worker has finished with ruined weights")
            is_earlier = any(np.array_equal(host.weights, model) for model in self._earlier_models)
            self.check(not is_earlier, "the model of an earlier run")
        if self.scenario.has_workers:
            self._check_workers(sound, is_calm)
        if self.scenario.kinds == ["stop"] and is_calm:
            stops = [host.stops for host in self.hosts]
            self.check(stops[0] and stops.count(stops[0]) == len(stops), f"no common stop: {stops}")
        self.program.check_arithmetic(self, sound)
        if is_calm and len(self.scenario.faults) == 1 and self.scenario.has_history and not self.scenario.has_workers:
            self._check_single_fault(sound)

        # Unlike a whole worker, a loop resumes with its newest replica, and not with that of the common round.
        began_apart = "own" in self.scenario.options and self.ledger.has_joint_resume()
        for one, other in itertools.permutations(sound, 2):
            are_equal = np.array_equal(one.weights, other.weights)
            self.check(are_equal or other.worker not in one.joint_with, "a false claim")
            if is_calm and self.scenario.ends_equal and not began_apart:
                self.check(are_equal, "different models")
            if is_calm and self.scenario.compares_weights:
                self.check(other.worker in one.joint_with, "equal models were not compared")

    def _check_workers(self, finished, is_calm):
        scenario = self.scenario
        for one, other in itertools.combinations(finished, 2):
            if scenario.kinds == ["outage_at_estimate"]:
                self.check(one.lengths == other.lengths, "a short outage has split the run's length")
                self.check(not one.joins and not other.joins, "a needless join")
            if is_calm and scenario.has_equal_replicas:
                # A final comparison could hide that they have trained apart.
                self.check(one.replica == other.replica, "different replicas at the last step")
                is_compared = any(line.startswith("the final weights equal") for line in one.lines)
                self.check(is_compared, "equal replicas were not compared")
            if scenario.ends_equal and one.worker in other.peers and other.worker in one.peers:
                self.check(np.array_equal(one.weights, other.weights), "different models of workers that end together")

    def _check_single_fault(self, finished):
        scenario = self.scenario
        for host in finished if "seconds" not in scenario.options and "own" not in scenario.options else ():
            if scenario.kinds == ["slow_join"] and host.number in scenario.faults[0].who:
                # It carries the count of its admission, and the rounds have continued during its download.
                continue
            counted, claimed = host.work
            margin = 0.2 * counted + (2 * scenario.slack + 3) * self.work_of(range(len(self.hosts)))
            self.check(abs(claimed - counted) <= margin, f"a false claim of work: {claimed:g} for {counted:g}")

        joiners = {host.number for host in self.hosts if host.joins}
        for fault in scenario.faults:
            if fault.kind in ("freeze", "hang", "cut", "partition") and fault.seconds <= LEASE_S / 4:
                self.check(not joiners, f"a needless join of {joiners}")
            # A partition is a contest, which two workers win against one that is not much faster.
            is_even = len(self.hosts) > 2 * len(fault.who) == 2 and max(scenario.step_s) < 1.4 * min(scenario.step_s)
            # But if its last gradients reach only one of the two, their replicas differ.
            is_even &= "own" not in scenario.options and (not scenario.varies_work or fault.who == (0,))
            # If it ends as the leases expire, some links return in time, which is a broken link and no contest.
            is_even &= fault.kind != "partition" or not 0.75 * LEASE_S < fault.seconds <= LEASE_S
            if fault.kind in CLEAN_FAULTS | {"leave"} or (fault.kind in ("partition", "freeze") and is_even):
                self.check(joiners <= set(fault.who), f"a bystander has lost its model: {joiners}")

    def _may_fail(self, host):
        """A worker may miss the end of the run, or end alone. A start may be refused if peers are away."""
        if self.scenario.has_workers and f"{host.name} has not answered" in str(host.outcome):
            # Unlike `Averaging`, a worker waits for its own Redis only for `connect_timeout_s`.
            return True
        kinds, is_calm = self.scenario.kinds, self.scenario.last_round is None or not self.scenario.faults
        if self.scenario.has_workers and is_calm and ORDERLY_FAULTS.issuperset(kinds) and not self.scenario.min_peers:
            return False
        if host.has_diverged and len(kinds) > 1 and isinstance(host.outcome, SetupError | UsageError | IsolatedError):
            # A second fault has kept it from new weights. It must not continue with its own.
            return True
        others = [one for one in self.hosts if one is not host]
        is_stalled = isinstance(host.outcome, StalledError) or "min_peers" in str(host.outcome)
        if self.scenario.min_peers and is_stalled:
            return not is_calm or sum(one.outcome == "finished" for one in others) < self.scenario.min_peers
        if self.scenario.bus.get("on_isolation") == "stop" and isinstance(host.outcome, IsolatedError):
            return not is_calm or any(one.kind == "kill" or one.seconds > LEASE_S for one in self.scenario.faults)
        is_refused = host.worker is None and (len(kinds) > 1 or "thin" in kinds)
        peers = [one for one in self.hosts if one.worker in self.scenario.peers_of(host.worker)]
        is_alone = self.scenario.has_workers and not any(one.outcome == "finished" for one in peers)
        is_alone &= any(one.process.is_dead or (one is not host and one.outcome != "finished") for one in self.hosts)
        is_explained = isinstance(host.outcome, SetupError | UsageError | IsolatedError)
        return is_explained and (is_refused or is_alone or not is_calm)
