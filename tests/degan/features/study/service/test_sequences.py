"""Seeded sequences of experiments, decisions, kills, and lost or restored folders, ledgers, sites and relays.

The relay is a real Redis, and the services and the organiser run in this process. The workers are real too, as forks of
one server. A seed fixes the events, but not how far the workers have got, so the invariants hold in any interleaving:

* Whatever is shown as finished has run, and its report has the model that the sites have trained.
* Every stop of progress has a named cause, and the last experiment finishes once the operators have answered.
* Only a restore lowers a ledger, or makes it pay twice for one stage.
* At the end, each ledger has at least what an independent accountant gives for the answers that its site has sent.
* No site sends more than its budget. Budgets bind until the last experiment, and operators decline experiments.
* No worker starts against an edit of its policy, a withdrawal or a stop; an operator who is told repeats the edit.
"""

import contextlib
import functools
import hashlib
import itertools
import json
import os
import random
import shutil
import signal
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import numpy as np
import pytest
import redis
from PIL import Image
from safetensors.numpy import load_file

from degan.features.privacy.gaussian import epsilon_of, mu_of
from degan.features.privacy.generator_recipe import GeneratorRecipe
from degan.features.study import invitation
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import drafts, fetch_result, queue_status, report
from degan.features.study.relay.relay_queue import RelayQueue
from degan.features.study.service import loop, serve
from degan.features.study.service.folder import ServiceFolder
from degan.features.study.service.starter import WorkerStarter
from degan.features.study.site import policy
from degan.settings import yaml_text
from degan.settings.credentials import access_of
from degan.settings.schema.models import PrivateGenerator
from degan.utils import console
from degan.utils.logs import Log
from launch.__main__ import main
from tests.degan.features.study.service import test_service
from tests.degan.features.study.service.test_service import FILE
from tests.support.pretrained import RANDOM, random_resnet
from tests.support.tiers import release_except
from tests.support.workers import wait_for

study = test_service.study

SEATS = ("a", "b", "c")
EPSILON, DELTA = 3, 1e-5
# For one experiment, for one with some repeated rounds, and for two.
BUDGETS = (3, 3.6, 4.47)
AMPLE_BUDGET = 20
STUDY = """\
name: s
peers: {{relay: "rediss://localhost:{port}", seats: [a, b, c]}}
device: cpu
data: {{name: folder, classes: [x, y], channels: 1, batch_size: 4, split: {{kind: own}}}}
bus: {{lease_s: 6}}
"""
ROUNDS = """\
classifier: {{name: logistic, image_size: 8}}
mode: {{name: federated, fraction: 1, local_steps: 1}}
run: {{steps: 6, checkpoint_every: 1}}
"""
# Each fault may void a round.
NOISY = f"""\
model: {{{{name: private, features: {RANDOM}, refine_steps: 0}}}}
run: {{{{steps: 14, evaluate_every: 0, snapshot_every: 0}}}}
"""
PROTECTIONS = {
    "plain": ROUNDS,
    "secure_sum": ROUNDS + "privacy: {{secure_sum: all}}",
    "epsilon": NOISY + f"privacy: {{{{epsilon: {EPSILON}}}}}",
    "both": NOISY + f"privacy: {{{{epsilon: {EPSILON}, secure_sum: all, colluders: 1}}}}",
}
FAULTS = ("kill_worker", "crash", "lose_site", "restore_site", "restore_organiser", "empty_relay", "submit_blind")
RESTORES = ("restore_ledger", "restore_machine", "restore_relay", "restore_machine_and_relay")
DECISIONS = ("edit_policy", "withdraw", "stop")
IN_CI = [("plain", 2), ("secure_sum", 3), ("epsilon", 7), ("both", 6)]
# The services' clock runs this much faster, which shortens their periods of grace.
SPEED = 4
TIMEOUT_S = 240.0


