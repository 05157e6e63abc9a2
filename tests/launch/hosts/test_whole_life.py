"""A run that outlives its launcher and all its machines, over real SSH servers."""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from launch.__main__ import main
from launch.hosts import agent, places
from launch.placement import SavedWorker
from tests.launch.hosts.test_hosts import Launch, needs_sshd
from tests.support.sshds import Sshds, left_in
from tests.support.wheels import CHECKOUT_PATH
from tests.support.workers import wait_for

# Each pass adds 1, so the weight counts the rounds that have entered the model.
SCRIPT = """
import os, time, torch, degan
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
for epoch in degan.rounds(model, samples=1):
    print("pass", epoch, "from", round(model.weight.item()), flush=True)
    model.weight.data += 1
    time.sleep(0 if os.path.exists({gate!r}) else {pace_s})
"""
STEPS = 200


class Life:
    def __init__(self, folder, sshds):
        self.folder, self.sshds, self.run = folder, sshds, folder / "run"
        self.launchers, self.progress = [], [(0, 0.0)]

    def launch(self, numbers, *words, file="run"):
        lines = "".join(f"host{number} address={self.sshds.address(number)}\n" for number in numbers)
        self.launchers.append(Launch(self.sshds, self.folder, "--script", "train.py", *words, file=file, hosts=lines))
        return self.launchers[-1]

    def home(self, host):
        return next(Path(one.folder) for one in places.read(self.run) if one.host.target == f"host{host}")

    def pids(self):
        return {one.read_text() for one in self.sshds.home.glob(".degan/*/run/w*/pid")}

    def saved(self, worker):
        saved = SavedWorker.read(self.run, self.run / f"w{worker}")
        return saved.steps[-1], saved.work

    def await_backup(self, worker):
        launcher = self.launchers[-1]
        wait_for(
            lambda: self.saved(worker)[0] > self.progress[-1][0] or launcher.process.poll() is not None, "a backup"
        )
        assert launcher.process.poll() is None, launcher.text
        self.note(worker)

    def note(self, worker):
        self.progress.append(self.saved(worker))

    def kill_launchers(self):
        while self.launchers:
            self.launchers[-1].process.kill()
            self.launchers.pop().end()


@pytest.fixture
def life(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ssh").mkdir()
    (tmp_path / "train.py").write_text(SCRIPT.format(gate=str(tmp_path / "gate"), pace_s=1.5))
    (tmp_path / "experiment.yaml").write_text(f"name: life\nrun: {{steps: {STEPS}}}\nbus: {{lease_s: 6}}\n")
    with contextlib.closing(Sshds(tmp_path / "ssh", 5)) as sshds:
        yield (made := Life(tmp_path, sshds))
        made.kill_launchers()
        for folder in sshds.home.glob(".degan/*"):
            agent.end(str(folder), is_done=False)


def states(capsys):
    capsys.readouterr()
    assert main(["status", "run", "--json"]) == 0
    return [one["state"] for one in json.loads(capsys.readouterr().out)["workers"]]


def degan(*words):
    command, environment = [sys.executable, "-m", "degan", *words], os.environ | {"PYTHONPATH": CHECKOUT_PATH}
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.slow
@needs_sshd
def test_a_whole_life(life, capsys):
    life.launch([0, 1], file="experiment.yaml")
    life.await_backup(1)
    life.kill_launchers()
    first_pids = life.pids()
    assert states(capsys) == ["training"] * 2
    assert main(["local", "run", "--script", "train.py", "--resume"]) == 2

    attached = life.launch([0, 1], "--resume", "latest")
    life.await_backup(0)
    life.launch([0, 1, 2], "--resume")
    life.await_backup(2)
    assert attached.end() == 0 and life.pids() > first_pids, attached.text

    life.sshds.shut_down(0)
    agent.end(str(life.home(0)), is_done=False)
    shutil.rmtree(life.home(0))
    for worker in (1, 2):
        life.await_backup(worker)
    life.kill_launchers()
    assert states(capsys) == ["unreachable", "training", "training"]

    assert main(["stop", "run"]) == 0
    life.note(1)
    assert life.saved(1)[0] == life.saved(2)[0] > life.saved(0)[0]
    assert len(left_in(life.sshds.home)) == 2 and not list(life.sshds.home.rglob("*.key")), "only the two folders"
    printed = shlex.split(re.search("to resume: .*?degan (.*)", capsys.readouterr().out)[1])
    assert main([*printed, "--dry-run"]) == 0
    assert re.findall(r"^w\d  +(\S+)", capsys.readouterr().out, re.MULTILINE) == ["host2", "host1"]

    last = life.launch([3, 4], "--resume")
    life.await_backup(0)
    (life.folder / "gate").touch()
    assert last.end() == 0, last.text
    # A script's output stays on its host.
    assert len(left_in(life.sshds.home)) == 4 and not list(life.sshds.home.rglob("*.key")), "only the four folders"
    life.note(0)

    degan("local", "run", "--script", "train.py", "--resume", "--set", f"run.steps={STEPS + 3}")
    life.note(1)
    degan("export", "run", "--out", "model.safetensors")
    model = torch.nn.Linear(1, 1, bias=False)
    model.load_state_dict(load_file("model.safetensors"))
    # The lost host was the leader, whose open round may be lost with it.
    assert round(model.weight.item(), 2) in (STEPS + 2, STEPS + 3)
    for values in zip(*life.progress, strict=True):
        assert list(values) == sorted(values), life.progress
    logs = [*life.sshds.home.glob(".degan/*/run/w1/log.txt"), life.run / "w1" / "log.txt"]
    passes = re.findall(r"^pass (\d+) from (\d+)", "".join(log.read_text() for log in logs), re.MULTILINE)
    assert {int(index) - int(weight) for index, weight in passes} <= {0, 1} and len(dict(passes)) == STEPS + 3
