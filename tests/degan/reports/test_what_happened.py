"""The pages and `degan status` tell the same story: deaths, departures, limits, commands, differences."""

import json
import os
import re
import shutil

import numpy as np
import pytest

from degan.cli import compare, status
from degan.reports.pages.overview import render_row
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs import lock, run_id, state, undrawn
from degan.storage.runs.folder import read_latest, read_run
from degan.storage.runs.model_steps import steps_in
from degan.utils.logs import Log
from degan.utils.pid_files import hold
from launch.output import Output
from tests.degan.reports.reading import text_of
from tests.support.run_folders import Page, make_run, metric_lines, stats_line, write_lines

KILLED = "worker 1 died: killed by SIGKILL"
COMMAND = "degan local second --out second --code net.py --resume"


def advance(folder, *steps, **changes):
    for worker, last in enumerate(steps):
        lines = [stats_line(worker, step, **{"live_peers": 2} | changes) for step in range(10, last + 1, 10)]
        write_lines(folder / f"w{worker}/stats.jsonl", lines)


def launcher_of(folder):
    log = Log()
    log.log_to(folder / "log.txt")
    log.record("started")
    log.record_resume(f"{COMMAND} latest", folder)
    return log


def stop(folder, worker, step):
    write_lines(folder / f"w{worker}/events.jsonl", [{"event": "stopped", "step": step}])
    (folder / f"w{worker}/checkpoints/{step:06d}").mkdir(parents=True)


def terminal(folder, capsys):
    capsys.readouterr()
    status.show(str(folder), False, False, Output())
    return capsys.readouterr().out


def row_of(folder):
    run = read_latest(folder)
    return render_row("run", run, state.run_state(run))


def comparison(tmp_path, *folders):
    compare.compare(folders, tmp_path / "compare.html")
    return Page((tmp_path / "compare.html").read_text()).text


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = make_run(tmp_path / "second", workers=3)
    advance(folder, 500, 500, 500)
    return folder


@pytest.mark.slow
def test_a_death_is_told_at_once_and_counts_once(run, capsys):
    launcher = launcher_of(run)
    with lock.held(run, print), hold(run / "w0/pid"), hold(run / "w2/pid"):
        launcher.record("lost", 1, KILLED)
        page, shown = text_of(run), terminal(run, capsys)
        for text in (page.partition("Step 0")[0], shown):
            assert KILLED in text and "The others wait for it at most 30 s" in text
        assert "Running without worker 1" in page and "no worker lost" not in page
        assert re.search(r"w1 +died +500/1000 +- ", shown) and re.search(r"worker 1 died 500 .* kB – ", page)

        advance(run, 700, 500, 700)
        for worker in (0, 2):
            with open(run / f"w{worker}/stats.jsonl", "a") as file:
                print(json.dumps(stats_line(worker, 710, live_peers=1)), file=file)
        undrawn.write(run / "w0", [undrawn.Gap((1,), 3, 0.33, 501, 710)])
        page = text_of(run)
        assert "saw 1 of 2 peers" in page and " 1 fault " in page and "The others continue without it." in page

        # On another host only the launcher sees a restart.
        launcher.record("returned", 1)
        assert "Running without" not in text_of(run) and f"{KILLED}; it was started again." in text_of(run)


@pytest.mark.slow
@pytest.mark.parametrize("has_launcher", [True, False])
def test_the_death_of_all_workers_is_three_deaths(run, tmp_path, has_launcher):
    launcher = launcher_of(run)
    for worker in range(3):
        (run / f"w{worker}/pid").write_text("999999999")
        if has_launcher:
            launcher.record("lost", worker, f"worker {worker} died")
    assert re.search("Failed .* 3 faults", text_of(run))
    assert "3 died" in comparison(tmp_path, run, make_run(tmp_path / "whole"))


@pytest.mark.slow
def test_a_worker_that_left_is_marked_and_a_joint_stop_is_no_fault(run, tmp_path, capsys):
    for worker in range(3):
        stop(run, worker, 503)
    assert "Stopped 503 of" in text_of(run) and "no worker lost" in text_of(run)

    advance(run, 1000, 500, 1000)
    undrawn.write(run / "w0", [undrawn.Gap((1,), 3, 0.39, 504, 1000)])
    assert '"state finished doubt">Finished without worker 1<' in row_of(run)
    for text in (row_of(run), terminal(run, capsys)):
        assert "left after step 503" in text and "Nobody has drawn 39%" in text
    assert "1 left" in comparison(tmp_path, run, make_run(tmp_path / "whole"))


