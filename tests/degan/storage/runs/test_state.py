"""The state of a run: running, finished, stopped, or failed and why."""

import io

import pytest

from degan.core.job.console import Console
from degan.storage.runs import lock, state
from degan.storage.runs.folder import read_latest
from degan.utils.logs import Log, add_timestamps
from degan.utils.pid_files import hold
from tests.support.run_folders import make_run, stats_line, write_lines

START = "2 workers start in runs/try"


@pytest.fixture
def folder(tmp_path):
    """A run of 1,000 steps whose workers have made 500, at 10 and 5 steps a second."""
    folder = make_run(tmp_path / "run")
    for worker in (0, 1):
        write_lines(folder / f"w{worker}" / "stats.jsonl", [stats_line(worker, step) for step in range(10, 501, 10)])
    return folder


def test_a_finished_run(tmp_path):
    folder = make_run(tmp_path / "run")
    now = state.run_state(read_latest(folder))
    assert now[:5] == ("finished", "", 1000, 1000, None)
    assert now.changed_s == pytest.approx((folder / "w1" / "stats.jsonl").stat().st_mtime, abs=1e-3)


def test_a_running_run_has_the_time_of_its_slowest_worker_left(folder):
    with hold(folder / "w0" / "pid"):
        assert state.run_state(read_latest(folder))[:5] == ("running", "", 500, 1000, pytest.approx(50))
        with hold(folder / "w1" / "pid"):
            assert state.run_state(read_latest(folder)).left_s == pytest.approx(100)


def test_workers_that_have_ended_without_a_word_were_killed(folder):
    (folder / "w1" / "pid").write_text("999999999")
    now = state.run_state(read_latest(folder))
    assert now.name == "failed" and now.why.startswith("worker 1 has ended without a message")
    (folder / "log.txt").write_text(add_timestamps("worker 1 was killed: on request; its newest checkpoint stands"))
    assert state.run_state(read_latest(folder))[:5] == ("stopped", "", 500, 1000, None)


@pytest.mark.parametrize(
    ("launcher", "first", "second", "name", "why"),
    [
        ("", "stopped after step 500, saved", "stopped after step 500, saved", "stopped", ""),
        ("", "finished after 500 steps\nClasses have collapsed", "", "finished", ""),
        ("", "", "degan.worker: the disk is full", "failed", "worker 1: the disk is full"),
        ("", "", "degan.worker: the disk is full\nstarting: importing torch", "stopped", ""),
        (
            f"{START}\nworker 1 failed (exit code 1); the others are being stopped",
            "degan.worker: worker 0 failed: no peer is left",
            "degan.worker: worker 1 failed: d_loss is nan",
            "failed",
            "worker 1 failed: d_loss is nan",
        ),
        (
            f"{START}\nworker 1 had died: SIGKILL",
            "finished after 9 steps",
            "",
            "finished",
            "worker 1 had died: SIGKILL",
        ),
        ("worker 1 had died: SIGKILL\n2 workers go on in runs/try", "", "", "stopped", ""),
    ],
)
def test_the_logs_of_a_stored_run_tell_how_it_has_ended(folder, launcher, first, second, name, why):
    for place, text in ((".", launcher), ("w0", first), ("w1", second)):
        (folder / place / "log.txt").write_text(add_timestamps(text))
    assert state.run_state(read_latest(folder))[:2] == (name, why)


def test_a_run_of_other_hosts_runs_while_its_folder_is_held_and_no_worker_has_ended(folder):
    with lock.held(folder, print):
        assert state.run_state(read_latest(folder)).name == "running"
        for worker in ("w0", "w1"):
            (folder / worker / "log.txt").write_text(add_timestamps("stopped after step 500"))
        # The launcher still holds the folder when it writes the report.
        assert state.run_state(read_latest(folder)).name == "stopped"
        (folder / "w1" / "log.txt").unlink()
        (folder / "log.txt").write_text(add_timestamps("worker 1 had died: SIGKILL"))
        assert state.run_state(read_latest(folder)).name == "failed"


def logs_of(folder):
    """The logs of the launcher and of both workers, all just started."""
    logs = Log(), Console(stream=io.StringIO()), Console(stream=io.StringIO())
    for log, place in zip(logs, (".", "w0", "w1"), strict=True):
        log.log_to(folder / place / "log.txt")
    logs[0].record("started")
    return logs


def test_no_sentence_of_a_log_changes_the_state(folder):
    launcher, first, second = logs_of(folder)
    launcher.note("worker 1 had died: SIGKILL")
    first.log("finished after 500 steps, says the user's code")
    second.log("degan.worker: prints the user's code")
    assert state.run_state(read_latest(folder))[:2] == ("stopped", "")
    first.record("finished")
    assert state.run_state(read_latest(folder))[:2] == ("finished", "")


def test_the_first_failure_is_the_cause_however_much_is_logged_after_it(folder):
    launcher, first, second = logs_of(folder)
    second.error("no Redis at redis://:secret@host:1\n" + "a line of a traceback\n" * 50)
    launcher.record("failed", 1, "worker 1 failed (exit code 2)")
    first.error("no peer is left")
    assert state.run_state(read_latest(folder))[:2] == ("failed", "worker 1: no Redis at redis://:***@host:1")


def test_a_new_start_ends_the_earlier_events_also_behind_half_a_line(folder):
    launcher, first, _ = logs_of(folder)
    launcher.record("failed", 1, "worker 1 had died: SIGKILL")
    assert state.run_state(read_latest(folder))[:2] == ("failed", "worker 1 had died: SIGKILL")
    first.error("the disk is full")
    with open(folder / "w0" / "events.jsonl", "a") as file:
        file.write('{"event": "fai')
    logs_of(folder)
    assert state.run_state(read_latest(folder))[:2] == ("stopped", "")


def test_an_early_error_is_recorded_only_under_a_launcher(folder):
    refused = Console(stream=io.StringIO())
    refused.adopt(folder / "w0")
    refused.error("worker 0 is already running")
    with open(folder / "w1" / "log.txt", "a") as stream:
        launched = Console(stream=stream)
        launched.adopt(folder / "w1")
        launched.error("the shard is empty")
    assert state.run_state(read_latest(folder))[:2] == ("failed", "worker 1: the shard is empty")
