"""Drawn lives of a run that is started by hand: hosts die, disks fill up, the user edits `peers`, and goes back.

Each host has its own folder and its own copy of the file, which has a recipe, and runs `degan worker` itself. One
worker evaluates for all, and the validation distance is a known function of the step.
"""

import io
import os
import random

import numpy as np
import pytest
import yaml

import degan.settings
import degan.worker.__main__ as worker_command
from degan.core.job.process.origin import ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.job.setup import Setup
from degan.core.job.workload import Evaluation
from degan.metrics.metric import Metric
from degan.reports.sections.faults import fault_sentences
from degan.storage.artifacts.checkpoints import read
from degan.storage.runs import choice, events, set_aside
from degan.storage.runs.disk import bytes_of
from degan.storage.runs.folder import read_run
from degan.storage.runs.images import grids_in
from degan.storage.runs.model_steps import steps_in
from degan.storage.runs.snapshots import snapshots_of
from launch.placement import checkpoints_of
from launch.status import folder as status
from tests.simulator.host import Host
from tests.simulator.network import SimulatedBus, url_of
from tests.simulator.scenario import LEASE_S, Scenario
from tests.simulator.scheduler import current, sleep
from tests.simulator.simulation import END_S, Simulation
from tests.simulator.worker_host import WorkerHost
from tests.support.disks import SmallDisks

pytestmark = pytest.mark.slow
FIRST_SEED = int(os.environ.get("DEGAN_FIRST_SEED", 0))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("DEGAN_HOST_LISTS", 4)))
EVERY, BEST, STEP_S = 4, 8, 1.0
FILE = {
    "name": "run",
    "device": "cpu",
    "connect_timeout_s": 60,
    "recipe": "photos",
    "recipe_exchange": "update_parts",
    "data": {"name": "gaussian-ring", "split": {"kind": "iid"}, "batch_size": 4, "validation": 0.1},
    "model": {"name": "mlp", "latent": 2, "hidden": 4},
    "mode": {"name": "partial_exchange"},
    "bus": {"lease_s": LEASE_S},
}
RUN = {
    "log_every": 2,
    "evaluate_every": EVERY,
    "checkpoint_every": EVERY,
    "snapshot_every": EVERY,
    "keep_checkpoints": 2,
}


class Screen(io.StringIO):
    def __init__(self, host):
        super().__init__()
        self._host = host

    def write(self, text):
        if text.strip():
            self._host.log(text.rstrip())


class Machine(Host):
    """A host that outlives the worker numbers. `outcome` is the exit code of its latest command."""

    MODULES = WorkerHost.MODULES

    def __init__(self, simulation):
        super().__init__(simulation, STEP_S)
        self.run = simulation.folder / self.name / "run"
        self.run.parent.mkdir(parents=True)

    @staticmethod
    def install(simulation, patch):
        def here():
            return next(host for host in simulation.hosts if host.process is current().process)

        def begin_step(workload, step, rate_share):
            here().steps.append(step)

        def next_batch(workload, next_batch=Setup.next_batch):
            here().shard = set(workload.shard.indices)
            sleep(STEP_S)
            return next_batch(workload)

        def measure(workload, validates):
            step = max(here().steps, default=0)
            return Evaluation([], Metric("fd", 100.0 + 10 * abs(step - BEST), 0.0))

        patch.setattr("degan.core.runtime.connect.RedisBus", lambda **named: SimulatedBus(simulation.network, **named))
        patch.setattr("degan.core.job.home.lock", lambda *_: io.StringIO())
        patch.setattr("degan.core.job.describe.server_version", lambda *_: (None, None))
        patch.setattr("degan.core.job.progress.WorkerProgress.start", lambda *_: None)
        patch.setattr("degan.core.job.process.cores.Cores.share", lambda *_: None)
        patch.setattr("os.fsync", lambda file: None)
        patch.setattr(degan.settings.Experiment, "evaluates_once", True)
        patch.setattr(Setup, "fakes", lambda _: np.zeros((8, 8), np.uint8))
        simulation.disks = SmallDisks(patch)
        patch.setattr(Setup, "begin_step", begin_step)
        patch.setattr(Setup, "next_batch", next_batch)
        patch.setattr(Setup, "measure", measure)

    def start(self, hosts, steps, *options):
        file = self.run.with_name("experiment.yaml")
        peers = [url_of(host.name) for host in hosts]
        file.write_text(yaml.safe_dump(FILE | {"peers": peers, "run": RUN | {"steps": steps}}))
        number = [str(hosts.index(self))] if self in hosts else []
        self._argv = [*number, "--config", str(file), "--out", str(self.run), *options]
        self.home = self.run / f"w{number[0] if number else len(hosts)}"
        self.signals, self.steps = Signals(), []
        self.lines.clear()
        self.boot()

    def _main(self):
        origin = ProcessContext(signals=ThreadSignals(self.signals), stream=Screen(self))
        self.outcome = worker_command.main(self._argv, origin)

    @property
    def newest(self):
        return read(max(checkpoints_of(self.home).values()))

    def has_said(self, text):
        return any(text in line for line in self.lines)


