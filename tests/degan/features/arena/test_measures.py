"""The arena's figures against independent implementations of a few lines, which share only data and first weights."""

import csv
import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from degan.data.base import PointSource
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.datasets import load
from degan.features.arena.command import main
from degan.features.arena.entries import parse_entries, task_file
from degan.features.arena.scores import own_test_samples
from degan.training import build
from tests.degan.features.arena.commands import arena, ends

pytestmark = pytest.mark.usefixtures("folder")
WORKERS, LR = 5, 0.3
RING = sum(torch.eye(WORKERS).roll(shift, 0) for shift in (-1, 0, 1)) / 3


def logits(x, samples):
    w1, b1, w2, b2 = x.split([16 * 64, 16, 10 * 16, 10])
    return F.linear(F.linear(samples.flatten(1), w1.view(16, 64), b1).relu(), w2.view(10, 16), b2)


def sgd(models, shards):
    models = models.clone().requires_grad_()
    batches = [shard.next_batch() for shard in shards]
    sum(F.cross_entropy(logits(x, one.samples), one.labels) for x, one in zip(models, batches, strict=True)).backward()
    return (models - LR * models.grad).detach()


def dpsgd(models, shards, batches):
    for _ in range(batches):
        models = RING @ sgd(models, shards)
    return models


def choco(models, shards, batches, known=None):
    for _ in range(batches):
        models = sgd(models, shards)
        known = models.clone() if known is None else known
        largest = (models - known).abs().topk(math.ceil(0.1 * models.shape[1])).indices
        known.scatter_(1, largest, models.gather(1, largest))
        models = models + 0.2 * (RING @ known - known)
    return models


def fedavg(models, shards, batches):
    sizes = torch.tensor([float(len(shard)) for shard in shards])
    for batch in range(1, batches + 1):
        models = sgd(models, shards)
        if batch % 10 == 0:
            models = (sizes / sizes.sum() @ models).expand_as(models)
    return models


# CHOCO runs for less: sooner or later a rounding difference changes which values are the largest.
@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "batches"), [(dpsgd, 30), (choco, 10), (fedavg, 30)])
def test_a_baseline_scores_as_an_independent_implementation(algorithm, batches):
    (entry,) = parse_entries(["local"], task_file("digits"), ["classifier.hidden=16"])
    data, seed = entry.settings.data, entry.settings.seed
    train, test = load(data, 8, "train"), load(data, 8, "test")
    parts = split(data.split, train.labels, WORKERS, seed)
    learner = build.on_cpu(entry.settings, train)
    first = torch.tensor(learner.parameters((0, learner.size))).expand(WORKERS, -1)
    models = algorithm(first, [Shard(train, part, seed, worker, 8) for worker, part in enumerate(parts)], batches)

    everything = np.arange(len(test))
    samples, labels = test.batch(everything)
    right = [(logits(x, samples).argmax(1) == labels).numpy() for x in (*models, models.mean(0))]
    own = [one[own_test_samples(train, part, test, everything)].mean() for one, part in zip(right, parts, strict=False)]
    expected = {
        "accuracy": np.mean(right[:-1]),
        "worst_worker": np.mean(right[:-1], axis=1).min(),
        "averaged_model": right[-1].mean(),
        "own_data": np.mean(own),
    }
    (row,) = arena(f"{algorithm.__name__} --workers {WORKERS} --steps {batches}")
    assert {name: float(row[name]) for name in expected} == pytest.approx(expected, abs=0.004)
    assert float(row["loss_averaged_model"]) == pytest.approx(
        float(F.cross_entropy(logits(models.mean(0), samples), labels)), rel=1e-3
    )


def source(labels, people=None):
    points = PointSource(np.zeros((len(labels), 2)), labels, "abc")
    points.people = people and np.array(people)
    return points


