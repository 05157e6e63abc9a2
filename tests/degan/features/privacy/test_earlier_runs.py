"""Invitations keep a site within its budget when it has no ledger, no relay's marks and no earlier partner."""

import contextlib
import os
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import degan.settings
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.features.privacy.ledger import BudgetError
from degan.features.privacy.site import PrivateSite
from degan.features.secure_sum.identities import Identities, UntrustedError
from degan.features.study.organiser import study_folder
from degan.features.study.site import join
from degan.utils import service_terms
from launch.__main__ import main
from tests.degan.features.privacy.private_sites import Weights, running, squared
from tests.degan.features.privacy.test_paid_answers import images
from tests.degan.features.study.test_relay import NOW
from tests.support.memory_bus import MemoryHub
from tests.support.servers import free_port

pytestmark = pytest.mark.slow

STUDY = """\
name: s
seed: {seed}
peers: {{relay: "rediss://localhost:{port}", seats: [{seats}]}}
data: {{name: folder, classes: [a, b], channels: 1{split}}}
classifier: {{name: private}}
privacy: {{epsilon: 3{privacy}}}
run: {{steps: {steps}}}
"""


class Study:
    """The real `degan invite` and `degan join`. The worker is the site's `PrivateSite`, at a relay in memory."""

    def __init__(self, patch):
        self.patch, self.port, self.hub = patch, free_port(), MemoryHub()
        images(Path("data"), range(4))
        patch.setattr(join, "_run_worker", self._work)

    def invite(self, seats="x, y", seed=0, steps=70, split=", split: {kind: own}", privacy=""):
        values = {"seats": seats, "seed": seed, "steps": steps, "split": split, "privacy": privacy}
        Path("s.yaml").write_text(STUDY.format(port=self.port, **values))
        if not Path("s.study").exists():
            study_folder.create_folder(degan.settings.load("s.yaml"), Path("s.study"), NOW)
        Path("x.invite").unlink(missing_ok=True)
        return main(["invite", "s.yaml", "--site", "x"])

    def join(self, out, *words, stages=(0, 1)):
        """Returns the refusal, or "" if the site has answered."""
        self.stages, self.refusal = stages, ""
        main(["join", "x.invite", "--root", "data", "--out", f"runs/{out}", *words])
        return self.refusal

    def lose_site(self):
        for folder in (os.environ["DEGAN_LEDGER"], "runs"):
            shutil.rmtree(folder)

    def _work(self, command, until, secrets, variables, tend=None):
        def values(flag):
            return [command[place + 1] for place, word in enumerate(command) if word == flag]

        self.settings = settings = degan.settings.load(values("--config")[0], values("--set")).at_site(0)
        home = Path(values("--out")[0], "w0")
        home.mkdir(parents=True, exist_ok=True)
        if settings.privacy.has_secure_sum:
            self.identities = Identities(settings, 0, home.parent)
            self.identities.trust("y", self.partner)
            return 0

        data = dataset(settings.data)
        source = data.read("train").resized(8)
        shard = Shard(source, np.arange(len(source)), 0, 0, 1)
        with self.patch.context() as patch, contextlib.ExitStack() as stack:
            patch.setenv(service_terms.APPROVED, variables[service_terms.APPROVED])
            recipe, found = Weights(len(source)), data.record("folder")
            site = self.site = PrivateSite(settings, 0, recipe, shard, found, data.history, home, True)
            site.read_marks(self.hub.bus(0, ()))
            self.statement = site.lines()[1]
            try:
                if "--dry-run" in command:
                    site.check_budget()
                    return 0
                stack.enter_context(running(site)).connect(self.hub.bus(0, ()))
                for stage in self.stages:
                    site.release(stage, {})
                    site.publish_charges()
            except BudgetError as error:
                self.refusal = str(error)
        return 0


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    return Study(monkeypatch)


@pytest.mark.parametrize("seed", [0, 1], ids=["the same settings", "other settings"])
def test_a_site_without_any_witness_stays_within_its_budget(study, seed):
    study.invite()
    assert not study.join(1)
    study.lose_site()
    study.hub = MemoryHub()
    study.invite("x, z", seed)
    assert "4.47" in study.join(2) and study.join(2, "--check") and study.site.ledger.spent() == 0
    assert "3.00 counts" in study.statement
    assert not study.join(2, "--set", "privacy.budget=4.47")

    study.invite("x, z", seed=2)
    assert study.join(3, "--set", "privacy.budget=4.47"), "the lost run still counts"


def test_a_ledger_from_the_middle_of_a_run_does_not_settle_it(study):
    study.invite()
    study.join(1, stages=[0])
    study.invite("x, z", seed=1)
    assert "--approve" in study.join(2, "--set", "privacy.budget=4")


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_run_that_the_ledger_or_a_witness_knows_counts_once(study, is_lost):
    study.invite()
    study.join(1)
    if is_lost:
        study.lose_site()
    study.invite(seed=1)
    assert not study.join(2, "--set", "privacy.budget=4.47")
    assert study.site.ledger.spent() == pytest.approx(2 * squared(3))


def test_the_operator_settles_an_unused_invitation_once(study):
    study.invite()
    study.invite(seed=1)
    assert not study.join(1, "--approve", re.search(r"--approve (\w+)", study.join(1))[1])
    study.invite(seed=2)
    assert not study.join(2, "--set", "privacy.budget=4.47")


def test_a_repeated_invitation_and_an_extension_cost_nothing(study):
    study.invite()
    study.invite()
    assert not study.join(1, stages=[0])
    study.invite(steps=80)
    assert not study.join(1)
    study.invite(seed=1)
    assert not study.join(2, "--set", "privacy.budget=4.47")


def test_the_default_split_is_refused_where_sites_cannot_compare_their_data(study, capsys):
    assert study.invite(split="") == 2 and "data.split" in capsys.readouterr().err
    assert study.invite(split=", split: {kind: iid}") == 0


def test_another_site_in_a_seat_is_noticed_in_a_new_run_folder(study):
    study.invite("x, y, z", privacy=", secure_sum: all")
    study.partner = b"first"
    study.join(1)
    own = study.identities.own_fingerprint
    study.join(2)
    assert study.identities.own_fingerprint == own
    study.partner = b"second"
    study.join(3)
    with pytest.raises(UntrustedError):
        study.identities.trust("y", study.partner)