class ByHand(Simulation):
    """Runs `story`, a function of this object."""

    def __init__(self, story, seed=0):
        super().__init__(Scenario({"name": "partial_exchange"}, (STEP_S,), [], seed))
        self.program, self._story = Machine, story

    def _direct(self):
        self._story(self)

    def machines(self, count):
        for _ in range(count):
            self.hosts.append(Machine(self))
        return self.hosts[len(self.hosts) - count :]

    def start(self, hosts, steps, *options):
        for host in self.scheduler.random.sample(hosts, len(hosts)):
            host.start(hosts, steps, *options)
            sleep(self.scheduler.random.uniform(0, 2))

    def reach(self, hosts, step):
        self._await(lambda: all(max(host.steps, default=0) >= step for host in hosts), END_S, f"no step {step}")

    def end(self, hosts):
        self._await(lambda: not any(host.is_running for host in hosts), END_S, "no end")
        self.check(all(host.outcome == 0 for host in hosts), "a worker has failed")

    def stop(self, hosts):
        hosts[0].signals.is_together = True
        self.end(hosts)


def edited(draw, run, hosts, dead):
    """The list after the user has removed, replaced, added and moved hosts. At least two remain."""
    kept = [run.machines(1)[0] if host is dead and draw.random() < 0.3 else host for host in hosts]
    kept = [host for host in kept if host is not dead]
    for host in run.machines(draw.choice([1, 2] if len(kept) < 3 else [0, 1])):
        kept.insert(draw.choice([0, len(kept), len(kept)]), host)
    return kept


def go_back(run, hosts, step, last):
    """Stop, and resume from an earlier checkpoint after `step`, if the disks have left one that all hosts have."""
    run.reach(hosts, step + 2 * EVERY + 1)
    run.stop(hosts)
    newest = hosts[0].newest.step
    run.check(all(shown_step(host) == newest for host in hosts), "the status names another step")
    common = set.intersection(*(set(checkpoints_of(host.home)) for host in hosts))
    back = min(one for one in common if one > step)
    before = {host: (run.disks.used(host.run), set(checkpoints_of(host.home))) for host in hosts}
    for host in hosts:
        host.start(hosts, last, "--resume", str(checkpoints_of(host.home)[back]))
    run.reach(hosts, back + 1)

    for host, (used_bytes, saved) in before.items():
        run.check(host.steps[0] == back + 1, "the run has not gone back")
        if all(one % EVERY for one in host.steps):
            shown = [*steps_in(host.run), *grids_in(host.run), *grids_in(host.home)]
            run.check(max(shown) == back, "an abandoned step is offered")
            run.check(run.disks.used(host.run) == used_bytes, "going back has deleted something")
            run.check(saved <= {*checkpoints_of(host.home), *set_aside.steps_of(host.home)}, "a checkpoint is lost")
    return back


