"""The interval of one model's metric: equal to SciPy's for independent cases, and wide enough for patients."""

import numpy as np
import pytest
from scipy import stats

from degan.metrics import intervals
from degan.metrics.rows import BatchMean, PerCase, WholeSet


@pytest.mark.parametrize(("right", "cases"), [(0, 6), (7, 9), (200, 200), (1103, 1200)])
def test_a_share_has_wilsons_interval(right, cases):
    found = intervals.with_doubt(PerCase((np.arange(cases) < right).astype(float)), np.arange(cases)).bounds
    assert found == pytest.approx(tuple(stats.binomtest(right, cases).proportion_ci(method="wilson")))


def test_a_mean_has_the_t_interval_without_its_nan():
    values = np.random.default_rng(0).normal(size=12)
    found = intervals.with_doubt(PerCase(np.append(values, np.nan)), np.arange(13)).bounds
    assert found == pytest.approx(tuple(stats.ttest_1samp(values, 0).confidence_interval()))


@pytest.mark.parametrize("is_whole", [False, True])
def test_the_interval_of_a_bounded_metric_stays_within_its_range(is_whole):
    def interval(values):
        whole = WholeSet(values.mean(), lambda places: values[places].mean())
        return intervals.with_doubt(whole if is_whole else PerCase(values), np.arange(len(values))).bounds

    dice = np.array([0.99] * 7 + [0.3])
    assert interval(dice)[1] == 1 and interval(1 - dice)[0] == 0 and interval(10 * dice)[1] > 10


def test_few_patients_and_constant_figures_have_none():
    assert intervals.with_doubt(PerCase(np.arange(50.0)), np.arange(50) % 5).bounds is None
    assert intervals.with_doubt(WholeSet(1.0, lambda places: 1.0), np.arange(50)).bounds is None
    assert intervals.with_doubt(BatchMean(1.0, ""), np.arange(50)).bounds is None


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("is_whole", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_truth_is_covered_where_the_cases_of_a_patient_agree(is_whole):
    random, covered = np.random.default_rng(1), 0
    for _ in range(300):
        patients = np.repeat(np.arange(25), random.integers(1, 30, 25))
        values = (random.random(len(patients)) < random.beta(1.4, 0.6, 25)[patients]).astype(float)
        whole = WholeSet(values.mean(), lambda places, values=values: values[places].mean())
        low, high = intervals.with_doubt(whole if is_whole else PerCase(values), patients).bounds
        covered += low <= 0.7 <= high
    assert 0.92 <= covered / 300 <= 0.99
