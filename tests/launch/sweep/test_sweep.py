"""Sweeps: the runs of a grid, wrong grids in one line, and a sweep that is killed, resumed and made larger."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from degan.errors import UsageError
from degan.reports.pages import compare_page
from degan.storage.runs import lock
from launch import processes
from launch.interrupts import Interrupts
from launch.local.plan import Commands, Limits
from launch.output import Output
from launch.sweep import grid
from launch.sweep import run as sweep
from tests.support.deaths import at_each_operation
from tests.support.run_folders import make_run

ROOT = Path(__file__).parents[3]


def names(*texts: str) -> list[str]:
    return [cell.name for cell in grid.cells(texts)]


def test_the_runs_of_a_grid():
    assert names("mode.parts=1,4", "seed=1..3") == [f"parts={p},seed={s}" for p in (1, 4) for s in (1, 2, 3)]
    (first, second) = grid.cells(["data.split={kind: iid},{kind: classes, groups: [[0], [1]]}"])
    assert first.settings == ("data.split={kind: iid}",)
    assert second.settings == ("data.split={kind: classes, groups: [[0], [1]]}",)
    assert (first.name, second.name) == ("split=-kind-iid", "split=-kind-classes,-groups-0-,-1")
    # Where two keys end alike their whole names are needed.
    assert names("data.name=a", "mode.name=b") == ["data.name=a,mode.name=b"]
    assert names("seed=-1..1") == ["seed=-1", "seed=0", "seed=1"]
    assert names("name=a/b,a b,a-b") == ["name=a-b", "name=a-b+2", "name=a-b+3"]


@pytest.mark.parametrize(
    ("texts", "line"),
    [
        (["seed"], "--grid seed: "),
        (["seed="], "KEY=VALUE"),
        (["=1,2"], "KEY=VALUE"),
        (["seed=1,,2"], "KEY=VALUE"),
        (["seed=1,2,1"], "seed=1,2,1: 1 "),
        (["seed=1..3,2"], "seed=1..3,2: 2 "),
        (["seed=1", "seed=2"], "--grid seed: "),
        (["seed=3..1"], "3..1"),
        (["seed=1..999999999999"], "10,000"),
        (["seed=1..200", "run.steps=1..200"], "40,000"),
    ],
)
def test_a_wrong_grid_is_one_line(texts, line):
    with pytest.raises(UsageError, match=line.replace(".", r"\.")) as caught:
        grid.cells(texts)
    assert "\n" not in str(caught.value)


# The words of `degan local`: a run that copies a folder, and fails or waits where its settings say so.
STAND_IN = """
import pathlib, shutil, sys, time
import degan.settings
words = sys.argv[1:]
out, settings = pathlib.Path(words[words.index("--out") + 1]), " ".join(words)
with open(out.parent / "begun", "a") as file:
    file.write(out.name + (" again" if "--resume" in words else "") + chr(10))
shutil.copytree(SOURCE, out, dirs_exist_ok=True)
overrides = [value for option, value in zip(words, words[1:]) if option == "--set"]
(out / "experiment.yaml").write_text(degan.settings.dump(degan.settings.load(words[1], overrides)))
if "seed=2" in settings:
    sys.exit("error: no room left")
while "seed=3" in settings and not (out.parent / "go").exists():
    time.sleep(0.02)
