"""Budgets that bind, under drawn restores of sites and the relay, with partners that decline or are offline.

The relay, the services, the organiser and each worker's `PrivateSite` are real. Unlike in `test_sequences`, the test
plays the rounds, so a seed also fixes the answer after which a machine fails.

* No site sends more than its budget.
* A worker that has sent an answer can afford the rest of its run.
* No worker states less than its site has sent, unless it says that charges are unknown.
* With all sites back, the study continues, and each ledger has exactly what its site has sent.
"""

import contextlib
import math
import os
import random
import re
import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.connect import open_briefly
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.features.privacy.gaussian import epsilon_of
from degan.features.privacy.ledger import BudgetError
from degan.features.privacy.lost_charges import SeenCharges
from degan.features.privacy.site import PrivateSite
from degan.features.study.organiser import commands as organiser
from degan.storage.runs import contributors
from launch.__main__ import main
from tests.degan.features.privacy.private_sites import SHARES, Weights, running, squared
from tests.degan.features.study.service import test_sequences, test_service
from tests.degan.features.study.service.test_sequences import AMPLE_BUDGET, BUDGETS, DELTA, EPSILON, SEATS, restore
from tests.degan.features.study.service.test_service import FILE
from tests.support.tiers import at_release, release_except

pytestmark = pytest.mark.slow

study = test_service.study


class Worker:
    """Stands in for a worker's process. `stage` is its checkpoint."""

    pid = 1

    def __init__(self, site, job):
        self.site, self.job = site, job
        self.number = int(job.arguments[0])
        self.home = Path(self._options("--out")[0], f"w{self.number}")
        self.home.mkdir(exist_ok=True)
        self.stage = len(list(self.home.glob("stage*")))
        self.returncode, self.private, self.has_paid = None, None, False
        self.stack = contextlib.ExitStack()

    def _options(self, name):
        words = self.job.arguments
        return [words[place + 1] for place, word in enumerate(words) if word == name]

    @contextlib.contextmanager
    def _in_process(self):
        try:
            with mock.patch.dict(os.environ, self.job.environment | self.site.variables):
                yield
        except BudgetError:
            assert not self.has_paid, f"{self.site.seat} has begun a run whose rest it cannot afford"
            self.kill(2)

    def connect(self):
        with self._in_process():
            settings = degan.settings.load(self._options("--config")[0], self._options("--set"))
            data = dataset(settings.data)
            source = data.read("train").resized(8)
            shard = Shard(source, np.arange(len(source)), 0, self.number, 1)
            self.private = PrivateSite(
                settings, self.number, Weights(len(source)), shard, data.record("folder"), data.history, self.home, True
            )
            bus = open_briefly(settings, self.number, outgoing=outgoing_of(settings))
            self.stack.callback(bus.close)
            self.private.read_marks(bus)
            self.site.statements.append((self.private.lines()[1], self.site.epsilon))
            self.stack.enter_context(running(self.private)).connect(bus)

    def answer(self, stage):
        with self._in_process():
            answer = self.private.release(stage, {}).tobytes()
            self.private.publish_charges()
            self.has_paid |= answer not in self.site.sent
            self.site.sent[answer] = SHARES[stage]

    def save(self, stage, members):
        with self._in_process():
            self.private.catch_up()
            self.stage = stage + 1
            for done in range(self.stage):
                (self.home / f"stage{done}").touch()
            contributors.write(self.home, members)
            if self.stage == len(SHARES):
                self.kill(0)

    def kill(self, code=-9):
        self.stack.close()
        self.returncode = code

    def send_signal(self, number):
        self.kill(0)

    def poll(self, timeout_s=None):
        return self.returncode

    wait = poll


