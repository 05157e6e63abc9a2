"""Own pictures of any size train, are measured and drawn: with a model that degan has, and with a classifier."""

import numpy as np
import pytest
import torch

import degan.settings
from degan import user_code
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.metrics import feature_classifier
from degan.metrics.evaluators import create_evaluator
from degan.storage.artifacts.image_grids import grid
from degan.training import build
from tests.support.pictures import own_source

pytestmark = pytest.mark.slow

SIZES = [(8, 8), (9, 13), (20, 37), (100, 37), (1024, 16)]
CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    # One epoch is enough for features.
    monkeypatch.setattr(feature_classifier, "_EPOCHS", (1, 1))
    monkeypatch.setattr(feature_classifier, "load_or_train", feature_classifier.train_classifier)
    yield
    user_code.give({})


def settings_of(size, **learner) -> degan.settings.Experiment:
    """An experiment with forty pictures of this size; the settings name none."""
    pictures = np.random.default_rng(0).integers(0, 256, (40, *size, 3), dtype=np.uint8)
    user_code.give({"dataset": (pictures, np.arange(40) % 4)})
    run = {"evaluate_samples": 64}
    return degan.settings.build({"name": "sizes", "data": {"name": "own", "batch_size": 8}, "run": run, **learner})


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("conditional", [False, True])
def test_a_pair_trains_and_is_measured(size, conditional):
    policies = {"augment": ["color", "translation", "cutout"]}
    model = {"name": "mlp", "hidden": 8, "latent": 4}
    settings = settings_of(size, model=model, conditional=conditional, regularisation=policies)
    source = own_source("train")
    pair = build.build(settings, source.sample_shape, len(source.classes), 0, CPU)
    assert pair.sample_shape == (3, *size)
    gradient, _ = pair.gradients((0, pair.size), Shard(source, np.arange(36), 1, 0, 8).next_batch())
    assert np.isfinite(gradient).all()
    found = {
        metric.name: metric.value for metric in pair.measure(create_evaluator(dataset, settings, train=source).evaluate)
    }
    assert np.isfinite(found["fid64_classifier"]) and found["test_samples_classifier"] == 4
    sheet = grid(pair.show(4), 2)
    assert sheet.ndim == 3 and max(sheet.shape) <= 2 * 128 + 1


@pytest.mark.costly(in_ci=6)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", ["cnn", "gn_lenet", "resnet", "mlp", "logistic"])
def test_a_classifier_trains_and_is_measured(size, name):
    settings = settings_of(size, classifier={"name": name})
    source = own_source("train")
    learner = build.build(settings, source.sample_shape, len(source.classes), 0, CPU)
    gradient, _ = learner.gradients((0, learner.size), Shard(source, np.arange(36), 1, 0, 8).next_batch())
    assert np.isfinite(gradient).all()
    share, loss, *_ = learner.measure(create_evaluator(dataset, settings, train=source).evaluate)
    assert 0 <= share.value <= 1 and np.isfinite(loss.value)