def shown_step(host):
    workers = next(status.snapshots(host.run, is_watched=False)).plain["workers"]
    return next(one["step"] for one in workers if f"w{one['worker']}" == host.home.name)


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_run_outlives_any_change_of_its_hosts(tmp_path, seed):
    def story(run):
        draw, hosts = random.Random(seed), run.machines(3)
        run.start(hosts, 100)
        step, first_hosts, troubles = BEST + 1, hosts, random.Random(f"troubles {seed}")
        for _ in range(draw.randint(1, 2)):
            run.reach(hosts, step)
            if dead := draw.choice([hosts[0], hosts[0], hosts[-1], None]):
                run.kill(0, dead)
            living = [host for host in hosts if host is not dead]
            run.reach(living, step + 2 * EVERY)
            run.stop(living)
            saved = living[0].newest
            if dead:
                said = f"{1 / len(hosts):.0%} of the training data (the shard of worker {hosts.index(dead)} "
                run.check(all(host.has_said(said) for host in living), "data has dropped out unnoticed")
                run.check(said in "".join(events.warnings_of(living[0].home)), "the summary omits lost data")
                run.check(said in "".join(fault_sentences(read_run(living[0].run))), "the report omits lost data")

            hosts, step = edited(draw, run, hosts, dead), saved.step + EVERY
            one_bytes = bytes_of(max(checkpoints_of(living[0].home).values()))
            for host in troubles.sample(hosts, troubles.randint(1, 2)):
                run.disks.sizes.setdefault(host.run, int(troubles.uniform(2.8, 5) * one_bytes))
            run.start(hosts, saved.step + 8 * EVERY, "--resume", "latest")
            run.reach(hosts, saved.step + 1)
            run.check(all(host.steps[0] == saved.step + 1 for host in living), "a step is lost")
            if troubles.random() < 0.7:
                step = go_back(run, hosts, saved.step, saved.step + 8 * EVERY) + EVERY

        run.end(hosts)
        for host in set(hosts).intersection(first_hosts):
            is_small = host.run in run.disks.sizes
            run.check(is_small or EVERY in snapshots_of(host.home), "the snapshots are lost with a host")
        for host in hosts:
            final = host.newest
            rates = [one.agreed["optimiser.generator_lr"] for one in (final, saved)]
            run.check(rates[0] == rates[1], "other rates")
            run.check(final.values["history"]["identity"] == saved.values["history"]["identity"], "another history")
            shared = [name for name in final.model if name.startswith("generator.")]
            run.check(all(final.model[name].equal(hosts[0].newest.model[name]) for name in shared), "other weights")
            run.check(choice.from_checkpoint(final.values).best == BEST, "the best round is lost")
        run.check(all(BEST in checkpoints_of(host.home) for host in hosts), "the best checkpoint is lost")
        best = [read(checkpoints_of(host.home)[BEST]).model[shared[0]] for host in hosts]
        # Between two exchanges of a part, the replicas are only close.
        run.check(all(one.allclose(best[0], atol=0.01) for one in best), "another best model")
        run.check(not any(one.equal(final.model[shared[0]]) for one in best), "the final model as the best")

    ByHand(story, seed).run(tmp_path)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("dies_at", "extension", "options"),
    [
        (6, ("--minutes", "0.2"), ("--minutes", "0.2", "--set", "bus.begin_with=2")),
        (6, ("--minutes", "0.2"), ()),
        (None, ("--minutes", "0.2"), ()),
        (None, ("--set", "run.steps=20"), ("--minutes", "5")),
        (2, ("--minutes", "0.2"), ("--set", "bus.begin_with=2")),
    ],
    ids=str,
)
def test_a_host_that_has_missed_an_extension_takes_the_final_model(tmp_path, dies_at, extension, options):
    def story(run):
        hosts = (late, *others) = run.machines(3)
        run.start(hosts, 10)
        if dies_at:
            run.reach(hosts, dies_at)
            late.process.is_dead = True
        run.end(others if dies_at else hosts)
        for host in others:
            host.start(hosts, 10, "--resume", "latest", "--set", "bus.begin_with=2", *extension)
        run.end(others)

        late.start(hosts, 10, "--resume", "latest", *options)
        run.end([late])
        taken, final = late.newest, others[0].newest
        shared = [name for name in final.model if name.startswith("generator.")]
        assert not late.steps and taken.step == final.step > 10
        assert all(taken.model[name].equal(final.model[name]) for name in shared)

    ByHand(story).run(tmp_path)


