"""The ways to start a run's workers give the same run: forks of one process, its threads, and single processes."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import pytest

import degan.settings
from degan.errors import UsageError
from launch.local.forks import WorkerCall
from launch.local.plan import Commands, LocalPlan
from launch.local.servers import Program
from launch.local.starters import ForkStarter
from tests.support.wheels import CHECKOUT_PATH

# The discriminator has dropout, which draws from the process's global generator: threads share it.
EXPERIMENT = """\
name: same
peers: 3
device: cpu
data: {name: digits, batch_size: 8}
model: {name: lsgan, latent: 4, image_size: 32}
mode: {name: partial_exchange, slack: 0}
run: {steps: 6, evaluate_every: 0, snapshot_every: 0, checkpoint_every: 3}
"""


def weights_after(folder: Path, *options: str) -> list[bytes]:
    file = folder.with_suffix(".yaml")
    file.write_text(EXPERIMENT)
    words = ["local", str(file), "--out", str(folder), *options]
    environment = {**os.environ, "PYTHONPATH": CHECKOUT_PATH}
    done = subprocess.run(
        [sys.executable, "-m", "launch", *words], cwd=folder.parent, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return [(folder / f"w{number}/checkpoints/000006/model.safetensors").read_bytes() for number in range(3)]


@pytest.mark.release
def test_workers_learn_the_same_in_any_kind_of_process(tmp_path):
    apart = weights_after(tmp_path / "isolated", "--isolated")
    assert weights_after(tmp_path / "forks") == apart
    assert weights_after(tmp_path / "threads", "--per-process", "2") == apart


# A fork server that has prepared the data, and fails when it is asked for the workers.
FAILING = """
import os, sys
from multiprocessing.connection import Connection
launcher = Connection(int(sys.argv[2]))
launcher.send_bytes(b'{"id": 0, "code": 0}')
launcher.recv_bytes()
exec(sys.argv[1])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("sys.exit('degan: no memory')", "exit code 1.*; its last lines:\n  degan: no memory$"),
        ("print('degan: no memory', file=sys.stderr); sys.exit(2)", "^no memory$"),
        (
            "sys.stderr.write('tired'); sys.stderr.flush(); os.kill(os.getpid(), 9)",
            "by SIGKILL.*--isolated.*\n  tired$",
        ),
    ],
)
def test_a_fork_server_that_fails_after_the_preparation_tells_why(tmp_path, line, said):
    commands = Commands(forks=(sys.executable, "-c", FAILING, line))
    starter = ForkStarter(LocalPlan(degan.settings.load("smoke"), tmp_path, Program("redis", None), commands=commands))
    try:
        # The launcher closes the files of the preparation at its end.
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            preparation = starter.prepare(tmp_path / "experiment.yaml", output, errors)
            while preparation.poll() is None:
                time.sleep(0.01)
        with pytest.raises(UsageError, match=said):
            starter.start([[WorkerCall(["0"], tmp_path / "log.txt")]])
    finally:
        starter.close()


@pytest.mark.parametrize(
    ("recipe", "peers", "threads"), [("photos", 8, "2"), ("photos", 32, "1"), ("photos", 1, None), ("null", 2, "1")]
)
def test_only_the_workers_of_a_recipe_divide_the_cores(monkeypatch, tmp_path, recipe, peers, threads):
    started = []
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("launch.local.starters.usable_cores", lambda: 16)
    monkeypatch.setattr("launch.processes.start", lambda *words, **named: started.append(named) or mock.Mock())
    monkeypatch.setattr("launch.processes.stop", lambda *words: [])
    settings = degan.settings.load("detail", [f"recipe={recipe}", f"peers={peers}"])
    starter = ForkStarter(mock.Mock(experiment=settings, commands=Commands(), code_args=[]))
    with tempfile.TemporaryFile() as output:
        starter.prepare(tmp_path, output, output)
    starter.close()
    assert started[0]["environment"].get("OMP_NUM_THREADS") == threads
