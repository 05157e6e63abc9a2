"""KID, proximity, precision and recall, density and cover: pair by pair, and on sets whose answers are known."""

import numpy as np
import pytest
import torch
from scipy.spatial import KDTree

import degan.settings
from degan.datasets import dataset
from degan.metrics import feature_classifier
from degan.metrics.evaluate import Evaluator
from degan.metrics.kid_precision_recall import cover, density, kid, precision, proximity

RANDOM = np.random.default_rng(5)
REAL, MADE = RANDOM.normal(size=(41, 3)), 0.3 + 1.2 * RANDOM.normal(size=(30, 3))


def far(one, other):
    return np.sqrt(((one[:, None] - other) ** 2).sum(axis=2))


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr("degan.metrics.kid_precision_recall.BLOCK_ROWS", 7)


def test_all_by_hand():
    def kernel(x, y):
        return (x @ y / 3 + 1) ** 3

    def mean(one, other, is_same):
        pairs = [kernel(x, y) for i, x in enumerate(one) for j, y in enumerate(other) if not (is_same and i == j)]
        return np.mean(pairs)

    expected = mean(MADE, MADE, True) + mean(REAL, REAL, True) - 2 * mean(MADE, REAL, False)
    assert kid(MADE, REAL) == pytest.approx(expected, rel=1e-9)
    reach3, reach5 = (np.sort(far(REAL, REAL), axis=1)[:, k] for k in (3, 5))
    between = far(MADE, REAL)
    assert precision(MADE, REAL) == pytest.approx((between <= reach3).any(axis=1).mean())
    assert density(MADE, REAL) == pytest.approx((between <= reach5).sum(axis=1).mean() / 5)
    assert cover(MADE, REAL) == pytest.approx((between <= reach5).any(axis=0).mean())


def test_equal_far_and_collapsed_samples():
    real = RANDOM.normal(size=(200, 4))
    same = RANDOM.normal(size=(200, 4))
    assert abs(kid(same, real)) < 0.1 and kid(same + 5, real) > 10
    assert precision(same, real) > 0.8 < precision(real, same) and cover(same, real) > 0.8
    assert density(same, real) == pytest.approx(1, abs=0.2)
    one_place = np.zeros((200, 4)) + 1e-3 * same
    assert precision(one_place, real) == 1 and precision(real, one_place) < 0.05 and cover(one_place, real) < 0.3


@pytest.mark.parametrize(("count", "k"), [(2, 1), (4, 2), (29, 2), (30, 3), (50, 5), (200, 5)])
def test_proximity_equals_a_search_of_both_sets(count, k):
    for seed in range(5):
        random = np.random.default_rng(seed)
        made, real = 0.5 + 0.8 * random.normal(size=(count, 12)), random.normal(size=(2 * count + 1, 12))
        _, neighbours = KDTree(np.concatenate([made, real])).query(made, k + 1)
        assert proximity(made, real) == (neighbours >= count).any(axis=1).mean()


@pytest.mark.parametrize("jitter", [0, 1e-6, 0.03])
@pytest.mark.parametrize(("count", "distinct"), [(4, 1), (12, 3), (100, 1), (100, 16)])
def test_repeated_real_samples_have_no_proximity(count, distinct, jitter):
    random = np.random.default_rng(1)
    real = random.normal(size=(2 * count, 30))
    made = real[np.arange(count) % distinct] + jitter * random.normal(size=(count, 30))
    assert (proximity(made, real), precision(made, real)) == (0, 1)


@pytest.mark.parametrize("good", [0, 30, 80, 100])
def test_proximity_is_the_share_of_good_samples_where_precision_rewards_bland_ones(good):
    random = np.random.default_rng(1)
    real, made = random.normal(size=(200, 10)), random.normal(size=(100, 10))
    made[good:] *= 0.2
    assert proximity(made, real) == pytest.approx(good / 100, abs=0.08) and precision(made, real) > 0.8


@pytest.mark.slow
def test_the_evaluator_has_them_where_they_are_asked_for(monkeypatch):
    # One epoch is enough for features.
    monkeypatch.setattr(feature_classifier, "_EPOCHS", (1, 1))
    monkeypatch.setattr(feature_classifier, "load_or_train", feature_classifier.train_classifier)
    words = ["run.evaluate_samples=64", "run.metrics=[kid, precision_recall, density_cover]"]
    settings = degan.settings.load("smoke", words)
    random = torch.Generator().manual_seed(1)
    evaluator = Evaluator(dataset, settings)
    found = evaluator.evaluate(lambda count: torch.rand(count, *evaluator.sample_shape, generator=random))
    values = {metric.name: metric.value for metric in found}
    names = ("kid", "precision", "recall", "density", "cover")
    assert {f"{name}64_classifier" for name in names} < values.keys()
    assert all(np.isfinite(values[f"{name}64_classifier"]) for name in names)
