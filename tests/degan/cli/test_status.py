"""How far a run is, and its end on request, by its folder."""

import json
import os
import signal

import pytest

from degan.cli import status
from degan.errors import UsageError
from degan.storage.runs import lock
from degan.utils.pid_files import hold
from launch import processes
from launch.output import Output
from tests.support.run_folders import make_run, stats_line, write_lines


@pytest.fixture
def run(tmp_path):
    folder = make_run(tmp_path / "run", steps=1000)
    lines = (folder / "w1" / "stats.jsonl").read_text().splitlines()
    (folder / "w1" / "stats.jsonl").write_text("\n".join(lines[:50]) + "\n")
    return folder


def states(folder, capsys) -> dict[int, str]:
    capsys.readouterr()
    assert status.show(str(folder), True, False, Output()) == 0
    return {one["worker"]: one["state"] for one in json.loads(capsys.readouterr().out)["workers"]}


@pytest.mark.slow
def test_how_far_each_worker_is(run, capsys):
    assert states(run, capsys) == {0: "finished", 1: "stopped"}
    with lock.held(run, print):
        # `degan hosts` follows it, and it has no process here.
        assert states(run, capsys) == {0: "finished", 1: "training"}
        (run / "w1" / "pid").write_text("999999999")
        assert states(run, capsys) == {0: "finished", 1: "stopped"}
    with hold(run / "w1" / "pid"):
        # A worker of a job, on another node.
        (run / "w1" / "pid").write_text("999999999")
        assert states(run, capsys) == {0: "finished", 1: "training"}
    assert status.show(str(run), False, False, Output()) == 0
    above, titles, *rows, behind, why = capsys.readouterr().out.splitlines()
    assert (above.strip(), titles.split()[-1]) == ("classifier", "distance")
    assert titles.split()[:3] == ["worker", "state", "step"] and behind == "behind: worker 1"
    assert why.startswith("worker 1 has ended without a message")
    assert [row.split()[:3] for row in rows] == [["w0", "finished", "1000/1000"], ["w1", "died", "500/1000"]]
    with pytest.raises(UsageError, match="no run folder"):
        status.show(str(run / "none"), False, False, Output())


def test_a_run_is_asked_to_stop_by_one_of_its_workers(run, capsys, monkeypatch):
    with pytest.raises(UsageError, match="no worker of .* trains on this machine"):
        status.stop(str(run), Output())
    sent = []
    monkeypatch.setattr(processes, "signal_pid", lambda pid, number: sent.append((pid, number)))
    with hold(run / "w0" / "pid"), hold(run / "w1" / "pid"):
        assert status.stop(str(run), Output()) == 0
    assert sent == [(os.getpid(), signal.SIGUSR2)] and capsys.readouterr().out.startswith("all workers are asked")
    with pytest.raises(UsageError, match="no run folder"):
        status.stop(str(run / "none"), Output())


def test_a_run_is_watched_until_no_worker_trains(run, capsys, monkeypatch):
    held = hold(run / "w1" / "pid")
    naps = []

    def nap(seconds: float) -> None:
        naps.append(seconds)
        if len(naps) == 2:
            held.close()

    monkeypatch.setattr(status.time, "sleep", nap)
    assert status.show(str(run), True, True, Output()) == 0
    looks = [json.loads(line)["workers"][1]["state"] for line in capsys.readouterr().out.splitlines()]
    assert looks == ["training", "training", "died"]


def test_the_status_tells_symptoms_the_time_left_and_why_a_worker_failed(run, capsys):
    write_lines(run / "w1" / "stats.jsonl", [stats_line(1, step, d_loss=0.001) for step in range(10, 801, 10)])
    with hold(run / "w1" / "pid"):
        status.show(str(run), False, False, Output())
    said = capsys.readouterr().out
    assert "The discriminator has won on worker 1" in said and said.endswith("about 40 s left\n")
    (run / "w1" / "log.txt").write_text("degan.worker: the disk is full\n")
    status.show(str(run), False, False, Output())
    assert capsys.readouterr().out.endswith("worker 1: the disk is full\n")
