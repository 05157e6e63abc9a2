"""`launch hosts` from start to end in seconds: real agents and Redis servers, stand-ins for ssh and for the workers.

tests/launch/hosts/test_hosts.py has the same with real workers over a real sshd.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import config
from degan.storage.runs.folder import read_run
from tests.support.sshds import left_in

ROOT = Path(__file__).parents[3]
# The launcher is the parent of each ssh. The worker is found first on the path of Python.
SSH = """#!/bin/bash
export HOME={home} LAUNCHER=$PPID PYTHONPATH={home}/stand-in:{root}
exec bash -c "${{!#}}"
"""
# Python runs this before anything else; only in a worker's place it does something.
WORKER = """
import json, os, pathlib, shutil, signal, sys

def work(number, config, out):
    from degan.utils.pid_files import hold
    home = out / f"w{number}"
    home.mkdir(exist_ok=True)
    held = hold(home / "pid")
    todo = (pathlib.Path.home() / "todo").read_text()
    with open(home / "log.txt", "a") as log:
        print("2026-12-22 10:00:00 starting", file=log)
    if todo == "fail":
        if number == "0":
            signal.pause()
        print("degan.worker: no pictures in /größe", file=sys.stderr)
        return 2
    shutil.copy(config, out / "experiment.yaml")
    signal.signal(signal.SIGUSR2, lambda *_: None)
    steps = range(10, 11 if todo == "stop" else 21, 10)
    with open(home / "stats.jsonl", "w") as stats:
        for step in steps:
            print(json.dumps({"step": step, "time_s": step / 10, "sent_bytes": step}), file=stats, flush=True)
    if todo == "stop":
        # The second worker to come this far stops the run; a second signal would kill it.
        try:
            os.mkdir(pathlib.Path.home() / "first")
        except FileExistsError:
            os.kill(int(os.environ["LAUNCHER"]), signal.SIGINT)
        signal.pause()
    return 0

if "degan.worker" in sys.orig_argv:
    # -m degan.worker NUMBER --config FILE --out FOLDER ...
    number, _, config, _, out = sys.orig_argv[sys.orig_argv.index("degan.worker") + 1 :][:5]
    os._exit(work(number, pathlib.Path(config), pathlib.Path(out)))
"""


class Launch:
    """`launch hosts` for two hosts, whose home folder is `home`."""

    def __init__(self, folder: Path):
        self.folder, self.home = folder, folder / "home"
        (self.home / "stand-in").mkdir(parents=True)
        (self.home / "stand-in" / "sitecustomize.py").write_text(WORKER)
        self.ssh(SSH.format(home=self.home, root=ROOT))
        (folder / "hosts").write_text("host0 address=127.0.0.1\nhost1 address=127.0.0.1\n")

    def ssh(self, text: str) -> None:
        """Put a program in the place of ssh."""
        (self.folder / "ssh").write_text(text)
        (self.folder / "ssh").chmod(0o755)

    def run(self, todo: str, file: str = "smoke", *words: str) -> tuple[int, str]:
        (self.home / "todo").write_text(todo)
        options = {"--hosts": "hosts", "--out": "run", "--python": sys.executable, "--ssh": self.folder / "ssh"}
        command = [sys.executable, "-m", "launch", "hosts", file, *words, "--set", "run.steps=20"]
        command += [str(word) for option in options.items() for word in option]
        said = subprocess.run(command, cwd=self.folder, capture_output=True, text=True)
        return said.returncode, said.stdout + said.stderr

    @property
    def left(self) -> list[str]:
        """The folders and the processes of the run that are still on the hosts."""
        return left_in(self.home)


@pytest.fixture
def launch(tmp_path):
    return Launch(tmp_path)


def test_a_run_comes_whole_and_leaves_nothing(launch):
    code, text = launch.run("end")
    assert code == 0 and "report: run/report.html" in text, text
    run = read_run(launch.folder / "run")
    assert {number: worker.step for number, worker in run.workers.items()} == {0: 20, 1: 20}
    assert "2 workers start in run" in (launch.folder / "run" / "log.txt").read_text()
    assert launch.left == []


def test_the_reason_of_a_worker_comes_before_its_folder_goes(launch):
    code, text = launch.run("fail")
    assert code == 2 and text.rstrip().endswith("degan.worker: no pictures in /größe"), text
    assert launch.left == []


def test_a_run_that_is_stopped_goes_on(launch):
    code, text = launch.run("stop")
    assert code == 130 and "to start over in the same folder: python -m launch hosts run" in text, text
    assert len(launch.left) == 2, "only the folders"
    code, text = launch.run("end", "run", "--resume")
    assert code == 0 and {one.step for one in read_run(launch.folder / "run").workers.values()} == {20}, text
    assert launch.left == []


def test_a_refused_resume_leaves_the_run_with_its_settings(launch):
    assert launch.run("stop")[0] == 130
    code, text = launch.run("fail", "run", "--resume", "--set", "data.root=other")
    assert code == 2 and len(launch.left) == 2, text
    assert config.load(launch.folder / "run" / "experiment.yaml").data.root == config.load("smoke").data.root


def test_nobody_waits_for_a_silent_host_after_ctrl_c(launch):
    launch.ssh("#!/bin/sh\nkill -INT $PPID; exec sleep 60")
    assert launch.run("end") == (130, "Ctrl-C; no worker was started\n")
    assert not (launch.folder / "run").exists()
