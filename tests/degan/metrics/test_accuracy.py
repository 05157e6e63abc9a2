"""Accuracy, loss and accuracy by class on a test part of seven samples, by hand."""

import math

import msgspec
import numpy as np
import pytest
import torch

import degan.settings
from degan import datasets
from degan.data.base import ImageSource
from degan.data.data_set import DataSet
from degan.data.movielens import RatingSource
from degan.datasets import dataset
from degan.errors import WeightsError
from degan.metrics import task_evaluator
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import create_evaluator
from degan.metrics.metric import Metric, score
from degan.metrics.task_evaluator import TaskEvaluator
from degan.settings.schema.run import Run
from tests.degan.training.test_step import experiment as of_gan
from tests.support.classifiers import experiment
from tests.support.leaves import plain

LABELS = [0, 0, 0, 0, 1, 1, 3]


def source_of(labels):
    pixels = np.arange(len(labels), dtype=np.uint8)[:, None, None, None] * np.ones((1, 1, 8, 8), np.uint8)
    return ImageSource(pixels, np.array(labels, dtype=np.int64), ["a", "b", "c", "d"])


def give(monkeypatch, source):
    """Every part of the data is this source; returns the list of the readings."""
    asked = []
    monkeypatch.setattr(source, "resized", lambda size: source)
    monkeypatch.setattr(
        datasets, "reader", lambda _: lambda data: asked.append(data.name) or DataSet(lambda part: source, "", "")
    )
    return asked


@pytest.fixture
def evaluator(monkeypatch):
    """An evaluator of the seven samples, in batches of three."""
    asked = give(monkeypatch, source_of(LABELS))
    monkeypatch.setattr(task_evaluator, "_BATCH_SIZE", 3)
    found = TaskEvaluator(dataset, experiment())
    found.asked = asked
    return found


def answers(*wanted, weight=3.0):
    """Logits of log(weight) for the wanted class of each sample by its number, and zeros."""

    def logits(samples):
        numbers = torch.round((samples[:, 0, 0, 0] + 1) * 127.5).long()
        found = torch.zeros(len(samples), 4)
        for row, number in enumerate(numbers.tolist()):
            found[row, wanted[number]] = math.log(weight)
        return found

    return logits


def test_the_metrics_by_hand(evaluator):
    share, loss, by_class, auroc = evaluator.evaluate(answers(0, 0, 0, 2, 1, 0, 3))
    assert (share.name, share.value) == ("accuracy", pytest.approx(5 / 7))
    # The wanted class has 3 / 6 of the probability, each other one 1 / 6.
    assert (loss.name, loss.value) == ("loss", pytest.approx((5 * math.log(2) + 2 * math.log(6)) / 7))
    assert by_class.name == "accuracy_by_class"
    assert by_class.value[:2] == [0.75, 0.5] and math.isnan(by_class.value[2]) and by_class.value[3] == 1.0
    assert evaluator.classes == 4 and evaluator.asked == ["digits"], "the test part is loaded once"
    assert share.seconds > 0
    assert by_class.details == {"cases": 7, "patients": 7, "classes": ["a", "b", "c", "d"], "counts": [4, 2, 0, 1]}
    # Of the pairs of a class's sample and another sample, 8.5 of 12, 7.5 of 10 and all are in the right order.
    assert (auroc.name, auroc.value) == ("auroc", pytest.approx((8.5 / 12 + 7.5 / 10 + 1) / 3))
    assert evaluator.newest_confusion == [[3, 0, 1, 0], [1, 1, 0, 0], [0, 0, 0, 0], [0, 0, 0, 1]]


def test_a_logit_that_is_not_finite_is_no_answer(evaluator):
    right = answers(*LABELS)

    def logits(samples):
        found = right(samples)
        found[0, 2] = float("nan")
        return found

    share, loss, by_class, auroc = evaluator.evaluate(logits)
    # The spoilt answers are those of the first sample of each batch: 0, 3 and 5.
    assert share.value == pytest.approx(4 / 7) and math.isnan(loss.value) and math.isnan(auroc.value)
    assert by_class.value[:2] == [0.5, 0.5] and by_class.value[3] == 1.0


def test_a_part_of_the_test_samples_is_the_same_each_time_and_from_all_over(monkeypatch):
    labels = np.repeat(np.arange(4), 60)
    give(monkeypatch, source_of(labels))
    settings = msgspec.structs.replace(experiment(), run=Run(evaluate_samples=64))
    seen = []

    def logits(samples):
        seen.append(samples)
        return torch.zeros(len(samples), 4)

    for _ in range(2):
        _, _, by_class, _ = TaskEvaluator(dataset, settings).evaluate(logits)
        assert by_class.value == [1, 0, 0, 0], "every class has samples"
    assert torch.equal(*seen) and len(seen[0]) == 64


def test_logits_of_another_shape_are_refused(evaluator):
    with pytest.raises(ValueError, match=r"expected logits \(3, 4\), got \(3, 5\)"):
        evaluator.evaluate(lambda samples: torch.zeros(len(samples), 5))


def test_data_without_test_samples_has_no_metrics(monkeypatch):
    give(monkeypatch, source_of([]))
    assert TaskEvaluator(dataset, experiment()).evaluate(answers()) == []


def test_the_error_of_predicted_ratings_by_hand(monkeypatch):
    # Half a star, three stars and five.
    ratings = RatingSource(np.array([[0, 1], [1, 0], [1, 1]]), np.array([0, 5, 9]), (2, 2))
    give(monkeypatch, ratings)
    settings = degan.settings.build(plain("classifier[matrix_factorisation].factors", 3))
    evaluator = create_evaluator(dataset, settings)
    # The predictions are 1.5, 3 and 4.
    rmse, loss = evaluator.evaluate(lambda cells: 4 * cells[:, 1] - 2.5 * (1 - cells[:, 0]) + 3 * (1 - cells[:, 1]))
    assert (loss.name, loss.value) == ("loss", pytest.approx(2 / 3))
    assert (rmse.name, rmse.value) == ("rmse", pytest.approx((2 / 3) ** 0.5))


def test_the_learner_decides_which_evaluator_is_used(tmp_path):
    assert isinstance(create_evaluator(dataset, experiment()), TaskEvaluator)
    assert isinstance(create_evaluator(dataset, of_gan()), Evaluator)
    with pytest.raises(WeightsError, match="trains a classifier"):
        create_evaluator(dataset, experiment(), tmp_path / "weights")


@pytest.mark.parametrize(
    ("metrics", "expected"),
    [
        ({"accuracy": 0.75, "loss": 3.0, "accuracy_by_class": [0.5, 1.0]}, 0.25),
        ({"fid64_classifier": 7.0, "fid64_classifier_floor": 1.0, "coverage64_classes": 9.0}, 7.0),
        ({"fid64_classifier": 7.0, "fid64_inception": 5.0, "fid64_inception_floor": 1.0}, 5.0),
        ({"rmse": 0.5, "loss": 0.25}, 0.5),
        ({"coverage64_classes": 9.0}, None),
    ],
)
def test_the_best_is_the_lowest_score(metrics, expected):
    assert score([Metric(name, value, 0.0) for name, value in metrics.items()]) == expected
