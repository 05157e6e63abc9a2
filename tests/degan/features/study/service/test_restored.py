"""An organiser restored from a backup, and a relay that restarts empty. The workers are stand-ins."""

import json
import shutil
from pathlib import Path

import pytest

from degan.features.study import invitation
from degan.features.study.organiser import commands as organiser
from degan.features.study.relay.relay_queue import SiteState
from degan.features.study.service import admission
from degan.features.study.site import policy
from degan.settings import yaml_text
from launch.__main__ import main
from tests.degan.features.study.service import test_service
from tests.degan.features.study.service.test_service import CODE, FILE

pytestmark = pytest.mark.slow

study = test_service.study


def restore(study, is_relay_empty):
    """Go back to the time before the first experiment."""
    shutil.rmtree(study.folder / "queue")
    if is_relay_empty:
        study.kill_relay()
        study.start_relay()


def queue():
    """The seed and the state of each experiment, by its number."""
    return {
        one.submission.number: (yaml_text.parse(one.submission.settings)["seed"], one.state)
        for one in organiser.overview(FILE).experiments
    }


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("is_relay_empty", [False, True])
def test_a_restored_organiser_catches_up_and_takes_a_new_number(study, capsys, is_relay_empty):
    Path("net.py").write_text(CODE)
    study.serve(*"ab")
    study.submit("--set", "seed=11")
    study.end("ab")
    study.submit("--set", "seed=12", "--code", "net.py")
    organiser.stop(FILE, 2)
    study.poll_once()

    restore(study, is_relay_empty)
    study.poll_once(after_s=5)
    capsys.readouterr()
    assert main(["status", FILE]) == 0 and "finished" in capsys.readouterr().out
    study.submit("--set", "seed=13")
    assert queue() == {1: (11, "finished"), 2: (12, "stopped"), 3: (13, "running")}
    assert [*organiser.inputs_of(FILE, 2).code.files] == ["net.py"] and not study.organiser.copies()


def test_an_experiment_with_a_used_number_inherits_nothing_and_moves_to_the_end(study):
    study.serve(*"ab")
    study.set_policy("a", approve_each=True)
    study.submit("--grid", "seed=11,12")
    assert main(["approve", "a.invite", "1"]) == 0
    study.poll_once()
    study.end("ab")
    assert main(["approve", "a.invite", "2"]) == 0

    study.services.clear()
    restore(study, is_relay_empty=True)
    study.set_policy("a", min_sites=3)
    study.submit("--grid", "seed=21,22")
    study.serve(*"ab")
    study.set_policy("a", min_sites=2)
    assert study.running() == {} and policy.read(Path("runs/s-a-service/policy.yaml")).approved == (1,)
    assert queue() == {1: (11, "finished"), 2: (22, "queued"), 3: (21, "queued")}
    study.poll_once()
    assert [study.states(number) for number in (2, 3)] == ["waiting accepted unseen"] * 2


@pytest.mark.costly
def test_an_experiment_that_has_begun_keeps_a_used_number_and_the_earlier_run_is_set_aside(study):
    study.serve(*"ab")
    study.submit("--set", "seed=11")
    study.end("ab")
    Path("runs/s-a-service/0001/model").touch()

    study.services.clear()
    restore(study, is_relay_empty=True)
    study.submit("--set", "seed=21", "--set", "bus.begin_with=1")
    study.serve("c")
    study.set_policy("c", min_sites=1)
    study.serve("a")
    study.set_policy("a", min_sites=1)
    assert (queue(), study.states(1)) == ({1: (21, "running")}, "declined unseen running")
    study.poll_once()
    assert study.running() == {"a": 1, "c": 1} and not Path("runs/s-a-service/0001/model").exists()
    assert len([*Path("runs/s-a-service").glob("0001.*/model")]) == 1


def test_numbers_that_only_a_sites_states_or_the_relays_marks_know_are_skipped(study):
    study.serve("a")
    study.relays["a"].put_states("a", dict.fromkeys((1, 2, 10**6), SiteState("finished")))
    study.organiser.client.set("degan:s-0003:0:finished", "mark")
    study.services.clear()
    study.submit("--set", "seed=21")
    assert queue() == {4: (21, "queued")} and main(["status", FILE, "--experiment", "2"]) == 2


def test_without_the_organiser_a_site_gets_the_request_and_its_code_from_another(study):
    Path("net.py").write_text(CODE)
    study.serve("a")
    study.submit("--code", "net.py")
    study.kill_relay()
    study.start_relay()
    study.serve(*"ab")
    study.poll_once()
    assert main(["approve", "a.invite", "1"]) == main(["approve", "b.invite", "1"]) == 0
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1} and study.organiser.index() is None


def test_a_site_works_under_access_rules_that_lack_its_copy(study):
    study.serve(*"ab")
    study.submit()
    rules = next(line for line in study.organiser.client.acl_list() if "user site-a " in line).split()[2:]
    study.organiser.client.execute_command("ACL", "SETUSER", "site-a", "reset", *(r for r in rules if ":copy" not in r))
    study.organiser.client.delete("degan-queue:index")
    study.end("ab")
    assert len(study.organiser.copies()) == 1 and study.states(1) == "finished finished unseen"


@pytest.mark.parametrize(
    ("installed", "is_declined"), [(invitation.VERSION, False), ("0.8.0", True)], ids=["same", "0.8"]
)
def test_a_service_of_an_earlier_release_declines_a_submission(study, monkeypatch, installed, is_declined):
    monkeypatch.setattr(admission, "version_of", lambda name: installed)
    study.submit()
    assert organiser.submission(FILE, 1).version == invitation.VERSION
    study.serve(*"ab")
    study.poll_once()
    assert study.running() == ({} if is_declined else {"a": 1, "b": 1})
    assert not is_declined or f"needs degan {invitation.VERSION}" in study.reason(1)


@pytest.mark.parametrize("block", ["mode", "bus"])
def test_a_setting_that_a_site_does_not_know_is_refused_with_both_versions(study, block):
    study.submit()
    values = yaml_text.parse(organiser.submission(FILE, 1).settings)
    newer = json.dumps(values | {block: values[block] | {"new_setting": 2}})
    study.resign(1, settings=newer, version="0.3.0+newer")
    study.serve("a")
    study.poll_once()
    assert "0.3.0+newer" in study.reason(1) and invitation.VERSION in study.reason(1)
