"""Whole runs with a person's own algorithm of each kind: a resumed one ends as if it had not been disturbed."""

import shutil

import numpy as np
import pytest

import degan
from degan.algorithms import Algorithm, OnAll, OnGraph, OnRounds
from degan.storage.artifacts.checkpoints import read
from tests.support.pacing import keep_in_step

SETTINGS = {
    "seed": 1,
    "peers": 2,
    "data": {"name": "digits", "batch_size": 8},
    "classifier": {"name": "mlp", "hidden": 8, "image_size": 8},
    "run": {"steps": 4, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 2, "keep_checkpoints": 2},
}
NOISE = {"kind": "gaussian", "std": 1e-3, "clip": 0.01, "seed": 1}


class Alone(Algorithm):
    """An average of the models of all steps, which is trained on."""

    def start(self):
        self.mean, self.steps = np.zeros_like(self.model), 0

    def step(self):
        self.train()
        self.steps += 1
        self.mean += (self.model - self.mean) / self.steps
        if self.steps % 2:
            self.model = self.mean


class Momentum(OnAll):
    """Momentum on the gradient of all; its state begins in the constructor."""

    def __init__(self):
        self.velocity = np.zeros_like(self.gradient())

    def step(self):
        self.velocity = 0.5 * self.velocity + self.combine(self.gradient())
        self.apply(self.velocity)


class Tracking(OnGraph):
    """Two exchanges of two vectors, and local steps after them."""

    def start(self):
        self.change = np.zeros_like(self.model)

    def step(self):
        for _ in range(2):
            received = self.exchange(model=self.model + self.change, change=self.change)
            self.model, self.change = received.mean("model"), received.mean("change")
        before = self.model
        self.train()
        self.change = self.model - before


class Control(OnRounds):
    """A control variate of each worker, and one of all."""

    local_steps = 2

    def start(self):
        self.control = np.zeros_like(self.model)
        return {"model": self.model, "control": self.control}

    def answer(self, asked):
        self.model = asked["model"] - 0.1 * (self.control - asked["control"])
        self.train()
        self.control = self.model - asked["model"]
        return {"model": self.model, "control": self.control}

    def merge(self, shared, answers):
        return {name: answers.mean(name) for name in shared}


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("algorithm", "mode"),
    [
        (Alone, {}),
        (Momentum, {"slack": 0, "parts": 2}),
        (Tracking, {"graph": {"kind": "ring"}}),
        (Tracking, {"graph": {"kind": "ring"}, "noise": NOISE}),
        (Tracking, {"graph": {"kind": "ring"}, "share": {"kind": "choco"}}),
        (Control, {}),
    ],
    ids=["alone", "all", "graph", "noise", "choco", "rounds"],
)
def test_a_resumed_run_ends_as_the_undisturbed_one(algorithm, mode, tmp_path, monkeypatch):
    keep_in_step(monkeypatch, 2)

    def train(**more):
        run = degan.train(SETTINGS | {"mode": mode}, algorithm=algorithm, out=tmp_path / "run", processes=False, **more)
        ends = [read(run.folder / f"w{worker}" / "checkpoints" / "000004") for worker in range(2)]
        return [{**end.model, **end.optimiser} for end in ends]

    undisturbed = train()
    for worker in range(2):
        shutil.rmtree(tmp_path / "run" / f"w{worker}" / "checkpoints" / "000004")
    for before, after in zip(undisturbed, train(resume=True), strict=True):
        assert before.keys() == after.keys()
        assert [name for name in before if not np.array_equal(before[name], after[name])] == []