class Site:
    """A site's machine: its data, ledger and service."""

    def __init__(self, seat, forks, check_start):
        self.seat, self._forks, self._check_start = seat, forks, check_start
        self.home = Path(seat).absolute()
        self.folder = ServiceFolder(self.home / "service")
        self.variables = {"DEGAN_LEDGER": str(self.home / "ledger"), "DEGAN_CACHE": os.environ["DEGAN_CACHE"]}
        self.service, self.stack = None, contextlib.ExitStack()
        self.workers = []
        self.now = lambda: SPEED * time.monotonic()
        self.most_spent = 0.0
        self.ledger = self.home / "ledger"
        # By its digest, the stage of each answer that the site has paid for, and may have sent.
        self.answers = {}
        self.min_patients = 0
        self.budget, self.declined = None, ()
        pixels = np.random.default_rng(SEATS.index(seat))
        for image in range(24 + 4 * SEATS.index(seat)):
            (folder := self.home / "data" / "xy"[image % 2]).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels.integers(0, 256, (16, 16), np.uint8)).save(folder / f"{image}.png")

    def back_up(self):
        """Take a snapshot of the machine, also in the middle of a round."""
        worker = self.service and self.service.run and self.service.run.process
        if worker:
            worker.send_signal(signal.SIGSTOP)
        for folder in filter(Path.exists, (self.folder.path, self.ledger)):
            back_up(folder)
        if worker:
            worker.send_signal(signal.SIGCONT)

    def restore_ledger(self):
        self.crash()
        self.note_answers()
        restore(self.ledger)
        self.most_spent = 0.0

    def note_answers(self):
        """Each run's newest answer may not have left, unless a worker has finished since."""
        ends = self.folder.path.glob(f"*/w*/checkpoints/{steps():06d}")
        ended_ns = max((path.stat().st_mtime_ns for path in ends), default=0)
        for run in self.ledger.glob("answers/*"):
            paid = sorted((path.stat().st_mtime_ns, int(path.name[0]), path) for path in run.glob("[0-9]*.npz"))
            is_finished = paid and paid[-1][0] < ended_ns and paid[-1][1] == len(stage_shares()) - 1
            for _, stage, path in paid if is_finished else paid[:-1]:
                self.answers[hashlib.sha256(path.read_bytes()).digest()] = stage

    def write_policy(self):
        allowed = policy.read(self.folder.policy)
        policy.write(self.folder.policy, msgspec.structs.replace(allowed, min_patients=self.min_patients))

    def write_limits(self):
        allowed = policy.read(self.folder.policy)
        policy.write(self.folder.policy, msgspec.structs.replace(allowed, budget=self.budget, declined=self.declined))

    def boot(self):
        invited = invitation.read(Path(f"{self.seat}.invite"))
        log = Log()
        own = ["privacy.tick_s=0"] if "epsilon" in Path(FILE).read_text() else []
        self.stack.enter_context(log.named(self.seat))
        with mock.patch.dict(os.environ, self.variables):
            site = self.stack.enter_context(
                serve.open_site(invited, self.seat, self.folder, str(self.home / "data"), own)
            )
            name = self.folder.open(invited, f"{self.seat}-{len(self.workers)}")
            serve.init_policy(site, False, log)
            if site.settings.has_epsilon:
                self.write_limits()
            self.relay = RelayQueue(drafts.relay_of(site.settings), *access_of(site.settings, invited.worker))
            self.stack.callback(self.relay.close)
            self.service = loop.Service(site, name, self.relay, self, log, self.now)

    def crash(self):
        """End the service and its worker without a word. The relay notices at once."""
        if self.service is not None:
            self.kill_worker()
            self.service = None
            with contextlib.suppress(redis.RedisError):
                self.relay.leave(self.seat)
            self.stack.close()

    def kill_worker(self):
        if self.service is not None and self.service.run is not None:
            self.service.run.process.kill()
            self.service.run.process.wait(TIMEOUT_S)

    def poll(self):
        if self.service is not None:
            with mock.patch.dict(os.environ, self.variables):
                self.service.poll_once()
        spent = sum(json.loads(path.read_text())["0"] for path in (self.home / "ledger").glob("[0-9a-f]*.json"))
        assert spent >= self.most_spent, f"the ledger of {self.seat} has fallen"
        self.most_spent = spent

    def answer(self):
        """The operator approves whatever waits, and tries again what has failed or was forgotten."""
        for number, record in self.service.inbox.records.items() if self.service else ():
            if record.request or (record.state == "failed" and record.crashes >= loop.MAX_CRASHES):
                if self.service.inbox.state.lost:
                    self.write_policy()
                assert main(["approve", str(self.folder.path), str(number)]) == 0

    # As a `WorkerStarter`.
    def start(self, job, output):
        worker = self._forks.start(job._replace(environment=job.environment | self.variables), output)
        wait_for(lambda: worker.poll() is not None or worker.pid, "the fork", TIMEOUT_S)
        settings = yaml_text.parse(Path(job.arguments[job.arguments.index("--config") + 1]).read_text())
        run = Path(job.arguments[job.arguments.index("--out") + 1])
        self._check_start(self, job, settings["seed"], self.service.inbox.records[int(run.name)].state)
        self.workers.append(SimpleNamespace(process=worker, seed=settings["seed"], name=settings["name"], run=run))
        return worker

    def close_if_idle(self, has_worker):
        pass

    def close(self):
        pass


