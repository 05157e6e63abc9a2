"""Workers on hosts as they are followed from here: every byte of their files, their last words, and an end in time."""

import itertools
import signal
import threading
from pathlib import Path

import pytest

from degan.utils.atomic import write_atomically
from launch.hosts import agent, fleet
from launch.hosts.copies import RunCopy
from launch.hosts.fleet import HostFleet
from launch.hosts.places import Place
from launch.hosts.ssh import ConnectionLostError, Host
from launch.output import Output
from peers.board import Wait

LINES = "".join(f"{number} größer als 図 {'é' * number}\n" for number in range(30)).encode()


class Near(Host):
    """A host whose agent is in this process; `before` is called before each look."""

    def ask(self, do, **words):
        self.before()
        return agent.ACTIONS[do](**words)

    def before(self):
        """Nothing."""

    def another_connection(self):
        return Near(self.target, self.address)


def followed(tmp_path, *hosts: Host) -> HostFleet:
    """A fleet with a worker on each host, whose folder is there/NAME."""
    places = []
    for number, host in enumerate(hosts):
        (tmp_path / "there" / host.target / "run" / f"w{number}").mkdir(parents=True)
        (tmp_path / "here" / f"w{number}").mkdir(parents=True)
        there = str(tmp_path / "there" / host.target)
        Path(there, "experiment.yaml").write_text("data: {split: {kind: iid}}")
        places.append(Place(host, there, [number]))
    return HostFleet(places, RunCopy(tmp_path / "here", Output()), Output())


def test_all_bytes_of_a_log_come_also_those_of_a_character_in_two_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(fleet, "POLL_S", 0.0)
    monkeypatch.setattr(agent, "MAX_RESPONSE_BYTES", 101)
    watched = followed(tmp_path, host := Near("a", "a"))
    log = tmp_path / "there" / "a" / "run" / "w0" / "log.txt"
    cut = LINES.index("図".encode()) + 1
    log.write_bytes(LINES[:cut])
    looks = itertools.count()

    def write_more():
        if next(looks) == 2:
            with open(log, "ab") as file:
                file.write(LINES[cut:])
            written.set()

    written = threading.Event()
    host.before = write_more
    watched.start()
    assert written.wait(20)
    watched.close()
    assert (tmp_path / "here" / "w0" / "log.txt").read_bytes() == LINES


def test_a_file_that_a_worker_has_made_anew_is_read_from_its_beginning(tmp_path, monkeypatch):
    monkeypatch.setattr(fleet, "POLL_S", 0.0)
    watched = followed(tmp_path, host := Near("a", "a"))
    stats = tmp_path / "there" / "a" / "run" / "w0" / "stats.jsonl"
    stats.write_bytes(LINES)
    looks, is_new = itertools.count(), threading.Event()

    def resume():
        if next(looks) == 2:
            write_atomically(stats, LINES[:200] + b"another\n" + LINES)
            is_new.set()

    host.before = resume
    watched.start()
    assert is_new.wait(20)
    watched.close()
    assert (tmp_path / "here" / "w0" / "stats.jsonl").read_bytes() == stats.read_bytes()


def test_each_later_command_copies_only_the_new_metrics(tmp_path):
    (tmp_path / "there/run/w0").mkdir(parents=True)
    place, records = Place(Near("a", "a"), str(tmp_path / "there"), [0]), ""
    for step in range(3):
        records += f'{{"step": {step}}}\n'
        (tmp_path / "there/run/metrics.jsonl").write_text(records)
        RunCopy(tmp_path / "here", Output()).poll(place)
        assert (tmp_path / "here/metrics.jsonl").read_text() == records