@pytest.mark.costly
def test_a_host_that_has_missed_the_end_joins_an_extension_although_it_starts_first(tmp_path):
    def story(run):
        hosts = (late, *others) = run.machines(3)
        run.start(hosts, 10)
        run.reach(hosts, 6)
        late.process.is_dead = True
        run.end(others)
        for host in hosts:
            host.start(hosts, 10, "--resume", "latest", "--minutes", "0.2")
            sleep(20)
        run.end(hosts)
        assert late.steps[-1] == others[0].newest.step > 10

    ByHand(story).run(tmp_path)


@pytest.mark.costly
def test_a_named_checkpoint_goes_back_although_redis_has_the_final_model(tmp_path):
    def story(run):
        hosts = run.machines(2)
        run.start(hosts, 12)
        run.end(hosts)
        for host in hosts:
            host.start(hosts, 12, "--resume", str(host.home / "checkpoints/000008"))
        run.end(hosts)
        assert all(host.steps == [9, 10, 11, 12] for host in hosts)

    ByHand(story).run(tmp_path)


@pytest.mark.parametrize(
    "options", [(), ("--set", "bus.begin_with=2"), ("--set", "mode={name: gossip, graph: {kind: ring}}")], ids=str
)
def test_nobody_trains_if_a_host_with_checkpoints_has_the_number_of_an_empty_one(tmp_path, options):
    def story(run):
        hosts = run.machines(4)
        run.start(hosts, 2, *options)
        run.end(hosts)
        for host in hosts[1:]:
            host.run = host.run.with_name("empty")
        # The hosts 0 and 1 swap their numbers.
        hosts[0].run, hosts[1].run = hosts[1].run, hosts[0].run
        run.start(hosts, 8, "--resume", "latest", *options)
        run._await(lambda: not any(host.is_running for host in hosts), END_S, "no end")
        run.check(all(host.outcome == 2 and not host.steps for host in hosts), "a rival run")
        run.check(all(host.has_said("would begin the run again") for host in hosts), "no cause")

    ByHand(story).run(tmp_path)


@pytest.mark.costly
def test_the_survivors_divide_a_lost_shard_and_resume_with_their_own(tmp_path):
    def story(run):
        hosts, batches = run.machines(3), ("--set", "data.batch_size=512")
        run.start(hosts, 100, *batches)
        run.reach(hosts, 2)
        own = [host.shard for host in hosts]
        hosts[2].signals.is_leaving = True
        run._await(lambda: all(host.has_said("is drawn again") for host in hosts[:2]), END_S, "no division")
        run.stop(hosts[:2])
        assert hosts[0].shard | hosts[1].shard == set().union(*own) and hosts[0].shard.isdisjoint(hosts[1].shard)

        last = max(hosts[0].steps)
        run.start(hosts, 100, *batches, "--resume", "latest")
        run.reach(hosts, last + 6)
        run.stop(hosts)
        assert [host.shard for host in hosts] == own

    ByHand(story).run(tmp_path)


@pytest.mark.parametrize(
    ("mode", "trainers"),
    [
        ("{name: federated, leaders: 1, local_steps: 1, fraction: 1.0}", (0, 1, 2)),
        ("{name: federated, leaders: 1, local_steps: 1, fraction: 1.0, leader_trains: false}", (1, 2)),
    ],
    ids=["leader trains", "leader idles"],
)
def test_workers_that_follow_only_their_leader_divide_a_lost_shard_too(tmp_path, mode, trainers):
    def story(run):
        hosts = run.machines(4)
        run.start(hosts, 100, "--set", "data.batch_size=512", "--set", f"mode={mode}")
        run.reach(hosts, 2)
        own = {one: hosts[one].shard for one in (*trainers, 3)}
        hosts[3].signals.is_leaving = True
        run._await(lambda: all(hosts[one].has_said("is drawn again") for one in trainers), END_S, "no division")
        run.stop(hosts[:3])
        taken = [hosts[one].shard - own[one] for one in trainers]
        assert set().union(*taken) == own[3] and sum(map(len, taken)) == len(own[3])

    ByHand(story).run(tmp_path)


