"""A small training script with places for a test's own lines, and workers that run it."""

import json
import os
import runpy
import sys
import textwrap
import uuid
from pathlib import Path

import torch
from safetensors.torch import load_file

from tests.support.forks import Fork
from tests.support.options import with_defaults
from tests.support.workers import Worker

DEADLINE_S = 90.0

# Its own optimiser, because the first one of torch takes seconds to import.
SCRIPT = """\
import os, random, signal, sys
import numpy as np
import torch
from safetensors.torch import save_file
from torch import nn
import degan

W, RANK = int(os.environ.get("DEGAN_WORKER", 0)), int(os.environ.get("RANK", 0))
torch.manual_seed(W); np.random.seed(W); random.seed(W)
samples = [2000, 200, 100, 100][W]
x = torch.randn(samples, 4)
y = x.sum(1, keepdim=True)
model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.1), nn.Linear(6, 1))

class Momentum:
    def __init__(self): self.state = dict()
    def state_dict(self): return self.state
    def load_state_dict(self, state): self.state = state
    @torch.no_grad()
    def step(self):
        for number, one in enumerate(model.parameters()):
            if one.grad is not None:
                self.state[number] = 0.5 * self.state.get(number, 0) + one.grad
                one -= 0.02 * self.state[number]
                one.grad = None

def save(name):
    tensors = dict((key, one.clone()) for key, one in model.state_dict().items())
    degan.save_own(save_file, tensors, f"{{HERE}}/{{name}}-{{W}}-{{RANK}}")

HERE, optimiser = os.environ["HERE"], Momentum()
{before}
for epoch in degan.rounds(model, samples=samples, {arguments}):
    save(f"top{{epoch}}")
    for _ in range(3):
        batch = torch.randperm(samples)[: 8 + np.random.randint(4) + random.randrange(4)]
        (model(x[batch]) - y[batch]).square().mean().backward()
        optimiser.step()
{inside}
    save(f"end{{epoch}}")
save("final")
{after}
"""


class Sites:
    """The workers of one run of the script.

    Args:
        folder: a new one, for the script, the run and what the script saves.
        lines: by their place in the script: before, arguments, inside, after.
    """

    def __init__(self, folder: Path, url: str, workers: int, *overrides: str, **lines: str):
        folder.mkdir(exist_ok=True)
        self.folder, self.run, self.script, self.workers = folder, folder / "run", folder / "train.py", workers
        inside = textwrap.indent(lines.pop("inside", ""), "    ")
        places = {"before": "", "arguments": "rounds=4, keep=[optimiser]", "inside": inside, "after": ""}
        self.script.write_text(SCRIPT.format(**places | lines))
        given = [f"name=s{uuid.uuid4().hex[:8]}", f"peers={json.dumps([url] * workers)}", "bus.lease_s=20", *overrides]
        self._words = ["--script", self.script, "--out", self.run, *(word for one in given for word in ("--set", one))]
        self.started: list[Worker] = []

    def start(self, worker: int | None, *words: str) -> Worker:
        number = [] if worker is None else [worker]
        log = self.folder / f"log-{worker}-{len(self.started)}"
        self.started.append(Worker([*number, *with_defaults(self._words, words)], log, HERE=str(self.folder)))
        return self.started[-1]

    def train(self, *words: str) -> list[int]:
        """Run all workers to their end; returns their exit codes."""
        return [worker.end(DEADLINE_S) for worker in [self.start(number, *words) for number in range(self.workers)]]

    def train_plainly(self) -> None:
        assert Fork(_run_plainly, str(self.script)).join(DEADLINE_S) == 0

    def saved(self, name: str, worker: int = 0, rank: int = 0) -> dict[str, torch.Tensor]:
        return load_file(self.folder / f"{name}-{worker}-{rank}")

    def has_saved(self, name: str, worker: int) -> bool:
        return (self.folder / f"{name}-{worker}-0").exists()

    def line_of(self, text: str) -> str:
        """`train.py, line N` for the line of the script that has this text."""
        lines = self.script.read_text().splitlines()
        return f"train.py, line {next(number for number, line in enumerate(lines, 1) if text in line)}"

    def close(self) -> None:
        for worker in self.started:
            worker.kill()


def _run_plainly(script: str) -> None:
    os.environ["HERE"], sys.argv = str(Path(script).parent), [script]
    runpy.run_path(script, run_name="__main__")


def assert_equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def kill_both_in(epoch):
    """Lines that kill two workers in this pass if the file `kill` exists. Killed too early, one leaves a survivor."""
    return f"""\
if epoch == {epoch} and os.path.exists(HERE + "/kill"):
    import time
    open(HERE + "/doomed" + str(W), "w").close()
    while not (os.path.exists(HERE + "/doomed0") and os.path.exists(HERE + "/doomed1")):
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)"""
