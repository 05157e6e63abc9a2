"""A service that has lost its folder, its policy or its ledger, or finds an older one, stops and asks."""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest

from degan.features.privacy import privacy_record
from degan.features.privacy.ledger import Ledger
from degan.features.secure_sum.sum_record import SumRecord
from degan.features.study.organiser import commands as organiser
from degan.features.study.service import loop
from degan.features.study.service.folder import ServiceFolder
from degan.features.study.site import policy
from launch.__main__ import main
from tests.degan.features.study.service.test_consent import approve, secure, shown, work  # noqa: F401
from tests.degan.features.study.service.test_service import FILE, study  # noqa: F401

pytestmark = pytest.mark.slow

FOLDER = Path("runs/s-a-service")


def lose_ledger():
    shutil.rmtree(os.environ["DEGAN_LEDGER"])


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("witness", "has_backup"), [("copy", True), ("relay", False), ("other sites", False), ("other sites", True)]
)
def test_a_site_without_its_newest_state_runs_nothing_unasked(study, capsys, witness, has_backup):  # noqa: F811
    study.serve(*"ab")
    study.submit("--grid", "seed=1,2")
    shutil.copytree(FOLDER, "backup")
    study.set_policy("a", declined=(2,), min_patients=7)
    study.relays["b"].client.set("degan:s-0001:1:life:board:result", "x")
    study.end("ab")
    assert [study.states(number) for number in (1, 2)] == ["finished finished unseen", "declined accepted unseen"]

    del study.services["a"]
    shutil.rmtree(FOLDER)
    if has_backup:
        shutil.copytree("backup", FOLDER)
    if witness != "copy":
        lose_ledger()
    if witness != "relay":
        study.kill_relay()
        study.start_relay()
    study.submit()
    study.serve("a")
    study.poll_once()
    study.poll_once(after_s=loop.GRACE_S + 1)
    first = "missed" if witness == "other sites" else "finished"
    assert [study.states(number).split()[0] for number in (1, 2, 3)] == [first, "declined", "waiting"]
    assert study.running() == {} and "runs nothing" in shown("a", capsys)
    assert (policy.read(FOLDER / "policy.yaml").min_patients == 7) == (witness == "copy")

    ServiceFolder(FOLDER).retry(3).touch()
    study.serve("a")
    study.poll_once()
    assert study.running() == {}, "neither a restart nor an earlier request is an approval"
    approve(study, "a", 3)
    assert study.running() == {"a": 3, "b": 3}
    study.end("ab")
    study.serve("a")
    study.poll_once()
    assert study.running() == {} and "runs nothing" not in shown("a", capsys)
    assert organiser.overview(FILE).experiments[0].state == "finished"


@pytest.mark.costly
def test_a_start_in_a_wrong_folder_leaves_the_right_one_as_it_is(study):  # noqa: F811
    study.serve(*"ab")
    study.submit("--grid", "seed=1,2")
    study.end("ab")
    for name, out, expected in (("a", "wrong", None), ("wrong", None, 2)):
        del study.services[name]
        study.relays[name].leave("a")
        study.serve("a", out=out)
        study.submit()
        assert study.running().get(out or "a") == expected


def test_a_missing_policy_is_restored_and_a_full_disk_is_no_loss(study, monkeypatch):  # noqa: F811
    def no_room(*words):
        raise OSError(28, "No space left on device")

    study.serve(*"ab")
    study.set_policy("a", min_patients=7)
    with monkeypatch.context() as patch:
        patch.setattr(ServiceFolder, "save", no_room)
        study.submit()
    study.serve("a")
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1}

    (FOLDER / "policy.yaml").unlink()
    study.serve("a")
    study.poll_once()
    assert study.states(1).startswith("waiting") and policy.read(FOLDER / "policy.yaml").min_patients == 7


def test_a_ledger_that_lacks_the_charges_of_the_sites_runs_is_put_to_the_operator(study, capsys):  # noqa: F811
    study.serve(*"ab")
    study.submit()
    (home := FOLDER / "0001" / "w0").mkdir()
    Ledger(np.ones((1, 1), np.uint64), np.zeros(1), "", 0, 9, 1e-5).charge(0.25, receipt="ab")
    privacy_record.write(home, privacy_record.PrivacyRecord("ab", 0.25))
    study.end("ab")
    lose_ledger()
    study.submit()
    assert study.states(2).split()[0] == "waiting" and "ledger" in shown("a", capsys)
    approve(study, "a", 2)
    assert study.running() == {"a": 2, "b": 2}


def test_a_lost_record_of_sums_is_put_to_the_operator_and_rebuilt(secure):  # noqa: F811
    secure.serve(*"abc")
    secure.submit()
    work(secure, "abc")
    (FOLDER / "0001/w0/checkpoints/000001").mkdir(parents=True)
    shutil.copy(FOLDER / "queue/0001.yaml", FOLDER / "0001/experiment.yaml")
    lose_ledger()
    secure.submit()
    assert secure.states(2).split()[0] == "waiting"
    assert [one.cohort for one in SumRecord().of_seat(organiser.submission(FILE, 1).study, "a")] == [tuple("abc")]
    assert main(["approve", "a.invite", "2"]) == 0