def test_a_newcomer_takes_the_runs_rates_and_the_shard_of_a_lost_host(tmp_path):
    def story(run):
        room, hosts = ("--set", "bus.max_workers=6"), run.machines(3)
        run.start(hosts, 100, *room)
        run.reach(hosts, 2)
        run.stop(hosts)
        # The rates of four workers are not those that the run has kept.
        hosts += run.machines(1)
        run.start(hosts, 100, *room, "--resume", "latest")
        run.reach(hosts, 12)
        run.kill(0, hosts[2])
        run._await(lambda: hosts[0].has_said("nobody draws 25%"), END_S, "no warning")
        (newcomer,) = run.machines(1)
        newcomer.start(hosts, 100, "--join", url_of("host0"), "--redis", url_of(newcomer.name))
        run._await(lambda: len(newcomer.steps) > 4, END_S, "no join")
        run.stop([newcomer, *hosts[:2], hosts[3]])
        assert newcomer.shard == hosts[2].shard and newcomer.shard.isdisjoint(hosts[0].shard)
        assert hosts[0].has_said("all training data is drawn again")
        assert "25%" not in "".join(events.warnings_of(hosts[0].home))
        assert "Nobody drew 25% of the training data" in "".join(fault_sentences(read_run(hosts[0].run)))

    ByHand(story).run(tmp_path)


def test_a_lone_worker_with_room_ends_with_the_model_of_its_newcomer(tmp_path):
    def story(run):
        hosts = run.machines(1)
        run.start(hosts, 12, "--set", "bus.max_workers=2")
        run.reach(hosts, 2)
        (newcomer,) = run.machines(1)
        newcomer.start(hosts, 12, "--join", url_of("host0"), "--redis", url_of(newcomer.name))
        run.end([*hosts, newcomer])
        first, second = (read(checkpoints_of(host.home)[12]).model for host in (*hosts, newcomer))
        shared = [name for name in first if name.startswith("generator.")]
        assert len(newcomer.steps) > 4 and shared and all(first[name].equal(second[name]) for name in shared)

    ByHand(story).run(tmp_path)


@pytest.mark.costly
def test_a_host_that_returns_needs_no_begin_with_and_never_ends_on_an_old_result(tmp_path):
    def story(run):
        hosts = (*others, late) = run.machines(3)
        run.start(hosts, 4, "--set", "bus.begin_with=2")
        run.end(hosts)
        for host in others:
            host.start(hosts, 40, "--resume", "latest", "--set", "bus.begin_with=2")
        run.reach(others, 6)

        late.start(hosts, 4, "--resume", "latest", "--set", "bus.begin_with=2")
        run._await(lambda: not late.is_running, END_S, "no end")
        assert late.outcome == 2 and late.has_said("run.steps is 40 there")
        late.start(hosts, 40, "--resume", "latest")
        run.end(hosts)
        assert late.steps[-1] == 40

    ByHand(story).run(tmp_path)


def test_hosts_with_unequal_clocks_and_a_new_one_agree_on_the_end_of_an_extension(tmp_path):
    def story(run):
        hosts = run.machines(2)
        run.start(hosts, 12)
        run.reach(hosts, 5)
        hosts[0].signals.is_leaving = True
        run.end(hosts)
        hosts += run.machines(1)
        run.start(hosts, 12, "--resume", "latest", "--minutes", "0.3")
        run.reach(hosts, 16)
        run.stop(hosts)
        run.start(hosts, 12, "--resume", "latest")
        run.end(hosts)
        assert len({host.newest.agreed["run.minutes"] for host in hosts}) == 1
        (last,) = {host.newest.step for host in hosts}
        # The 18 s include the exchange.
        assert 20 < last <= 12 + 18, last

    ByHand(story).run(tmp_path)


