"""A utility says what it was computed from, with its interval."""

import numpy as np
import pytest
import torch
from scipy.stats import binomtest

import degan.settings
from degan.cli import checkpoint_metrics
from degan.datasets import dataset
from degan.metrics import utility
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.storage.runs import facts
from degan.storage.runs.records import Records
from tests.support.pictures import save


def test_the_record_the_table_and_evaluate_have_the_samples_and_the_interval(tmp_path, monkeypatch, capsys):
    for number in range(24):
        path = tmp_path / ("train", "test")[number // 12] / "abb"[number % 3] / f"{number}.png"
        save(path, np.random.default_rng(number).integers(0, 256, (4, 4), dtype=np.uint8))
    data = {"name": "folder", "root": str(tmp_path)}
    settings = degan.settings.build({"name": "u", "data": data, "model": {"name": "mlp", "image_size": 4}})
    monkeypatch.setattr(utility, "train", lambda *arguments: torch.nn.Identity())
    monkeypatch.setattr(utility, "predict", lambda network, samples: np.ones(len(samples)))
    generator = Conditional([0, 1], lambda count, random, label: torch.zeros(count, 1, 4, 4))

    metric = UtilityEvaluator(dataset, settings).measure(generator, None)[0]
    low, high = binomtest(8, 12).proportion_ci(method="wilson")
    assert metric.details == pytest.approx({"cases": 12, "patients": 12, "trained_on": 1200, "low": low, "high": high})

    basis = "trained on 1,200 samples, tested on 12, 95% interval 39.1% to 86.2%"
    records = Records()
    for worker, value in enumerate((0.9, metric.value)):
        records.add_metric({"step": 1, "worker": worker, "metric": "utility", "value": value, **metric.details})
    assert facts.metric_caveats(records)[0].startswith(f"the lowest utility is the accuracy of a classifier {basis}")
    checkpoint_metrics._print_metrics("w0", 0, 1, [metric], is_json=False)
    assert basis in capsys.readouterr().out