class Site(test_sequences.Site):
    def __init__(self, seat, world):
        super().__init__(seat, None, None)
        self.budget, self.now = EPSILON, lambda: world.relay.clock_s
        # The share of each distinct answer; and each worker's line on the budget, with the true epsilon.
        self.sent, self.statements = {}, []

    @property
    def epsilon(self):
        return epsilon_of((sum(self.sent.values()) * squared(EPSILON)) ** 0.5, DELTA)

    def start(self, job, output):
        return Worker(self, job)

    def note_answers(self):
        pass

    def restore_machine(self):
        self.restore_ledger()
        restore(self.folder.path)

    def lose_machine(self):
        self.restore_machine()
        for folder in (self.ledger, self.folder.path):
            shutil.rmtree(folder, ignore_errors=True)

    def state(self, number):
        return self.service.inbox.records[number].state


class World:
    def __init__(self, relay):
        self.relay, self.submitted = relay, 0
        self.sites = [Site(seat, self) for seat in SEATS]

    def poll(self, *booted):
        for site in booted:
            if site.service is None:
                site.boot()
        for site in 3 * self.sites:
            site.poll()

    def submit(self, *declining):
        self.submitted += 1
        for site in declining:
            site.declined += (self.submitted,)
            if site.service:
                site.write_limits()
        assert main(["submit", FILE, "--set", f"seed={self.submitted}"]) == 0

    def back_up(self):
        self.backup = self.relay.back_up_relay()
        for site in self.sites:
            site.back_up()

    def restart_relay(self, content):
        users, values = self.backup if content == "restored" else self.relay.back_up_relay()
        for site in self.sites:
            site.kill_worker()
        self.relay.restore_relay(users, {} if content == "empty" else values)
        self.poll()
        organiser.overview(FILE)

    def run(self, rounds=math.inf):
        """Play rounds until no worker is left, or this many are answered. Operators wait for absent partners."""
        for _ in range(30):
            self.poll()
            if all(site.service for site in self.sites):
                for site in self.sites:
                    site.answer()
                self.poll()
            if not (workers := [site.service.run.process for site in self.sites if site.service and site.service.run]):
                return
            for worker in workers:
                if worker.private is None and worker.returncode is None:
                    worker.connect()
            self.relay.clock_s += 11

            workers = [one for one in workers if one.returncode is None]
            for run in sorted({one.home.parent.name for one in workers}):
                present = {one.site.seat: one for one in workers if one.home.parent.name == run}
                leader = max(present.values(), key=lambda one: one.stage)
                stage, members = leader.stage, contributors.read(leader.home) or tuple(present)
                if len(members) < 2 or not present.keys() >= {*members}:
                    continue
                for seat in members:
                    present[seat].answer(stage)
                if not (rounds := rounds - 1):
                    # The round is void, but its answers have been seen.
                    for seat in members:
                        if present[seat].returncode is None:
                            present[seat].save(stage - 1, members)
                    return
                if all(present[seat].returncode is None for seat in members):
                    for worker in present.values():
                        worker.save(stage, members)
        pytest.fail("the workers neither end nor are stopped")

    def check(self):
        for site in self.sites:
            assert site.epsilon <= site.budget + 1e-6, f"{site.seat} has exceeded its budget"
        for line, epsilon in (one for site in self.sites for one in site.statements):
            stated = re.match(r"privacy: epsilon ([\d.]+)", line)
            assert not stated or float(stated[1]) == pytest.approx(epsilon, abs=0.006), "a wrong statement"

    def check_ledgers(self):
        self.poll(*self.sites)
        for site in self.sites:
            site.budget = AMPLE_BUDGET
            site.write_limits()
        self.submit()
        self.run()
        for site in self.sites:
            assert site.state(self.submitted) == "finished"
            assert site.most_spent == pytest.approx(sum(site.sent.values()) * squared(EPSILON))


@pytest.fixture
def world(request, monkeypatch, tmp_path):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    monkeypatch.setattr(test_service, "STUDY", test_sequences.STUDY + test_sequences.PROTECTIONS["epsilon"])
    world = World(request.getfixturevalue("study"))
    yield world
    for site in world.sites:
        site.crash()


