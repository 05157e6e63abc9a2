"""The measurement of links, with real agents on this machine and a stand-in for ssh."""

import json
import re
import socket
import sys

import pytest

import degan.settings
from launch.__main__ import main
from launch.hosts import links, speeds
from launch.hosts.listing import parse_hosts
from peers.doctor.link import Link
from tests.support.checkups import closed_port
from tests.support.wheels import CHECKOUT_PATH

SSH = """#!/bin/bash
export HOME={home} PYTHONPATH={root}
case "${{@: -2:1}}" in
  denied) echo "Permission denied" >&2; exit 255;;
  silent) exec sleep 600;;
esac
exec bash -c "${{!#}}"
"""


@pytest.fixture
def ssh(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "home").mkdir()
    (tmp_path / "ssh").write_text(SSH.format(home=tmp_path / "home", root=CHECKOUT_PATH))
    (tmp_path / "ssh").chmod(0o755)
    return str(tmp_path / "ssh")


@pytest.mark.slow
def test_the_doctor_measures_without_a_redis_and_its_line_can_be_pasted(ssh, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("degan.worker.device_check.time_step", lambda *words: 1e-9)
    (tmp_path / "hosts").write_text("a address=127.0.0.1\ndenied address=127.0.0.1\nguest redis=a\n")
    # The guest has no listener, so its name is never resolved.
    words = ["doctor", "smoke", "--hosts", "hosts", "--python", sys.executable, "--ssh", ssh, "--json"]
    assert main(words) == 2
    rows = [row for row in json.loads(capsys.readouterr().out) if row["node"] == "links"]
    link, failure, waiting, recommended = rows
    assert link["seen"].startswith("a to guest: ") and link["state"] == "ok"
    assert failure["state"] == "fail" and "ssh-copy-id denied" in failure["seen"]
    assert (waiting["check"], waiting["state"]) == ("waiting", "warn")
    assert degan.settings.parse(recommended["fix"])["mode"]["local_time_s"] > 0
    assert list((tmp_path / "home").iterdir()) == []


@pytest.mark.parametrize(("more", "mode"), [([], "streaming_diloco"), (["--gan"], "partial_exchange")])
def test_the_options_for_a_script_can_be_pasted(more, mode, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("degan.worker.doctor_links.measure", lambda hosts: ({"a to b": Link(0.1, 12e6)}, []))
    assert main(["doctor", "--hosts", "a,b", "--weights", "8000000", "--step-s", "0.1", "--json", *more]) == 0
    (options,) = re.findall(r'"(--set [^"]+)"', capsys.readouterr().out)

    (script := tmp_path / "train.py").write_text("import degan")
    assert main(["local", "--script", str(script), "--dry-run", *options.split()]) == 0
    assert f"mode.name={mode} " in options and "mode.local_time_s=" in options


def test_the_doctor_warns_if_there_is_no_link_to_measure(capsys, monkeypatch):
    monkeypatch.setattr("degan.worker.doctor_links.measure", lambda hosts: ({}, []))
    assert main(["doctor", "--hosts", "a", "--weights", "1000", "--step-s", "0.1", "--json"]) == 0
    assert [(row["check"], row["state"]) for row in json.loads(capsys.readouterr().out)] == [("link", "warn")]


@pytest.mark.parametrize(("weights", "state"), [("8000000", "ok"), ("800000000", "warn")])
def test_the_doctor_warns_of_a_delay_that_may_not_pay(weights, state, capsys, monkeypatch):
    monkeypatch.setattr("degan.worker.doctor_links.measure", lambda hosts: ({"a to b": Link(0.1, 12e6)}, []))
    assert main(["doctor", "--hosts", "a,b", "--weights", weights, "--step-s", "0.1", "--json"]) == 0
    (advice,) = [row for row in json.loads(capsys.readouterr().out) if row["check"] == "recommended"]
    assert advice["state"] == state and "mode.slack=2 " in advice["fix"]


@pytest.mark.parametrize(
    "words", ["--weights 5 --step-s 1", "--hosts a,b --gan", "smoke --hosts a,b --weights 5 --step-s 1"]
)
def test_a_description_of_a_script_must_be_complete_and_alone(words, capsys):
    assert main(["doctor", *words.split()]) == 2
    assert "--weights" in capsys.readouterr().err


@pytest.mark.costly
def test_each_host_reads_from_the_next_and_a_copy_of_degan_is_removed(ssh, tmp_path):
    hosts = parse_hosts("a address=127.0.0.1,b address=127.0.0.1,c address=127.0.0.1", sys.executable, ssh, True)
    found, problems = links.measure(hosts)
    assert (list(found), problems) == (["b to a", "c to b", "a to c"], [])
    assert all(min(link) > 0 for link in found.values())
    assert list((tmp_path / "home" / ".degan").iterdir()) == []


@pytest.mark.costly
def test_a_host_times_a_step_for_its_workers_and_a_copy_of_degan_is_removed(ssh, tmp_path, monkeypatch):
    monkeypatch.setattr(speeds, "time_step", lambda device, workers: {"step_s": 1000.0})
    hosts = parse_hosts("a address=127.0.0.1", sys.executable, ssh, True) * 2
    # As in the doctor, which has removed the copy once before.
    links.measure(hosts)
    first, second = speeds.measure_speeds(hosts, "cpu")
    assert first == second > 1
    assert list((tmp_path / "home" / ".degan").iterdir()) == []


@pytest.mark.slow
def test_a_silent_host_is_given_up(ssh, monkeypatch):
    monkeypatch.setattr(links, "DEADLINE_S", 0.3)
    found, (problem,) = links.measure(parse_hosts("silent address=127.0.0.1", sys.executable, ssh))
    assert not found and problem.startswith("silent: no answer")


def test_a_listener_answers_only_its_token_and_avoids_a_port_in_use():
    with socket.create_server(("", 0)) as taken, closed_port() as closed:
        listener = links.listen("a" * 32, taken.getsockname()[1])["listener"] | {"addresses": ["127.0.0.1"]}
        listeners = {"own": listener, "other": listener | {"token": "b" * 32}, "closed": listener | {"port": closed}}
        found = links.probe(listeners, reads=True, writes=True)["found"]
    assert list(found) == ["own"] and found["own"]["bytes_s"] > 0


def test_the_options_of_ssh_need_hosts(capsys):
    assert main(["doctor", "smoke", "--sync"]) == 2 and "--hosts" in capsys.readouterr().err


def test_a_host_that_is_cut_off_is_not_blamed_on_the_others():
    found = {"a": ["b"], "b": ["a"], "closed": ["a", "b"], "guest": ["a", "b"], "silent": []}
    listeners = dict.fromkeys(["a", "b", "closed", "silent"], {"port": 7})
    closed, silent = links._missing_paths(found, listeners)
    assert closed.startswith("a, b, guest cannot reach closed") and silent.startswith("silent has no connection")
