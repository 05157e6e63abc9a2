"""A grid over folds as one result, and the matrix of lone models."""

import statistics

import pytest

import degan.settings
from degan.errors import UsageError
from degan.features.verdict import model_tests
from degan.features.verdict.model_tests import Estimate, ModelTest
from degan.storage.runs import folds
from degan.storage.runs.folds import FoldRun
from degan.storage.runs.metrics import POOLED_CASES_KEY
from degan.storage.runs.values import Comparison


def settings_of(fold, lr=0.1):
    data = {"name": "digits"} | ({} if fold is None else {"folds": 3, "fold": fold})
    plain = {"name": f"run-{fold}", "data": data, "classifier": {"name": "logistic"}, "optimiser": {"lr": lr}}
    return degan.settings.build(plain)


def run_of(fold, right, cases, pooled=60, lr=0.1):
    line = {"step": 4, "value": right / cases, "cases": cases, POOLED_CASES_KEY: pooled}
    gain = Comparison(cases, 0.5, right / cases, -1, 1)
    return FoldRun(settings_of(fold, lr), {"0": {"accuracy": line, "auroc": line | {"value": None}}}, {"0": gain})


def test_the_mean_is_that_of_all_cases():
    result = folds.combine([run_of(2, 30, 30), run_of(0, 5, 10), run_of(1, 15, 20)])
    accuracy, alone, gain = result.rows
    assert (result.missing, result.notes, accuracy.cases, accuracy.is_complete) == ([], [], 60, True)
    assert accuracy.values == {0: 0.5, 1: 0.75, 2: 1.0} and accuracy.deviation == statistics.stdev([0.5, 0.75, 1])
    assert (accuracy.mean, alone.mean, gain.mean) == pytest.approx((50 / 60, 0.5, 20 / 60))


def test_missing_folds_and_changed_data_make_the_result_incomplete():
    assert folds.combine([run_of(1, 5, 10)]).missing == [0, 2]
    for last in ([], [run_of(2, 30, 30, pooled=61)], [run_of(2, 20, 20)]):
        result = folds.combine([run_of(0, 5, 10), run_of(1, 15, 20), *last])
        assert not result.rows[0].is_complete and len(result.notes) == 1


def test_only_the_folds_of_one_experiment_are_combined():
    grid = [settings_of(0), settings_of(0, 0.2), settings_of(None), settings_of(1), settings_of(1, 0.2), settings_of(0)]
    assert folds.group_runs(grid) == [[3, 5], [1, 4]]
    for other, key in ((run_of(1, 5, 10, lr=0.2), r"optimiser\.lr"), (run_of(0, 5, 10), r"data\.fold")):
        with pytest.raises(UsageError, match=key):
            folds.combine([run_of(0, 5, 10), other])


def test_the_matrix_leaves_out_the_test_of_an_outdated_lone_model():
    def lone(owner, weights):
        metrics = {"accuracy": Estimate(0.5)}
        return ModelTest(model="alone", owner=owner, weights=weights, step=1, cases=9, patients=9, metrics=metrics)

    found = model_tests.build_matrix({"a": [lone("a", "new"), lone("b", "b")], "b": [lone("a", "old")], "c": []})
    assert (found.owners, found.sites, found.conflicts) == (["a", "b"], ["a", "b"], ["a"])
    assert found.cells.keys() == {("a", "a"), ("b", "a")}