def test_an_extension_counts_from_the_longest_clock_and_needs_resume_on_every_host(tmp_path):
    def story(run):
        hosts = run.machines(2)
        run.start(hosts, 16)
        run.end(hosts)
        hosts += run.machines(1)
        run.start(hosts, 20, "--resume", "latest")
        run.end(hosts)

        # The newcomer has trained for a few seconds only, and becomes worker 0.
        hosts.insert(0, hosts.pop())
        longest_s = max(host.newest.values["trained_s"] for host in hosts)
        for host in hosts:
            host.start(hosts, 20, "--resume", "latest", "--minutes", "0.1")
            sleep(2)
        run.end(hosts)
        for host in hosts:
            assert host.newest.step > 22
            assert 60 * host.newest.agreed["run.minutes"] == pytest.approx(longest_s + 6, abs=0.6)

        hosts[0].run = hosts[0].run.with_name("empty")
        hosts[0].start(hosts, 20)
        for host in hosts[1:]:
            host.start(hosts, 40, "--resume", "latest")
        run._await(lambda: not any(host.is_running for host in hosts), END_S, "no end")
        run.check(all(host.outcome == 2 and host.has_said("every worker --resume") for host in hosts), "no remedy")

    ByHand(story).run(tmp_path)


@pytest.mark.parametrize("staying", [1, 2])
def test_the_downloads_of_new_hosts_use_up_no_minutes(tmp_path, staying):
    def story(run):
        hosts = run.machines(2)
        run.start(hosts, 4)
        run.end(hosts)
        hosts = [*hosts[:staying], *run.machines(2)]
        for host, download_s in zip(hosts[staying:], (10, 30), strict=True):
            run.network.late_states[host.name] = iter([download_s])
        run.start(hosts, 4, "--resume", "latest", "--minutes", "0.3")
        run.end(hosts)
        assert not any(map(list, run.network.late_states.values()))
        assert 4 + 13 <= hosts[0].newest.step <= 4 + 20, hosts[0].newest.step

    ByHand(story).run(tmp_path)


@pytest.mark.costly
def test_a_new_host_does_not_take_the_result_that_it_is_to_extend(tmp_path):
    def story(run):
        options = "--set", "run.minutes=0.2", "--set", "run.steps=null", "--set", "bus.begin_with=2"
        hosts = run.machines(2)
        run.start(hosts, 1, *options)
        run.end(hosts)
        finished = hosts[0].newest.step

        # Without a checkpoint, its total is the limit of the finished run.
        options += "--resume", "latest", "--minutes", "0.2"
        (hosts[1],) = run.machines(1)
        hosts[1].start(hosts, 1, *options)
        sleep(5)
        hosts[0].start(hosts, 1, *options)
        run.end(hosts)
        assert hosts[0].newest.step == hosts[1].newest.step > finished

    ByHand(story).run(tmp_path)


@pytest.mark.costly
def test_a_new_host_needs_no_initial_weights_and_nobody_begins_again_beside_checkpoints(tmp_path):
    def story(run):
        (earlier,), hosts = run.machines(1), run.machines(2)
        run.start([earlier], 2)
        run.end([earlier])
        run.start(hosts, 2, "--set", f"init_from={earlier.run}")
        run.end(hosts)
        hosts += run.machines(1)
        run.start(hosts, 8, "--resume", "latest")
        run.end(hosts)
        assert hosts[2].has_said("model (init_from) is") and hosts[2].steps[0] > 2

        # The list is unchanged, so nothing shows whose folders these are.
        for host in hosts:
            host.home.rename(host.run / "w7")
        run.start(hosts, 12, "--resume", "latest", "--set", f"init_from={earlier.run}")
        run._await(lambda: not any(host.is_running for host in hosts), END_S, "no end")
        refused = [one for one in hosts if one.outcome == 2 and not one.steps and one.has_said("rename that folder")]
        run.check(refused == hosts, "a new start beside checkpoints")

    ByHand(story).run(tmp_path)
