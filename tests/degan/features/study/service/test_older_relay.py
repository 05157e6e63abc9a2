"""No restore of a relay, a site or the organiser undoes a decision without a word. The workers are stand-ins."""

import shutil
from pathlib import Path

import pytest
import redis

from degan.features.study.organiser import commands as organiser
from degan.features.study.service import loop, queue_reader
from degan.features.study.site import join
from degan.utils.paths import ledger_folder
from launch.__main__ import main
from tests.degan.features.study.service import test_service
from tests.degan.features.study.service.test_service import FILE

pytestmark = pytest.mark.slow

study = test_service.study


def withdraw(*words):
    assert main(["invite", FILE, "--site", "c", "--withdraw", *words]) == 0


def restore_organiser(study):
    shutil.rmtree(study.folder / "queue")
    shutil.copytree("backup", study.folder, dirs_exist_ok=True)


def assert_status_locks_out(study, capsys):
    capsys.readouterr()
    assert main(["status", FILE]) == 0 and "c\n" in capsys.readouterr().err
    with pytest.raises(redis.ConnectionError):
        study.relays["c"].index()
    assert not organiser.overview(FILE).why and not capsys.readouterr().err


@pytest.mark.parametrize("restored", ["relay", "its users", "relay and organiser"])
def test_sites_keep_a_withdrawal_and_status_repairs_the_relay(study, capsys, restored):
    study.serve(*"abc")
    study.submit()
    users, values = study.back_up_relay()
    shutil.copytree(study.folder, "backup")
    absent = study.services.pop("b")
    withdraw()
    study.poll_once()

    study.restore_relay(users, study.back_up_relay()[1] if restored == "its users" else values)
    if "organiser" in restored:
        restore_organiser(study)
    study.services["b"] = absent
    study.poll_once()
    assert study.running() == {}
    assert_status_locks_out(study, capsys)
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1}


def test_a_restored_organiser_revives_no_invitation_after_a_new_key(study, capsys):
    study.serve("c")
    shutil.copytree(study.folder, "backup")
    withdraw("--new-key")
    restore_organiser(study)
    assert_status_locks_out(study, capsys)


def test_a_site_of_degan_join_leaves_an_older_relay_and_returns(study, monkeypatch):
    def run_worker(command, until, secrets, variables, must_leave):
        seen.append(must_leave())
        if len(seen) == 1:
            study.restore_relay(*backup)
            seen.append(must_leave() or must_leave())
            organiser.overview(FILE)
        return 0

    seen, backup = [], study.back_up_relay()
    withdraw()
    monkeypatch.setattr(queue_reader, "WATCH_S", 0)
    monkeypatch.setattr(join, "_run_worker", run_worker)
    assert main(["join", "a.invite"]) == 0 and seen == [False, True, False]


def test_waiting_for_the_organiser_is_no_crash(study):
    backup = study.back_up_relay()
    study.serve(*"ab")
    study.submit()
    for _ in range(loop.MAX_CRASHES):
        study.restore_relay(*backup)
        study.end("a", code=2)
        assert study.running() == {}
        organiser.overview(FILE)
        study.poll_once(after_s=5)
        assert study.running() == {"a": 1, "b": 1}


@pytest.mark.parametrize("is_running", [False, True])
def test_a_whole_site_that_has_lost_an_edit_of_its_policy_asks(study, is_running):
    study.serve(*"ab")
    study.submit() if is_running else study.poll_once()
    backups = {one: shutil.copytree(one, f"{one}.backup") for one in (Path("runs/s-a-service"), ledger_folder())}
    study.set_policy("a", min_count=20)
    for folder, backup in backups.items():
        shutil.copytree(backup, folder, dirs_exist_ok=True)
    study.serve("a")
    study.submit()
    assert study.states(1).startswith("waiting") and "a" not in study.running()


def test_a_new_edit_does_not_hide_one_that_site_and_relay_have_lost(study):
    study.serve(*"ab")
    study.submit()
    backups = {one: shutil.copytree(one, f"{one}.backup") for one in (Path("runs/s-a-service"), ledger_folder())}
    relay = study.back_up_relay()
    study.set_policy("a", min_count=20)

    del study.services["a"]
    for folder, backup in backups.items():
        shutil.copytree(backup, folder, dirs_exist_ok=True)
    study.restore_relay(*relay)
    study.set_policy("a", min_patients=3)
    study.serve("a")
    study.poll_once()
    assert study.services["a"].inbox.state.lost and "a" not in study.running()
