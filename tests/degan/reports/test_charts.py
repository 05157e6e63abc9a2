"""What a report draws, shows as a number or leaves out, and the measurements behind a learning curve."""

import re

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import degan
import degan.settings
from degan import user_code
from degan.reports import svg
from degan.reports.text import short
from degan.storage.runs.folder import read_run
from launch.local.plan import check_same_settings
from tests.degan.reports.reading import html_of, text_of
from tests.support.run_folders import make_run, stats_line, write_lines


def y_labels(values, **options) -> list[str]:
    chart = svg.chart(
        [(0, "w0", list(enumerate(values)))], x_label="step", x_text=short, y_text=short, describe="", **options
    )
    return re.findall(rf'<text class="tick" x="{svg.LEFT - 6}".*?>(.*?)<', chart)


@pytest.mark.parametrize("values", [[0.992], [1, 1], [0.7, 0.7], [0.9991, 0.9993], [0.9999, 1], [0.1, 0.97]])
def test_the_axis_of_a_share_stays_within_one_and_its_labels_differ(values):
    labels = y_labels(values)
    assert 0 <= float(labels[0]) <= min(values) and max(values) <= float(labels[-1]) <= 1
    assert len(set(labels)) == len(labels) > 2


@pytest.mark.parametrize(("classes", "labels"), [(10, "0 2 4 6 8 10"), (7, "0 2 4 6 7"), (2, "0 1 2")])
def test_the_axis_of_classes_has_whole_numbers_up_to_their_number(classes, labels):
    assert y_labels([classes - 1, classes], count_of=classes) == labels.split()


def measured(folder, **by_name: dict[int, float]):
    """A run of one worker with these values by step."""
    run = make_run(folder, workers=1)
    lines = [
        {"step": step, "worker": 0, "metric": name, "value": value}
        for name, values in by_name.items()
        for step, value in values.items()
    ]
    write_lines(run / "metrics.jsonl", lines)
    return run


def cards(run, kind: str) -> list[str]:
    return re.findall(rf'<figure class="card {kind}">\s*<figcaption><h3>(.*?)<', html_of(run))


def test_one_value_is_a_number_and_another_metric_gives_the_curve(tmp_path):
    once = measured(tmp_path / "once", utility={1000: 0.992}, tv64_labels={1000: 0.25})
    assert cards(once, "number")[0] == "Utility (evaluated)" and "<circle" not in html_of(once)
    assert "training time utility 0.992" in text_of(once) and "best (step)" not in text_of(once)
    assert not any(title.startswith("TV") for title in cards(once, "chart") + cards(once, "number"))

    curve = measured(tmp_path / "curve", utility={1000: 0.992}, fid64_classifier={0: 9.0, 500: 3.0, 1000: 2.0})
    assert cards(curve, "chart")[0] == "Classifier distance (64 samples)" and "utility 0.992" in text_of(curve)


@pytest.mark.parametrize("classes", [1, 2])
def test_metrics_that_compare_classes_need_two(tmp_path, classes):
    values = {0: 0.5, 1000: 1.0}
    run = measured(
        tmp_path / "run", fid64_classifier=values, coverage64_classes=values, tv64_labels=values, classes={0: classes}
    )
    text = text_of(run)
    assert ("overage" in text) == ("TV" in text) == (classes > 1)


def test_the_reconstruction_loss_is_named_and_explained(tmp_path):
    run = make_run(tmp_path / "run", workers=1)
    write_lines(run / "w0/stats.jsonl", [stats_line(0, step, r_loss=1 / step) for step in (10, 20)])
    assert "Reconstruction loss" in cards(run, "chart") and "redraws real images" in text_of(run)


@pytest.mark.slow
def test_measured_snapshots_add_points_and_change_no_weight(tmp_path):
    points = TensorDataset(torch.linspace(-1, 1, 600).view(200, 3), torch.arange(200) % 2)
    steps, weights = [], []
    for is_on in (False, True):
        run = {"steps": 4, "evaluate_every": 4, "snapshot_every": 2, "measure_snapshots": is_on}
        settings = {"peers": 1, "mode": {"name": "local"}, "data": {"batch_size": 8}, "run": run}
        folder = tmp_path / str(is_on)
        try:
            degan.train(settings, classifier=lambda: nn.Linear(3, 2), data=points, out=folder, processes=False)
        finally:
            user_code.give({})
        steps.append(list(read_run(folder).measures["accuracy"][0]))
        weights.append((folder / "w0/checkpoints/000004/model.safetensors").read_bytes())
    assert steps == [[0, 4], [0, 2, 4]] and weights[0] == weights[1]


def test_a_stored_demo_without_the_curve_resumes(tmp_path):
    demo = degan.settings.load("digits")
    stored = msgspec.structs.replace(demo, run=msgspec.structs.replace(demo.run, measure_snapshots=False))
    assert demo.run.measure_snapshots and demo.run.evaluate_every == 400
    check_same_settings(stored, demo, tmp_path)