# With degan 0.5.0, seed 3 exceeds a budget, and seed 4 begins a run that it cannot afford.
@pytest.mark.parametrize("seed", release_except(range(24), 3))
def test_no_restore_takes_a_site_beyond_its_budget(world, seed):
    draw = random.Random(seed)
    for site in world.sites:
        site.budget = draw.choice([EPSILON, *BUDGETS])
    unlucky, partner, third = draw.sample(world.sites, 3)
    world.poll(unlucky, partner, *draw.choice([[], [third]]))
    world.back_up()
    world.submit(*draw.choice([[], [third], [third]]))
    world.run(draw.choice([1, 2, math.inf, math.inf]))

    for _ in range(draw.randint(1, 2)):
        draw.choice([unlucky.restore_machine, unlucky.lose_machine])()
        if draw.random() < 0.4:
            partner.crash()
        world.restart_relay(draw.choice(["kept", "restored", "restored", "empty"]))
        world.submit(*draw.choice([[], [partner], [partner]]))
        for booted in ([unlucky, third], [partner]):
            world.poll(*booted)
            world.run()
            world.check()
    world.check_ledgers()


def spend_and_restore(world, rounds=math.inf):
    """Sites a and b spend their budget. Then a goes offline, and b is restored with the relay."""
    a, b, _ = world.sites
    world.poll(a, b)
    world.back_up()
    world.submit()
    world.run(rounds)
    a.crash()
    b.restore_machine()
    world.restart_relay("restored")
    return world.sites


def test_a_site_waits_for_its_partner_or_its_operator_and_says_what_is_unknown(world, capsys):
    a, b, c = spend_and_restore(world)
    world.poll(b, c)
    b.crash()
    world.poll(b)
    assert b.state(1) == "waiting" and "that a may know" in world.relay.reason(1, "b")
    capsys.readouterr()
    for site in (b, c):
        site.answer()
    assert "unknown" in capsys.readouterr().out
    world.run()
    line, _ = b.statements[-1]
    assert b.state(1) == "finished" and "unknown" in line and "0.00" not in line

    world.check_ledgers()
    assert b.statements[-1][0].startswith("privacy: epsilon 4.46")


def test_a_partner_returns_the_charges_without_running_a_worker(world):
    # The cost of a finished run would follow from the partner's state alone.
    a, b, _ = spend_and_restore(world, rounds=2)
    world.poll(a, b)
    with mock.patch.dict(os.environ, b.variables):
        known = SeenCharges(b.service.inbox.charges._state.study, "b").charges.get("b", {})
    assert sum(known.values()) == pytest.approx(sum(SHARES[:2]) * squared(EPSILON))


@pytest.mark.costly
@pytest.mark.parametrize("event", ["power failure", at_release("restored relay"), at_release("slow relay")])
def test_sites_that_have_lost_nothing_wait_for_no_absent_partner(world, event):
    a, b, _ = world.sites
    world.poll(a, b)
    world.back_up()
    world.submit()
    world.run(1)
    if event != "restored relay":
        a.crash()
        b.crash()
    if event == "slow relay":
        users, values = world.relay.back_up_relay()
        world.relay.restore_relay(users, {})

        def load(seconds):
            for key, value in values.items():
                world.relay.organiser.client.set(key, value)

        with mock.patch.object(organiser, "SAVE_TIMEOUT_S", 60), mock.patch("time.sleep", load):
            organiser.overview(FILE)
    else:
        world.restart_relay("restored" if event == "restored relay" else "kept")
    world.poll(a, b)
    world.run()
    assert a.state(1) == b.state(1) == "finished"
    assert all(line.startswith("privacy: epsilon") for line, _ in a.statements + b.statements)


def test_a_site_that_is_restored_with_the_relay_asks_its_partner_although_nobody_notices(world):
    a, b, c = world.sites
    world.submit()
    world.poll(b)
    world.back_up()
    world.poll(a)
    world.run()
    a.crash()
    b.restore_machine()
    world.relay.restore_relay(*world.backup)
    world.poll(b, c)
    world.run()
    assert b.state(1) == "waiting"

    world.poll(a)
    world.run()
    assert b.state(1) != "waiting" and b.epsilon == pytest.approx(EPSILON)
    world.check()