"""


@pytest.fixture
def commands(tmp_path):
    source = make_run(tmp_path / "source", steps=20)
    (tmp_path / "local.py").write_text(STAND_IN.replace("SOURCE", repr(str(source))))
    return Commands(launch=(sys.executable, str(tmp_path / "local.py")))


def make(commands: Commands, out: Path, *grids: str, **more) -> sweep.Sweep:
    return sweep.make("smoke", grids, str(out), commands=commands, **more)


@pytest.mark.costly
def test_a_failed_run_is_named_and_tried_again_and_the_others_are_compared(commands, tmp_path, capsys):
    out = tmp_path / "sweep"
    assert sweep.run(make(commands, out, "seed=1,2,4", at_once=2), Output()) == 1
    said = capsys.readouterr()
    assert said.err.splitlines() == [f"seed=2 failed: no room left; its output is {out}/seed=2.log"]
    head, *rows = [
        line.split() for line in said.out.splitlines() if "classifier distance" in line or line.startswith("run")
    ]
    assert head == ["run", "last", "best", "sent", "time"] and [row[0] for row in rows] == ["seed=1", "seed=4"]
    assert (out / "compare.html").is_file() and f"compared on {out}/compare.html\n" in said.out
    assert said.out.endswith("--resume\n")
    lines = {line["run"]: line for line in map(json.loads, (out / "sweep.jsonl").read_text().splitlines())}
    assert {name: line["code"] for name, line in lines.items()} == {"seed=1": 0, "seed=2": 1, "seed=4": 0}
    assert lines["seed=2"]["settings"] == ["seed=2"] and lines["seed=2"]["why"] == "no room left"
    # With another value only what is missing runs.
    before = (out / "begun").read_text().splitlines()
    assert sweep.run(make(commands, out, "seed=1,2,4,5", resume=True), Output()) == 1
    assert (out / "begun").read_text().splitlines()[len(before) :] == ["seed=2 again", "seed=5"]


@pytest.mark.slow
def test_a_sweep_has_a_log_and_bears_the_removal_of_a_finished_run(commands, tmp_path, capsys):
    out = tmp_path / "sweep"
    assert sweep.run(make(commands, out, "seed=1,4", at_once=2), Output(is_quiet=True)) == 0
    assert "seed=4 begins" in (out / "log.txt").read_text() and "begins" not in capsys.readouterr().out
    shutil.rmtree(out / "seed=1")
    assert sweep.run(make(commands, out, "seed=1,4", resume=True), Output()) == 0
    assert ["seed=1", "-", "-", "-", "-"] in map(str.split, capsys.readouterr().out.splitlines())


def refuse(*words):
    raise UsageError("the disk is full")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compared", "why"),
    [
        (refuse, "the disk is full"),
        (lambda *words: bytearray(2**60), "MemoryError"),
        (lambda *words: signal.raise_signal(signal.SIGINT), "interrupted by SIGINT"),
        (lambda *words: signal.raise_signal(signal.SIGTERM), "interrupted by SIGTERM"),
    ],
)
def test_a_comparison_that_fails_or_is_ended_is_one_line(commands, tmp_path, capsys, monkeypatch, compared, why):
    out = tmp_path / "sweep"
    with monkeypatch.context() as patch:
        patch.setattr(compare_page, "write_comparison", compared)
        assert sweep.run(make(commands, out, "seed=1,4", at_once=2), Output()) == 0
    said = capsys.readouterr()
    assert said.out.endswith(f"cannot write the comparison: {why}; the same command with --resume tries again\n")
    assert said.err == "" and not (out / "compare.html").exists()
    assert sweep.run(make(commands, out, "seed=1,4", resume=True), Output()) == 0
    assert (out / "compare.html").is_file() and len((out / "begun").read_text().split()) == 2


@pytest.mark.slow
def test_the_runs_of_a_sweep_on_hosts_and_as_jobs(commands, tmp_path, capsys):
    way = sweep.make_launcher("hosts", "a,b", "--python '/opt/a py'")
    assert way.options == ("--hosts", "a,b", "--python", "/opt/a py")
    assert sweep.make_launcher("slurm", None, "--sbatch=--partition=gpu").options == (
        *("--submit", "--wait", "--sbatch=--partition=gpu"),
    )
    for words, line in (
        (("hosts", None, ""), "--on hosts: .*--hosts"),
        (("slurm", "a", ""), "--on slurm: .*--hosts"),
        (("local", None, "--sync"), "--with: "),
    ):
        with pytest.raises(UsageError, match=line):
            sweep.make_launcher(*words)
    # The stand-in writes its words down.
    script = Path(commands.launch[1])
    script.write_text(script.read_text() + "(out / 'hosts.json').touch(); (out / 'words').write_text(settings)")
    out = tmp_path / "sweep"
    assert sweep.run(make(commands, out, "seed=1", way=way), Output()) == 0
    words = (out / "seed=1" / "words").read_text().split()
    assert words[0] == "hosts" and "--hosts a,b --python /opt/a py" in " ".join(words) and "--resume" not in words
    (out / "sweep.jsonl").unlink()
    assert sweep.run(make(commands, out, "seed=1", way=way, resume=True), Output()) == 0
    assert (out / "seed=1" / "words").read_text().endswith(" --resume")


@pytest.mark.release
def test_a_sweep_that_is_killed_goes_on_with_what_is_missing(commands, tmp_path):
    out, code = (
        tmp_path / "sweep",
        "import sys; from tests.launch.sweep import test_sweep; test_sweep.live(*sys.argv[1:])",
    )
    words = [sys.executable, "-c", code, str(tmp_path / "local.py"), str(out)]
    first = subprocess.Popen(words, cwd=ROOT)
    wait_for(lambda: (out / "begun").exists() and "seed=3" in (out / "begun").read_text())
    first.kill()
    assert first.wait() == -signal.SIGKILL
    (out / "go").touch()
    ended = subprocess.run([*words, "again"], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 0, ended.stderr
    assert (out / "begun").read_text().split("\n") == ["seed=1", "seed=3", "seed=3 again", "seed=4", ""]


@pytest.mark.costly
def test_a_second_start_is_refused_and_leaves_the_first_alone(commands, tmp_path, monkeypatch):
    out, code = (
        tmp_path / "sweep",
        "import sys; from tests.launch.sweep import test_sweep; test_sweep.live(*sys.argv[1:])",
    )
    monkeypatch.setattr(lock, "LOCK_RETRY_S", 0.0)
    early = make(commands, out, "seed=1,3,4")
    with subprocess.Popen([sys.executable, "-c", code, str(tmp_path / "local.py"), str(out)], cwd=ROOT) as first:
        wait_for(lambda: (out / "begun").exists() and "seed=3" in (out / "begun").read_text())
        who = f"sweep is in use by process {first.pid} on "
        for resume in (False, True):
            with pytest.raises(UsageError, match=who):
                make(commands, out, "seed=1,3,4", resume=resume)
        with pytest.raises(UsageError, match=who):
            sweep.run(early, Output())
        (out / "go").touch()
        assert first.wait(60) == 0
    assert (out / "begun").read_text().split() == ["seed=1", "seed=3", "seed=4"]
    with pytest.raises(UsageError, match="--out.*--resume"):
        sweep.run(early, Output())


@pytest.mark.slow
def test_a_sweep_that_is_killed_while_it_begins_can_begin_or_go_on(commands, tmp_path, monkeypatch):
    out = tmp_path / "sweep"

    def begin():
        shutil.rmtree(out, ignore_errors=True)
        begin.made = make(commands, out, "seed=1")

    monkeypatch.setattr(sweep, "_start", lambda *words: 1 / 0)
    again = []
    with pytest.raises(ZeroDivisionError):
        for _ in at_each_operation(begin, lambda: sweep.run(begin.made, Output())):
            again.append(make(commands, out, "seed=1", resume=(out / "experiment.yaml").exists()))
    assert len(again) >= 3


@pytest.mark.costly
def test_ctrl_c_ends_the_runs_and_names_the_way_to_go_on(commands, tmp_path):
    out, code = (
        tmp_path / "sweep",
        "import sys; from tests.launch.sweep import test_sweep; test_sweep.live(*sys.argv[1:])",
    )
    words = [sys.executable, "-c", code, str(tmp_path / "local.py"), str(out)]
    first = subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    wait_for(lambda: (out / "begun").exists() and "seed=3" in (out / "begun").read_text())
    first.send_signal(signal.SIGINT)
    said, _ = first.communicate(timeout=60)
    assert first.returncode == 130 and said.endswith("--resume; 1 runs are finished\n")


@pytest.mark.slow
def test_runs_have_the_time_that_they_need_to_save(commands, tmp_path, monkeypatch):
    """A run saves, and writes its report; a shorter time would kill it meanwhile."""
    given, real = [], processes.stop

    def stop(running, number, grace_s, tick):
        given.append((number, grace_s))
        return real(running, signal.SIGKILL, 10.0, tick)

    monkeypatch.setattr(processes, "stop", stop)
    monkeypatch.setattr(sweep, "Interrupts", Interrupted)
    made = make(commands, tmp_path / "sweep", "seed=3")
    assert sweep.run(made, Output()) == 130
    ((number, grace_s),) = given
    assert number == signal.SIGINT and grace_s > 5 * Limits().together_s


class Interrupted(Interrupts):
    """A Ctrl-C that comes as soon as the first run has begun."""

    def wait(self, seconds: float) -> None:
        signal.raise_signal(signal.SIGINT)


def live(script: str, out: str, *again: str) -> None:
    """A sweep of three runs in a process of its own."""
    made = make(Commands(launch=(sys.executable, script)), Path(out), "seed=1,3,4", resume=bool(again))
    sys.exit(sweep.run(made, Output()))


def wait_for(true, timeout_s: float = 60.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not true():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
def test_a_folder_of_something_else(commands, tmp_path):
    make(commands, tmp_path / "new", "seed=1,2")
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "notes").touch()
    with pytest.raises(UsageError, match="no sweep; .*--out"):
        make(commands, tmp_path / "full", "seed=1,2")
    with pytest.raises(UsageError, match="leave out --resume"):
        make(commands, tmp_path / "new", "seed=1,2", resume=True)
    sweep.run(make(commands, tmp_path / "mine", "seed=1"), Output())
    with pytest.raises(UsageError, match="--out.*--resume"):
        make(commands, tmp_path / "mine", "seed=1,2")
    with pytest.raises(UsageError, match="mode.parts: 1, but the run in .* has 4"):
        make(commands, tmp_path / "mine", "seed=1,2", resume=True, overrides=["mode.parts=1"])
    with pytest.raises(UsageError, match="run.steps: .* 60"):
        make(commands, tmp_path / "mine", "seed=1,2", resume=True, overrides=["run.steps=99"])
    with pytest.raises(UsageError, match="--at-once 0"):
        make(commands, tmp_path / "new", "seed=1", at_once=0)
    with pytest.raises(UsageError, match="--grid"):
        make(commands, tmp_path / "new")
    # Every value is checked before anything begins.
    with pytest.raises(UsageError, match="mode.parts"):
        make(commands, tmp_path / "new", "mode.parts=1,0")
    assert not (tmp_path / "new").exists()


@pytest.mark.release
def test_a_sweep_of_real_runs(tmp_path):
    words = ["sweep", "smoke", "--grid", "mode.parts=1,4", "--set", "run.steps=20", "--out", str(tmp_path / "sweep")]
    command = [sys.executable, "-m", "launch", *words]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    assert ended.returncode == 0, ended.stderr
    assert "parts=4" in ended.stdout and (tmp_path / "sweep" / "parts=1" / "report.html").is_file()


@pytest.mark.slow
def test_a_sweep_over_algorithms_and_their_settings(tmp_path):
    code = tmp_path / "my.py"
    base = "from degan.algorithms import *\nclass A(OnGraph):\n    beta: Fraction = 0.5\n"
    code.write_text(base + "class B(OnRounds): ...")
    found = sweep.make("digits-gossip", ["mode.name=gossip,a,B,dpsgd"], str(tmp_path / "one"), code=str(code))
    assert found.base.mode.algorithm == "Gossip" and found.code == str(code) and len(found.cells) == 4
    with pytest.raises(UsageError, match="has the algorithms a, b; choose one"):
        sweep.make("digits-gossip", ["seed=1,2"], str(tmp_path / "two"), code=str(code))
    code.write_text(base)
    found = sweep.make("digits-gossip", ["mode.beta=0.1,0.2"], str(tmp_path / "two"), code=str(code))
    assert found.base.mode.algorithm == "A" and found.code == str(code)
    with pytest.raises(UsageError, match="mode.beta: expected number < 1.0, got 2"):
        sweep.make("digits-gossip", ["mode.beta=0.1,2"], str(tmp_path / "two"), code=str(code))
    # Where another mode trains, the runs get no code.
    found = sweep.make("digits-gossip", ["seed=1,2"], str(tmp_path / "two"), ["mode.name=local"], code=str(code))
    assert found.code is None