def test_lines_of_two_hosts_in_one_file_stay_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(agent, "MAX_RESPONSE_BYTES", 101)
    monkeypatch.setattr(fleet, "POLL_S", 60.0)
    watched = followed(tmp_path, *(both := (Near("a", "a"), Near("b", "b"))))
    # No host comes to its next lines before the other one has.
    together = threading.Barrier(2, timeout=20)
    for host in both:
        host.before = together.wait
    for name in "ab":
        (tmp_path / "there" / name / "run" / "metrics.jsonl").write_bytes(LINES.replace(b"als", 3 * name.encode()))
    watched.start()
    watched.close()
    lines = (tmp_path / "here" / "metrics.jsonl").read_bytes().splitlines()
    assert sorted(lines) == sorted((LINES.replace(b"als", b"aaa") + LINES.replace(b"als", b"bbb")).splitlines())


def test_the_reason_of_a_worker_is_in_its_last_words(tmp_path):
    watched = followed(tmp_path, Near("a", "a"))
    there = tmp_path / "there" / "a"
    (there / "run" / "w0" / "log.txt").write_text("2026-12-22 10:00:00 waiting for worker 1\n")
    watched.start()
    with open(there / "run" / "w0" / "log.txt", "a") as log:
        log.write("degan.worker: correct the host\n")
    (there / "w0.exit").write_text("2\n")
    watched.close()
    (worker,) = watched.newly_ended()
    assert worker.code == 2 and worker.last_lines()[-1] == "degan.worker: correct the host"


def test_a_process_that_keeps_a_worker_out_is_not_the_restarted_worker(tmp_path):
    (worker,) = followed(tmp_path, Near("a", "a")).workers
    for code, adopted in ((None, None), (1, 77), (-9, 77), (2, None)):
        worker.note({"code": code, "pid": 77})
        assert worker.adopted_pid == adopted


@pytest.mark.parametrize("is_silent", [True, False])
def test_nothing_is_written_after_the_end(tmp_path, monkeypatch, is_silent):
    """A host that does not answer holds up the end for a moment only, and its late answer comes to nothing."""

    class Silent(Near):
        def before(self):
            asked.set()
            if is_silent:
                assert was_cut.wait(20)
                raise ConnectionLostError("cut")

        def cut(self):
            was_cut.set()

    asked, was_cut = threading.Event(), threading.Event()
    monkeypatch.setattr(fleet, "POLL_S", 0.0)
    monkeypatch.setattr(fleet, "FINAL_POLL_TIMEOUT_S", 0.1 if is_silent else 20.0)
    watched = followed(tmp_path, Silent("a", "a"))
    watched.start()
    assert asked.wait(20)
    watched.close()
    assert was_cut.is_set() == is_silent
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("watch")]


@pytest.mark.parametrize(("written", "code"), [(0, 0), (2, 2), (128, 128), (137, -9), (143, -15), (255, 255)])
def test_only_the_exit_code_of_a_signal_is_reported_as_one(tmp_path, written, code):
    (tmp_path / "w0.exit").write_text(f"{written}\n")
    assert agent.look(str(tmp_path), [0], {})["states"]["0"]["code"] == code


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_worker_that_is_still_starting_can_be_ended(tmp_path, monkeypatch, number):
    for name in ("run", "project"):
        (tmp_path / name).mkdir()
    (python := tmp_path / "python").write_text("#!/bin/sh\n: > ../began; exec sleep 60\n")
    python.chmod(0o700)
    monkeypatch.setattr(agent.sys, "executable", str(python))
    started, start = [], agent._start_detached
    monkeypatch.setattr(agent, "_start_detached", lambda *arguments: started.append(start(*arguments)))
    agent.start_worker(str(tmp_path), 0, [])
    try:
        assert any((tmp_path / "began").exists() for _ in Wait(20, 0.01))
        # The request to stop together needs a handler, so it is not sent yet.
        assert agent.send(str(tmp_path), 0, signal.SIGUSR2) == {"was_there": False}
        agent.send(str(tmp_path), 0, number)

        codes = (agent.look(str(tmp_path), [0], {})["states"]["0"]["code"] for _ in Wait(20, 0.01))
        assert next(filter(None, codes), None) == -number
    finally:
        agent.end(str(tmp_path), is_done=False)
        started[0].wait(20)