class World:
    def __init__(self, relay, forks, seed):
        self.relay, self.draw = relay, random.Random(seed)
        self.sites = [Site(seat, forks, self.check_start) for seat in SEATS]
        # Each experiment has its own seed setting, by which the test knows it whatever its number.
        self.submitted = 0
        # By that seed, the final weights with which workers have ended.
        self.trained = {}
        # The seeds of stopped experiments, and the hashes of withdrawn passwords.
        self.stopped, self.withdrawn = set(), set()
        # The site whose policy is edited, and whose machine is restored.
        self.unlucky = self.draw.choice(self.sites)
        self.back_up()

    # --- events -------------------------------------------------------------------------------

    def submit(self):
        self.submitted += 1
        assert main(["submit", FILE, "--set", f"seed={self.submitted}"]) == 0

    def back_up(self):
        back_up(self.relay.folder)
        self.relay_backup = self.relay.back_up_relay()
        for site in self.sites:
            site.back_up()

    def edit_policy(self):
        self.unlucky.min_patients += 1
        self.unlucky.write_policy()

    def withdraw(self):
        """An invitation has leaked. Its site gets a new one, and the organiser makes a backup."""
        (site := self.draw.choice(self.sites)).crash()
        password = invitation.read(Path(f"{site.seat}.invite")).files["password"]
        assert main(["invite", FILE, "--site", site.seat, "--withdraw"]) == 0
        self.withdrawn.add(hashlib.sha256(password.encode()).hexdigest())
        self.relay.invite(site.seat)
        back_up(self.relay.folder)
        site.boot()

    def stop(self):
        newest = organiser.overview(FILE).experiments[-1]
        organiser.stop(FILE, newest.submission.number)
        self.stopped.add(seed_of(newest))

    def restore_ledger(self):
        self.unlucky.restore_ledger()

    def restore_machine(self):
        self.restore_ledger()
        restore(self.unlucky.folder.path)

    def restore_relay(self):
        self.relay.restore_relay(*self.relay_backup)

    def restore_machine_and_relay(self):
        self.restore_machine()
        self.restore_relay()

    def kill_worker(self):
        self.draw.choice(self.sites).kill_worker()

    def crash(self):
        self.draw.choice(self.sites).crash()

    def lose_site(self):
        (site := self.draw.choice(self.sites)).crash()
        shutil.rmtree(site.folder.path, ignore_errors=True)
        return site.folder.path

    def restore_site(self):
        restore(self.lose_site())

    def restore_organiser(self):
        # The relay runs in that folder, and no event changes its secrets.
        for folder in (Path("runs"), self.relay.folder / "queue"):
            shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(backup_of(self.relay.folder), self.relay.folder, dirs_exist_ok=True)

    def empty_relay(self):
        self.relay.kill_relay()
        self.relay.start_relay()

    def submit_blind(self):
        """A restored organiser submits while nobody can tell it which numbers are taken."""
        for site in self.sites:
            site.crash()
        self.restore_organiser()
        self.empty_relay()
        self.submit()

    def boot(self):
        for site in self.sites:
            if site.service is None:
                site.boot()

    # --- running ------------------------------------------------------------------------------

    def check_start(self, site, job, seed, state):
        assert job.environment["DEGAN_MIN_PATIENTS"] == str(site.min_patients)
        assert seed not in self.stopped or state in ("stopped", "finished")
        self.check_withdrawals()

    def check_withdrawals(self):
        assert not any(password in self.relay.organiser.rules() for password in self.withdrawn)

    def poll_without_organiser(self):
        for site in 3 * self.sites:
            site.poll()

    def poll(self):
        """Turn each service once, and return the status, which must be true."""
        for site in self.sites:
            site.poll()
            for worker in site.workers:
                if worker.process.returncode == 0 and worker.run is not None:
                    self.trained.setdefault(worker.seed, []).extend(final_weights(worker.run))
                    worker.run = None
        status = organiser.overview(FILE)
        self.check_withdrawals()
        for one in status.experiments:
            assert one.state != "finished" or self.trained.get(seed_of(one)), queue_status.as_text(status)
        return status

    def run(self, is_enough=lambda: False):
        """Let the operators answer and the sites work, until nothing can go on; returns the status."""
        deadline_s = time.monotonic() + TIMEOUT_S
        quiet_polls = 0
        while quiet_polls < 3:
            status = self.poll()
            if is_enough():
                break
            assert time.monotonic() < deadline_s, f"no progress, and no cause:\n{queue_status.as_text(status)}"
            quiet_polls = quiet_polls + 1 if self._is_explained(status) else 0
            for site in self.sites:
                site.answer()
            time.sleep(0.1 if quiet_polls else 0.4)
        return status

    def _is_explained(self, status):
        """Whether each experiment has ended, or waits for a site that is down, and says so."""
        runs = [site.service.run for site in self.sites if site.service and site.service.run]
        down = {site.seat for site in self.sites if site.service is None}
        if any(run.is_offer or not down for run in runs):
            return False
        for one in status.experiments:
            if one.state in ("blocked", "failed"):
                assert one.detail
            if any(site.state == "waiting" and seat not in down for seat, site in one.sites.items()):
                return False
            is_explained = any(one.waits.get(seat) == "offline" or "schedule" in one.waits.values() for seat in down)
            if not (one.is_over or is_explained):
                return False
        return True

    def run_into_training(self):
        """Run until a site has saved a round that it had not saved before."""

        def saved():
            return {path for site in self.sites for path in site.folder.path.glob("*/w*/checkpoints/[0-9]*")}

        before = saved()
        self.run(lambda: saved() - before)

    # --- the end ------------------------------------------------------------------------------

    def check_reports(self):
        finished = [one for one in self.run().experiments if one.state == "finished"]
        # No command can bring back what every site has lost.
        finished = [one for one in finished if any(s.state == "finished" and not s.is_lost for s in one.sites.values())]
        if main(["report", FILE]) != 0:
            self.run()
        for one in finished:
            words = ["report", FILE, "--experiment", str(one.submission.number)]
            if main(words) != 0:
                self.run()
                assert main(words) == 0
            (model,) = final_weights(Path(f"runs/{one.submission.name}-study"))
            assert any(is_same(trained, model) for trained in self.trained[seed_of(one)])
        return finished

    def check_and_raise_budgets(self):
        for site in self.sites:
            site.note_answers()
            sent = sum(stage_shares()[stage] for stage in site.answers.values())
            print(f"{site.seat} has sent {sent:.3f} runs under a budget of {site.budget}")
            assert epsilon_of_runs(sent) <= site.budget + 1e-6
            site.budget = AMPLE_BUDGET
            site.write_limits()

    def check_ledgers(self, shares_noise):
        whole = mu_of(EPSILON, DELTA) ** 2
        for site in self.sites:
            begun = {(worker.name, worker.seed) for worker in site.workers}
            has_lost_answers = shares_noise or site is self.unlucky
            assert has_lost_answers or site.most_spent <= len(begun) * whole * (1 + 1e-6), "it has paid twice"
            site.note_answers()
            if sent := whole * sum(stage_shares()[stage] for stage in site.answers.values()):
                print(f"{site.seat} has sent {sent / whole:.3f} runs, and has paid for {site.most_spent / whole:.3f}")
                assert epsilon_of(site.most_spent**0.5, DELTA) >= epsilon_of_runs(sent / whole) - 1e-6
            assert site.most_spent <= sent + len(site.workers) * whole * max(stage_shares())
        assert max(site.most_spent for site in self.sites) >= mu_of(EPSILON, DELTA) ** 2 * (1 - 1e-6)


