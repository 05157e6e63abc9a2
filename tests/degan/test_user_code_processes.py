"""Own code in the processes of `degan.train`: a script with its data, as a person starts it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.wheels import CHECKOUT_PATH

# The tests compare the pids of workers and their parents.
pytestmark = pytest.mark.unforked

SCRIPT = """
import os, random, sys
import numpy as np
import torch
from torch import nn
import degan

{top}

rng = np.random.default_rng(1)

class Noted:
    def __len__(self):
        return 60
    def __getitem__(self, number):
        with open(f"drawn-{{os.getpid()}}", "a") as file:
            print(np.random.rand(), random.random(), rng.random(), file=file)
        return torch.full((3,), number / 60)

def generator():
    return nn.Linear(4, 3)

def discriminator():
    return nn.Linear(3, 1)

def at_sync(point):
    with open(f"worker-{{point.worker}}", "w") as file:
        print(os.getpid(), os.getppid(), file=file)
    {callback}

data = Noted()

if __name__ == "__main__":
    run = {{"steps": 5, "evaluate_every": 0}}
    settings = {{"peers": 2, "data": {{"batch_size": 8}}, "model": {{"latent": 4}}, "run": run}}
    parts = dict(generator=generator, discriminator=discriminator, data=data, at_sync=at_sync)
    try:
        degan.train(settings, **parts, out="run")
    except degan.RunError as error:
        print("RunError:", error)
"""


def run(folder: Path, top: str = "", callback: str = "pass") -> str:
    (folder / "script.py").write_text(SCRIPT.format(top=top, callback=callback))
    environment = {**os.environ, "PYTHONPATH": CHECKOUT_PATH, "OMP_NUM_THREADS": "1"}
    ended = subprocess.run(
        [sys.executable, "script.py"], cwd=folder, env=environment, capture_output=True, text=True, timeout=110
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.release
def test_workers_draw_their_own_numbers_and_are_forks(tmp_path):
    # This keeps `torch.cuda.is_available()` from using CUDA before the fork.
    top = "assert __name__ == '__main__' or os.environ['PYTORCH_NVML_BASED_CUDA_CHECK'] == '1'"
    assert "RunError" not in run(tmp_path, top)
    workers = [(tmp_path / f"worker-{number}").read_text().split() for number in (0, 1)]
    first, second = (set((tmp_path / f"drawn-{pid}").read_text().split()) for pid, _ in workers)
    assert first and not first & second
    # The server has read the data before.
    (server,) = {parent for _, parent in workers}
    assert (tmp_path / f"drawn-{server}").exists()


@pytest.mark.release
def test_workers_start_anew_where_own_code_has_used_cuda(tmp_path):
    said = run(tmp_path, top="torch.cuda.is_initialized = lambda: __name__ != '__main__'")
    assert "your code has used CUDA, so each worker loads the libraries and the data itself" in said
    assert "RunError" not in said and (tmp_path / "run" / "report.html").exists()
    for number in (0, 1):
        pid, _ = (tmp_path / f"worker-{number}").read_text().split()
        # A new process reads all samples at its start.
        assert len((tmp_path / f"drawn-{pid}").read_text().splitlines()) >= 60


@pytest.mark.release
@pytest.mark.parametrize("ending", ["sys.exit()", "raise KeyboardInterrupt", "os.kill(os.getpid(), 9)"])
def test_a_process_that_ends_by_own_code_is_an_error_with_its_lines(ending, tmp_path):
    said = run(tmp_path, callback=f"print('my last line', flush=True) or {ending}" if ending[0] != "r" else ending)
    assert "RunError: " in said
    assert "my last line" in said.partition("RunError: ")[2] or "KeyboardInterrupt" in said