@pytest.mark.slow
def test_the_commands_are_the_launchers_and_name_this_run(run, tmp_path, capsys):
    launcher_of(run)
    stop(run, 0, 503)
    guard = f"{run_id.VARIABLE}={run_id.of(run)} "
    for text, before in ((text_of(run), guard), (terminal(run, capsys), "")):
        assert f"resume: cd {tmp_path} && {before}{COMMAND} latest" in text

    advance(run, 1000, 1000, 1000)
    for text, before in ((text_of(run), guard), (terminal(run, capsys), "")):
        assert f"10 minutes more: cd {tmp_path} && {before}{COMMAND} --minutes 10" in text

    copy = shutil.copytree(run, tmp_path / "copy")
    assert f"degan local {copy} --out {copy} --code net.py --resume --minutes 10" in text_of(copy)
    os.remove(copy / "events.jsonl")
    assert f"--out {copy} --resume --minutes 10" in text_of(copy)


def test_the_step_of_a_worker_that_was_killed_on_request_has_a_model(run, capsys):
    launcher = launcher_of(run)
    for worker in range(3):
        (run / f"w{worker}/checkpoints/000400").mkdir(parents=True)
        launcher.record("stopped", worker)
    assert state.run_state(read_latest(run)).step in steps_in(run)
    assert terminal(run, capsys).count("stopped   400/1000") == 3


@pytest.mark.slow
@pytest.mark.parametrize("estimate", [{}, {"planned_steps": 10**9}, {"planned_steps": 4000}])
def test_a_run_that_is_limited_by_minutes_shows_them(tmp_path, capsys, estimate):
    folder = make_run(tmp_path / "run", "run.steps=null", "run.minutes=8")
    # 100 s of training, and a sixth of the time in evaluations.
    advance(folder, 500, 500, spent_s={"training": 5.0, "evaluation": 1.0}, **estimate)
    with hold(folder / "w0/pid"), hold(folder / "w1/pid"):
        assert "500 steps, 2 of 8 minutes about 6 min left" in text_of(folder)
        assert "about 6 min left" in terminal(folder, capsys)
    assert not re.search("1,?000,?000,?000", comparison(tmp_path, folder, make_run(tmp_path / "other")))


@pytest.mark.slow
def test_a_value_has_its_own_step(run, tmp_path):
    write_lines(run / "metrics.jsonl", metric_lines(0, [0, 250], s250=77.0))
    page = text_of(run)
    assert "classifier distance 77 at step 250" in page and "has 77 at step 250" in page
    assert "→ 77 at step 250" in page and "classifier distance at step 250" in row_of(run)
    assert "step 1,000 · classifier distance 77 at step 250" in comparison(tmp_path, run, make_run(tmp_path / "other"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "row"),
    [
        ("mode.slack=2", "mode.slack=null", "mode.slack 2 null"),
        ("seed=1", "mode.local_time_s=3", "mode.local_time_s null 3.0"),
        ("seed=1", "bus.divergence_limit=5", "bus.divergence_limit 30.0 5.0"),
    ],
)
def test_a_comparison_has_both_values_of_a_setting(tmp_path, first, second, row):
    text = comparison(
        tmp_path, *(make_run(tmp_path / name, "mode.codec=raw", one) for name, one in (("a", first), ("b", second)))
    )
    key, one, other = row.split()
    assert f"run {key} a {one} b {other}" in text and "Only the seeds" not in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "sentence"),
    [
        (20.0, "b has the better last classifier distance: 20 at step 1,000; a has 35.3 at step 1,000."),
        (None, "a has the better last classifier distance: 35.3 at step 1,000; b has not finite"),
        (35.3, "are equal"),
    ],
)
def test_a_comparison_names_the_better_run(tmp_path, last, sentence):
    first, second = make_run(tmp_path / "a"), make_run(tmp_path / "b")
    write_lines(second / "metrics.jsonl", metric_lines(0, [0, 1000], s1000=last))
    assert sentence in comparison(tmp_path, first, second)


def test_the_slider_has_the_steps_that_can_be_drawn_from(run):
    (run / "w0/snapshots").mkdir()
    for step in range(0, 1001, 10):
        save_png(run / f"fakes-{step:06d}.png", np.zeros((2, 2, 3), np.uint8))
    for step in (0, 130, 470, 990):
        (run / f"w0/snapshots/{step:06d}.safetensors").touch()
    assert [image.step for image in read_run(run).sample_grids] == [0, 130, 470, 990, 1000]
