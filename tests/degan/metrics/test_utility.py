"""The utility: it sees the labels of the samples, and disturbs nothing."""

import math

import numpy as np
import pytest
import torch

import degan.settings
from degan.data.dataset_summary import DatasetSummary
from degan.data.shard import Shard
from degan.datasets import dataset, load
from degan.errors import UsageError
from degan.metrics import held_out, utility
from degan.metrics.metric import Metric, score
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from tests.support.blocks import tiny_blocks

WORDS = ["data.name=gaussian-ring", "conditional=true", "run.metrics=[utility]"]


@pytest.fixture(autouse=True)
def short_trainings(monkeypatch):
    monkeypatch.setattr(utility, "STEPS", 40)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("shape", [(1, 1, 1), (3, 8, 8), (5, 40, 17), (7,), (3, 4)])
def test_it_learns_any_shape_by_its_own_seed_alone(shape):
    labels = torch.arange(60) % 2
    samples = labels.reshape(-1, *[1] * len(shape)) - 0.5 + 0.1 * torch.randn(60, *shape)
    before = torch.get_rng_state()
    with torch.no_grad():
        network = utility.train(samples, labels, classes=3)
    assert torch.equal(torch.get_rng_state(), before)
    assert utility.predict(network, samples).tolist() == labels.tolist()

    if len(shape) == 1:
        torch.rand(1)
        same, other = (utility.train(samples, labels.numpy(), 3, seed)(samples) for seed in (0, 1))
        assert torch.equal(same, network(samples)) and not torch.equal(other, same)


@pytest.mark.costly
@tiny_blocks("degan.metrics", 37)
def test_only_samples_of_the_right_class_are_useful():
    settings = degan.settings.load("smoke", WORDS)
    train = load(settings.data, 0, "train")
    shard = Shard(train, np.flatnonzero(train.labels < 2), 1, 0, 8)
    evaluator = UtilityEvaluator(dataset, settings)

    def measured(shift: int, classes=range(8), factor: float = 1.0) -> dict:
        def draw(count, random, label):
            torch.rand(1)
            return factor * train.take(np.flatnonzero(train.labels == (label + shift) % 8)[:count])

        return {one.name: one.value for one in evaluator.measure(Conditional(classes, draw), shard)}

    before = torch.get_rng_state()
    honest = measured(0)
    assert torch.equal(torch.get_rng_state(), before) and shard.drawn == 0
    assert honest["utility"] > 0.95 and measured(1)["utility"] < 0.05
    assert honest["utility_real_by_class"] == pytest.approx([1, 1, 0, 0, 0, 0, 0, 0], abs=0.02)
    assert measured(0, [2, 5])["utility_by_class"] == pytest.approx([0, 0, 1, 0, 0, 1, 0, 0], abs=0.02)
    assert math.isnan(measured(0, factor=math.inf)["utility"])


def test_it_scores_a_checkpoint_before_any_distance():
    metrics = [Metric("fd500_dinov2", 700.0, 0), Metric("utility_real", 0.9, 0), Metric("utility", 0.75, 0)]
    assert score(metrics) == 0.25


def found(train, test) -> DatasetSummary:
    return DatasetSummary(data="folder", classes=("a", "b")[: len(train)], train=train, test=test)


@pytest.mark.parametrize(
    ("words", "data", "setting"),
    [
        (["run.metrics=[utility]"], found((50, 50), (9, 9)), "run.metrics"),
        (WORDS, found((50,), (9,)), "run.metrics"),
        (WORDS, found((50, 50), (0, 0)), "run.metrics"),
        (["conditional=true", "run.baseline=true"], found((50, 50), (0, 0)), "run.baseline"),
    ],
)
def test_data_that_cannot_be_measured_is_refused(words, data, setting):
    with pytest.raises(UsageError, match=f"^{setting}: [^\n]*; [^\n]*$"):
        held_out.check(degan.settings.load("smoke", words, is_start=False), data)


def test_a_class_of_two_images_is_named():
    (line,) = held_out.check(degan.settings.load("smoke", WORDS), found((50, 1), (9, 1)))
    assert "b (1 + 1)" in line and "a (" not in line
    assert held_out.check(degan.settings.load("smoke"), found((50, 1), (9, 1))) == []