def epsilon_of_runs(runs):
    """By an independent accountant."""
    from opacus.accountants.analysis.gdp import eps_from_mu

    return runs and eps_from_mu(mu=mu_of(EPSILON, DELTA) * runs**0.5, delta=DELTA)


def backup_of(folder):
    return folder.with_name(f"{folder.name}.backup")


def back_up(folder):
    shutil.rmtree(backup_of(folder), ignore_errors=True)
    shutil.copytree(folder, backup_of(folder), symlinks=True)


def restore(folder):
    shutil.rmtree(folder, ignore_errors=True)
    if backup_of(folder).exists():
        shutil.copytree(backup_of(folder), folder, symlinks=True)


@functools.cache
def stage_shares():
    recipe = GeneratorRecipe(PrivateGenerator(), SimpleNamespace(channels=1, classes=2))
    return [sum(one.share for one in stage) for stage in recipe.stages]


def steps():
    return yaml_text.parse(Path(FILE).read_text())["run"]["steps"]


def seed_of(progress):
    return yaml_text.parse(progress.submission.settings)["seed"]


def final_weights(run):
    return [load_file(path) for path in run.glob(f"w*/checkpoints/{steps():06d}/model.safetensors")]


def is_same(model, other):
    return all(np.array_equal(tensor, other[name]) for name, tensor in model.items())


