"""Test parts that are sorted, small, or twice the same; and conditional generators of many classes."""

import msgspec
import numpy as np
import pytest
import torch

from degan.cli import checkpoint_metrics
from degan.core.job.progress import text_of
from degan.data.base import ImageSource
from degan.datasets import dataset
from degan.metrics import feature_classifier as classifiers
from degan.metrics import measures
from degan.metrics.evaluate import MIN_SAMPLES_PER_FEATURE, Evaluator
from degan.metrics.kid_precision_recall import _squared_radii, cover, density, kid, precision
from degan.metrics.metric import Metric
from degan.metrics.task_evaluator import TaskEvaluator
from tests.degan.metrics.test_accuracy import give
from tests.degan.metrics.test_evaluator import COUNT, FAKE, TEST, Planted, by_hand, pictures
from tests.support.classifiers import accuracy_on, experiment


@pytest.fixture
def plant(monkeypatch):
    return lambda **words: Planted(monkeypatch, **words)


@pytest.mark.parametrize("tests", [200, 299, 300, 301, 450, 599, 600, 1000, 10_000])
def test_measures_of_neighbours_see_all_of_a_sorted_test_part(monkeypatch, tests):
    seen = []
    monkeypatch.setattr(measures.kid_precision_recall, "kid", lambda generated, real: seen.append(real[:, 0]) or 0.0)
    made, reference = (measures.Features(np.arange(count)[:, None], None) for count in (COUNT, tests))
    measures.kid(measures.FeatureSets(made, reference, 4))
    gaps = np.diff([*seen[0], tests])
    assert len(seen[0]) == min(COUNT, tests) and seen[0][0] == 0 and max(gaps) - min(gaps) <= 1


def test_measures_of_neighbours_compare_the_whole_sorted_part_by_value(plant):
    planted = plant(test=np.concatenate([TEST[by_hand(TEST, 0)[:, 0] < 0], TEST[by_hand(TEST, 0)[:, 0] >= 0]]))
    run = msgspec.structs.replace(planted.evaluator._settings.run, metrics=("kid",))
    planted.evaluator = Evaluator(dataset, msgspec.structs.replace(planted.evaluator._settings, run=run))
    some = by_hand(planted.parts["test"], 0)[np.arange(COUNT) * len(TEST) // COUNT]
    assert planted.measure(FAKE)[f"kid{COUNT}_classifier"].value == pytest.approx(kid(by_hand(FAKE, 0), some), rel=1e-3)


def test_the_classes_of_a_sorted_part_are_all_measured_by_a_classifier(monkeypatch):
    pixels = np.repeat(np.arange(4, dtype=np.uint8), 50)[:, None, None, None] * np.ones((1, 1, 8, 8), np.uint8)
    give(monkeypatch, ImageSource(pixels, np.repeat(np.arange(4), 50), list("abcd")))
    settings = experiment()
    settings = msgspec.structs.replace(settings, run=msgspec.structs.replace(settings.run, evaluate_samples=100))
    evaluator = TaskEvaluator(dataset, settings)

    def logits(samples):
        # Right for all classes but the last.
        return torch.eye(4)[((samples[:, 0, 0, 0] + 1) * 127.5).round().long() % 3]

    metrics = {metric.name: metric for metric in evaluator.evaluate(logits)}
    share, by_class = metrics["accuracy"], metrics["accuracy_by_class"]
    assert by_class.value == [1, 1, 1, 0] and 0.6 < share.value < 0.9
    rows = np.array(evaluator.newest_confusion)
    assert rows.sum() == 100 and rows[3, 0] == rows[3].sum() > 10 and share.value == np.trace(rows) / 100


@pytest.mark.costly
def test_the_classifier_of_the_metrics_learns_sorted_data():
    labels = np.repeat(np.arange(3), 100)
    random = np.random.default_rng(0)
    pixels = np.clip(random.normal(60 + 60 * labels[:, None, None, None], 8, (300, 1, 8, 8)), 0, 255).astype(np.uint8)
    source = ImageSource(pixels, labels, list("abc"))
    assert accuracy_on(classifiers.train_classifier(source), source) > 0.98


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_sample_that_is_there_many_times_is_near_its_equals(monkeypatch, seed):
    # Blocks of other sizes give other roundings.
    monkeypatch.setattr("degan.metrics.kid_precision_recall.BLOCK_ROWS", 7)
    random = np.random.default_rng(seed)
    once = random.normal(size=(60, 17)).astype(np.float32) * np.float32(9.7)
    real = random.permutation(np.repeat(once, 8, axis=0))
    # Seven others lie in the same place, so the neighbourhood of each has no width.
    assert precision(once, real) == precision(real, real[::-1]) == cover(once, real) == 1
    assert density(once, real) == pytest.approx(8 / 5)
    assert precision(once + np.float32(1e-3), real) == 0
    # Some BLAS kernels round all blocks alike, and the errors then cancel in the metrics.
    assert not _squared_radii(real, 5).any()


# --- few test samples -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("tests", "few"), [(2 * MIN_SAMPLES_PER_FEATURE, False), (2 * MIN_SAMPLES_PER_FEATURE - 1, True)]
)
def test_few_test_samples_are_among_the_metrics(plant, tests, few):
    found = plant(test=pictures(1, [tests, 0, 0, 0], 0.5)).measure(FAKE)
    for network in ("classifier", "inception"):
        assert (f"test_samples_{network}" in found) == few
    assert not few or found["test_samples_classifier"].value == tests


def test_the_remark_stands_beside_each_distance(capsys):
    values = {"fid64_classifier": 12.5, "fid64_classifier_floor": 9.0, "tv64_labels": 0.5}
    metrics = [Metric(name, value, 0.0) for name, value in values.items()]
    checkpoint_metrics._print_metrics("w0", 0, 20, metrics, is_json=False)
    assert "means little" not in capsys.readouterr().out
    checkpoint_metrics._print_metrics(
        "w0", 0, 20, [*metrics, Metric("test_samples_classifier", 20.0, 0.0)], is_json=False
    )
    fid, floor, rest = capsys.readouterr().out.splitlines()
    assert fid.endswith("12.5  (means little with only 20 real samples)") and floor.endswith("20 real samples)")
    assert rest.endswith("0.5")
    line = {"step": 1, "steps": 9, "losses": {}, "metric": "fid64_classifier", "fid": 12.5}
    assert text_of(line).endswith("classifier distance 12.5")
    assert text_of(line | {"test_samples_classifier": 20.0}).endswith(
        "classifier distance 12.5 (means little with only 20 real samples)"
    )


# --- many classes -----------------------------------------------------------------------------------


@pytest.mark.parametrize("classes", [4, 62, 400])
def test_a_conditional_generator_is_asked_for_all_classes_alike(monkeypatch, classes):
    pixels = np.random.default_rng(0).integers(0, 256, (classes, 1, 2, 2), dtype=np.uint8)
    planted = Planted(monkeypatch, with_inception=False)
    planted.sources = dict.fromkeys(planted.sources, ImageSource(pixels, np.arange(classes), list(range(classes))))
    settings = msgspec.structs.replace(planted.evaluator._settings, conditional=True)
    settings = msgspec.structs.replace(
        settings, run=msgspec.structs.replace(settings.run, evaluate_samples=2 * classes)
    )
    made = np.zeros(classes, dtype=int)

    def sample(count):
        np.add.at(made, np.arange(count) % classes, 1)
        return torch.zeros(count, 1, 2, 2)

    Evaluator(dataset, settings).evaluate(sample)
    assert (made == 2).all()
