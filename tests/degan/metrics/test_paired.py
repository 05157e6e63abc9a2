"""The interval of a difference: it covers the truth, and claims nothing from little evidence."""

import numpy as np
import pytest
from scipy.stats import binomtest, bootstrap, ttest_rel
from sklearn.metrics import roc_auc_score

from benchmarks.verdict import intervals
from degan.metrics import difference_intervals
from degan.metrics.comparison import compare_accuracies
from degan.metrics.rows import WholeSet


def compare(alone, together, patients=None):
    return compare_accuracies(alone, together, np.arange(alone.shape[1]) if patients is None else patients)


def answers(gained: int, lost: int, same: int) -> tuple[np.ndarray, np.ndarray]:
    alone = [False] * gained + [True] * (lost + same)
    together = [True] * gained + [False] * lost + [True] * same
    return np.array([alone]), np.array([together])


def test_with_many_samples_it_is_the_textbook_interval():
    found = compare(*answers(300, 100, 1600))
    margin = 1.96 * ((400 / 2000 - 0.1**2) / 2000) ** 0.5
    assert (found.samples, found.alone, found.together, found.outcome) == (2000, 0.85, 0.95, "gain")
    assert (found.low, found.high) == pytest.approx((0.1 - margin, 0.1 + margin), abs=2e-4)


def test_a_loss_mirrors_a_gain():
    gain, loss = compare(*answers(30, 5, 65)), compare(*answers(5, 30, 65))
    assert loss.outcome == "loss" and (loss.low, loss.high) == pytest.approx((-gain.high, -gain.low))


@pytest.mark.parametrize("same", [0, 1, 10, 1000])
@pytest.mark.parametrize("gained", range(1, 9))
def test_few_differences_prove_no_more_than_the_exact_sign_test(gained, same):
    found = compare(*answers(gained, 0, same))
    assert (found.outcome == "gain") == (binomtest(gained, gained).pvalue < 0.05)
    assert -1 <= found.low <= found.difference <= found.high <= 1


def test_equal_answers_still_have_an_interval():
    found = compare(*answers(0, 0, 50))
    assert found.low < -0.02 and found.high > 0.02


def test_the_images_of_one_person_count_once():
    alone, together = (np.repeat(side, 20, axis=1) for side in answers(3, 0, 7))
    assert compare(alone, together).outcome == "gain"
    by_person = compare(alone, together, np.arange(200) // 20)
    assert by_person.outcome == "unclear" and by_person.low == pytest.approx(compare(*answers(3, 0, 7)).low)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("seeds", "spread"), [(1, 0.0), (3, 0.025)])
def test_the_interval_covers_the_true_difference(seeds, spread):
    """With a spread, the seed of each training moves its accuracy by more than the test samples do."""
    random, covered = np.random.default_rng(0), 0
    for _ in range(500):
        difficulty = random.random(800)
        alone, together = (
            difficulty + random.normal(0, 0.05, (seeds, 800)) < random.normal(mean, spread, (seeds, 1))
            for mean in (0.70, 0.72)
        )
        found = compare(alone, together)
        covered += found.low <= 0.02 <= found.high
    assert 0.92 <= covered / 500 <= 0.99


def test_the_interval_of_values_per_case_is_that_of_a_paired_t_test_of_the_patients():
    random = np.random.default_rng(0)
    alone = random.normal(50, 20, (200, 1)) + random.normal(0, 1, (200, 3))
    together = alone + random.normal(0.3, 1, (200, 1)) + random.normal(0, 0.1, (200, 3))
    expected = ttest_rel(together.mean(1), alone.mean(1)).confidence_interval()
    found = difference_intervals.mean_difference_interval(
        alone.reshape(1, -1), together.reshape(1, -1), np.arange(600) // 3
    )
    assert found[:2] == pytest.approx(tuple(expected), abs=0.006)


def aurocs(trial):
    return [intervals.statistic("AUROC", trial.labels, scores) for scores in trial.scores]


@pytest.mark.costly
def test_the_interval_of_an_auroc_is_that_of_a_paired_bootstrap_of_the_patients():
    trial = intervals.simulated(np.random.default_rng(1), 150, (4, 4), (1.0, 1.3))

    def difference(patients):
        places = (4 * patients[:, None] + np.arange(4)).ravel()
        alone, together = (roc_auc_score(trial.labels[places], scores[places]) for scores in trial.scores)
        return together - alone

    expected = bootstrap((np.arange(150),), difference, n_resamples=150, method="percentile", rng=0).confidence_interval
    found = difference_intervals.bootstrap_difference_interval(*aurocs(trial), trial.patients)
    assert found[:2] == pytest.approx(tuple(expected), abs=0.2 * (expected.high - expected.low)) and not found.doubt


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("metric", intervals.METRICS)
@pytest.mark.parametrize("patients", [4, 30])
def test_without_a_true_difference_one_verdict_in_twenty_claims_one(metric, patients, monkeypatch):
    monkeypatch.setattr(difference_intervals, "RESAMPLES", 60)
    assert np.mean(intervals.claims(metric, patients, "1 to 100", intervals.SKILL, trials=100) != 0) <= 0.07


def test_too_few_events_are_unclear_however_large_the_difference():
    labels = np.arange(100) < 3
    trial = intervals.Trial(np.arange(100), labels, np.stack([-1.0 * labels, 1.0 * labels]))
    found = difference_intervals.bootstrap_difference_interval(*aurocs(trial), trial.patients)
    assert found.low <= 0 < found.high and "event" in found.doubt


@pytest.mark.parametrize("values", [(1.0, 1.0), (0.0, 0.0), (0.2, 0.9)])
def test_no_interval_is_without_width(values):
    constants = [WholeSet(value, lambda places, value=value: value) for value in values]
    for found in (
        difference_intervals.bootstrap_difference_interval(*constants, np.arange(40)),
        difference_intervals.mean_difference_interval(*np.full((40, 1, 2), values).T),
    ):
        assert found.high - found.low > 0.05