@pytest.fixture(scope="module")
def forks():
    with contextlib.closing(WorkerStarter()) as starter:
        yield starter


@pytest.fixture
def protected(protection, monkeypatch, tmp_path):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    random_resnet(tmp_path / "cache", below="layer4")
    monkeypatch.setattr(test_service, "STUDY", STUDY + PROTECTIONS[protection])

    def fetch_here(command, *streams):
        return SimpleNamespace(wait=lambda: console.run("no final model", lambda: fetch_result._run(command[3:])))

    monkeypatch.setattr(report, "processes", SimpleNamespace(start=fetch_here))


def events_of(protection, seed):
    """For each of two experiments: a decision, the restore that would undo it, and another fault."""
    draw = random.Random(f"{protection}-{seed}")
    return list(zip(*(draw.sample(kind, 2) for kind in (DECISIONS, RESTORES, FAULTS)), strict=True))


def test_the_sample_in_ci_has_each_event():
    assert {name for case in IN_CI for events in events_of(*case) for name in events} == {
        *DECISIONS,
        *RESTORES,
        *FAULTS,
    }


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("protection", "seed"), release_except(itertools.product(PROTECTIONS, range(8)), *IN_CI))
def test_a_study_survives_lost_state(protected, study, forks, protection, seed):
    world = World(study, forks, f"{protection} {seed}")
    for site in world.sites:
        study.stack.callback(site.crash)

    if is_private := "epsilon" in PROTECTIONS[protection]:
        limits = random.Random(f"limits {protection} {seed}")
        for site in world.sites:
            site.budget = limits.choice(BUDGETS)
        # A secure sum needs every site, so there only the second experiment is declined.
        limits.choice(world.sites).declined = limits.choice([(), (2,), (1,) if protection == "epsilon" else ()])

    events = events_of(protection, seed)
    for decision, restored, fault in events:
        world.boot()
        world.submit()
        if world.draw.random() < 0.7:
            world.run_into_training()
            world.back_up()
        for event in (restored, fault):
            is_training, is_mended = (world.draw.random() < share for share in (0.7, 0.5))
            world.run_into_training() if is_training else world.run()
            print(f"--- {decision if event == restored else ''} {event}, {is_training=}, {is_mended=}")
            if event == restored:
                getattr(world, decision)()
                world.poll_without_organiser()
            getattr(world, event)()
            if is_mended:
                world.boot()
            world.poll_without_organiser()

    world.boot()
    world.run()
    if is_private:
        world.check_and_raise_budgets()
    world.submit()
    finished = world.check_reports()
    assert world.submitted in map(seed_of, finished)
    if is_private:
        world.check_ledgers(shares_noise=protection == "both")
