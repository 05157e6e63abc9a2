"""The table of metrics: names, words, directions, and the metric that ranks models."""

import typing

import pytest

from degan.reports.text import metric_label, word
from degan.settings.schema.run import Run
from degan.storage.runs import metrics


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("fd500_dinov2", ("fd", 500, "dinov2", False)),
        ("copies64_dinov2_floor", ("copies", 64, "dinov2", True)),
        ("searched_dinov2", ("searched_dinov2", None, "", False)),
        ("", ("", None, "", False)),
    ],
)
def test_the_parts_of_a_name(name, parts):
    assert metrics.parse(name) == parts


@pytest.mark.parametrize(
    ("name", "title", "is_lower"),
    [
        ("fd500_dinov2", "FD-DINOv2 (500 samples)", True),
        ("fid5000_inception", "FID (5,000 samples)", True),
        ("fid64_classifier", "Classifier distance (64 samples)", True),
        ("fid64_mine", "Frechet distance (mine, 64 samples)", True),
        ("copies64_dinov2", "Copies (64 samples)", True),
        ("recall64_classifier", "Recall (classifier, 64 samples)", False),
        ("blur64_my_net", "Blur (my net, 64 samples)", True),
        ("accuracy", "Accuracy (evaluated)", False),
    ],
)
def test_words_and_directions(name, title, is_lower):
    assert (metric_label(name), metrics.is_lower_better(name)) == (title, is_lower)
    assert word(f"{name}_floor") == word(name)


def test_the_metric_that_ranks_models():
    order = ["fd9_dinov2", "fid9_inception", "fid9_classifier", "accuracy", "rmse"]
    others = ["fd9_dinov2_floor", "copies9_dinov2", "searched_dinov2", "accuracy_by_class", "loss"]
    assert [metrics.primary_metric(others + order[at:][::-1]) for at in range(6)] == [*order, None]


def test_the_table_and_the_setting_have_the_same_words():
    words = typing.get_args(typing.get_args(typing.get_type_hints(Run)["metrics"])[0])
    assert set(words) == {kind.setting for kind in metrics.KINDS} - {""}