def test_own_test_data_has_the_workers_classes_or_people():
    pool, held = np.arange(12), np.arange(3)
    test = source([0, 1, 2] * 4, [7] * 2 + [8] * 10)
    assert own_test_samples(source([0, 0, 2, 1]), held, test, pool).tolist() == [0, 2, 3, 5, 6, 9]
    assert own_test_samples(source([0, 0, 2, 1], [7, 7, 7, 8]), held, test, pool).tolist() == [0, 1]


@pytest.mark.costly
def test_a_personalised_method_wins_on_own_data_alone():
    rows = ends("fedper fedavg --steps 30 --workers 10 --by own")
    assert float(rows["fedper"]["own_data"]) > float(rows["fedavg"]["own_data"]) + 0.1
    assert float(rows["fedper"]["accuracy"]) < float(rows["fedavg"]["accuracy"]) - 0.1


NOTING = """
from degan.algorithms import OnGraph, OnRounds

class OnRing(OnGraph):
    local_steps = 10

    def step(self):
        self.train()
        self.note(**{"number": self.worker, "seed": 7, "=1+1": self.t})
        self.model = self.exchange(model=self.model).mean("model")

class InRounds(OnRounds):
    def merge(self, shared, answers):
        self.note(number=len(answers))
        return super().merge(shared, answers)
"""


@pytest.mark.costly
def test_noted_figures_reach_the_csv_and_the_page(folder):
    (folder / "mine.py").write_text(NOTING)
    rows = ends("mine.py local")
    assert [rows[name]["number"] for name in ("on_ring", "in_rounds", "local")] == ["1.5", "4.0", ""]
    assert [rows["on_ring"][name] for name in ("seed", "note_seed", "'=1+1")] == ["1", "7.0", "2.0"]
    assert 'aria-label="number"' in (folder / "out/arena.html").read_text()


TASK = """
import torch
from torch import nn

def dataset():
    x = torch.randn(400, 3)
    return [{"x": one, "y": one.sum(0, keepdim=True) - 5} for one in x]

def model():
    return nn.Linear(3, 1)

def loss(model, batch):
    return (model(batch["x"]) - batch["y"]).square().mean()

def metrics(model, batch):
    error = (model(batch["x"]) - batch["y"]).abs()
    return {"mae": error.mean(), "worst_error": error.max()}

def optimiser(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.5)
"""


@pytest.mark.costly
def test_a_custom_task_is_tuned_and_ranked_by_its_own_metric(folder):
    (folder / "task.py").write_text(TASK)
    words = "task.py fedavg:local_steps=5 local --workers 3 --steps 20 --seeds 1 --rates 0.01,1 --points 1 --at-once 1"
    assert main([*words.split(), "--out", "out", "--set", "data.split={kind: iid}"]) == 0
    rows = list(csv.DictReader((folder / "out/arena.csv").read_text().splitlines()))
    assert [row["rate"] for row in rows] == ["0.05", "0.05"]
    assert all(float(row["mae"]) <= float(row["worst_worker"]) < 0.5 for row in rows)
    assert all(float(row["mae"]) < float(row["worst_error"]) for row in rows)
    page = (folder / "out/arena.html").read_text()
    assert "worst_error" in page and "mae↓" not in page

    (folder / "task.py").write_text(TASK.replace(".square().mean()", ".square()"))
    assert main([*words.split(), "--out", "out", "--set", "data.split={kind: iid}"]) == 2


ODD_NOTES = """
from degan.algorithms import Algorithm

class Mine(Algorithm):
    def step(self):
        self.note(accuracy=7, seed=1, note_seed=2, lost=float("nan"), huge=1e308, **{"a\\nb": 3, "\\udcff": 4})
        self.train()
"""


@pytest.mark.slow
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_each_note_has_its_own_column_whatever_its_name(folder):
    (folder / "mine.py").write_text(ODD_NOTES)
    row = ends("mine.py local --steps 2")["mine"]
    names = "note_accuracy", "note_note_seed", "note_seed", r"a\nb", r"\udcff", "lost"
    assert [row[name] for name in names] == ["7.0", "1.0", "2.0", "3.0", "4.0", ""]
