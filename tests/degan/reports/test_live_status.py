"""What the pages say while a worker is dead, frozen or starting, and of runs that cannot be compared."""

import os
import re
import time

import pytest

from degan.core.job.console import Console
from degan.errors import UsageError
from degan.reports.assessment import status_of
from degan.reports.pages.run_page import render_sections
from degan.storage.runs import lock, run_id, state
from degan.storage.runs.folder import read_run
from degan.utils import heartbeat
from degan.utils.pid_files import hold
from launch.__main__ import main
from tests.degan.reports.reading import text_of
from tests.degan.reports.test_what_happened import KILLED, advance, comparison, launcher_of, terminal
from tests.support.run_folders import Page, make_run, metric_lines, write_lines


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = make_run(tmp_path / "second", steps=2000)
    advance(folder, 1500, 1500, live_peers=1)
    return folder


def live(folder, section="state"):
    return Page(render_sections(read_run(folder), [section])[section]).text


def start(folder, worker):
    console = Console(is_quiet=True)
    console.log_to(folder / f"w{worker}/log.txt")
    return console


def test_the_last_worker_will_stop_and_the_page_has_the_restart(run, capsys):
    launcher = launcher_of(run)
    with lock.held(run, print), hold(run / "w0/pid"):
        launcher.record("lost", 1, KILLED)
        launcher.record_restart(1, "degan worker 1 --resume latest")
        for text in (live(run), terminal(run, capsys)):
            assert "Unless a peer returns, worker 0 stops after 30 s alone" in text and "continue" not in text
            assert f"restart worker 1: cd {run.parent} && degan worker 1 --resume latest" in text


def test_a_frozen_worker_is_awaited_then_lost_and_its_symptoms_go(run):
    lines = [*metric_lines(0, [1500]), *metric_lines(1, [1250])]
    for line in lines:
        if (line["worker"], line["metric"]) == (1, "coverage5000_classes"):
            line["value"] = 2.0
    write_lines(run / "metrics.jsonl", lines)
    start(run, 1)

    def after(silent_s):
        os.utime(run / "w1/events.jsonl", (0, time.time() - silent_s))
        return live(run)

    with hold(run / "w0/pid"), hold(run / "w1/pid"):
        assert "collapsed" in after(0) and "answer" not in after(0)
        assert re.search("^Running 1,500 .* worker 1 does not answer.* waits for it at most 30 s", after(10))
        assert re.search("^Running without worker 1 .* worker 0 stops after 30 s", after(40))
        assert "collapsed" not in after(40)
    with hold(run / "w1/pid"):
        assert after(40).startswith("Running") and "To resume" not in after(40)


def test_a_worker_has_a_heartbeat_until_it_ends(run, monkeypatch):
    monkeypatch.setattr(heartbeat, "INTERVAL_S", 0.01)
    console, file = start(run, 0), run / "w0/events.jsonl"
    os.utime(file, (0, 1))
    deadline_s = time.monotonic() + 20
    with console.beating(is_thread=False):
        while heartbeat.last_beat_s(file) == 1 and time.monotonic() < deadline_s:
            time.sleep(0.01)
    assert heartbeat.last_beat_s(file) == pytest.approx(time.time(), abs=20)


@pytest.mark.parametrize("restart", ["returned", "started", "unseen", "no launcher"])
def test_a_death_stays_among_the_faults_of_a_finished_run(run, restart):
    if restart != "no launcher":
        launcher = launcher_of(run)
        launcher.record("lost", 1, KILLED)
        if restart != "unseen":
            launcher.record(restart, 1 if restart == "returned" else None)
    write_lines(run / "w1/events.jsonl", [{"event": "started", "process_s": 1.0}] * 2)
    start(run, 1).record("finished")
    advance(run, 2000, 2000, live_peers=1)
    assert re.match("Finished 2,000 steps .* 1 fault ", live(run))
    assert f"{'worker 1 died' if restart == 'no launcher' else KILLED}; it was started again." in live(run, "faults")


def test_an_extended_run_starts(run):
    advance(run, 2000, 2000, live_peers=1)
    launcher, first = launcher_of(run), start(run, 0)
    first.record("finished")
    with lock.held(run, print):
        assert live(run).startswith("Finished") and "minutes more" in live(run)
        launcher.record("starting")
        assert live(run).startswith("Starting") and "minutes more" not in live(run)
        launcher.record("started")
        start(run, 0)
        assert live(run).startswith("Running") and "minutes more" not in live(run)


@pytest.mark.parametrize(("slope", "tone"), [(20, "doubt"), (95, "good")])
def test_the_status_has_the_floor_beside_the_value(tmp_path, slope, tone):
    folder = make_run(tmp_path / "run", workers=1)
    values = {f"s{250 * index}": 400.0 - slope * index for index in range(5)}
    write_lines(folder / "metrics.jsonl", metric_lines(0, range(0, 1001, 250), **values))
    status = status_of(loaded := read_run(folder), state.run_state(loaded))
    assert status.distance == f"classifier distance {400 - 4 * slope}, floor 3.25" and status.tone == tone


def test_the_command_of_a_report_refuses_another_run_in_its_folder(run, monkeypatch, capsys):
    launcher_of(run).note("the first run")
    identity = re.search(rf"&& {run_id.VARIABLE}=(\w+) degan local second", text_of(run))[1]
    monkeypatch.setenv(run_id.VARIABLE, identity)
    run_id.check(run)

    run.rename(run.with_name("old"))
    launcher_of(make_run(run)).note("another run")
    monkeypatch.setenv(run_id.VARIABLE, identity)
    assert main(["local", "second", "--out", "second", "--resume", "latest", "--dry-run"]) == 2
    assert run_id.VARIABLE in capsys.readouterr().err
    monkeypatch.setenv(run_id.VARIABLE, identity)
    with pytest.raises(UsageError):
        run_id.check(run.with_name("gone"))


def test_the_commands_of_a_report_name_its_folder(run):
    text = text_of(run)
    assert f"degan evaluate {run} --set" in text and " RUN " not in text


@pytest.mark.parametrize(
    ("setting", "metric", "why", "fix"),
    [
        ("model.image_size=32", "fid5000_classifier", "image size", "same value"),
        ("seed=9", "fid500_classifier", "500 and 5,000", "--samples 5000"),
    ],
)
def test_runs_that_were_measured_differently_have_no_winner(tmp_path, setting, metric, why, fix):
    first, second = make_run(tmp_path / "a", experiment="smoke"), make_run(tmp_path / "b", setting, experiment="smoke")
    write_lines(second / "metrics.jsonl", [{"step": 1000, "worker": 0, "metric": metric, "value": 5.0}])
    text = comparison(tmp_path, first, second)
    assert re.search(f"No run is named better: [^.]*{why}.*{fix}", text) and "has the better" not in text
