"""When flagged samples are a finding, against SciPy and against simulated checks."""

import numpy as np
import pytest
from scipy.stats import betabinom, binom, fisher_exact

from degan.storage.runs.false_alarms import LEVEL, chance_of_count, exceeds_chance


@pytest.mark.parametrize("counts", [(1, 200, 5, 500), (9, 200, 5, 500), (3, 3, 0, 45), (0, 7, 2, 9), (40, 900, 4, 4)])
def test_the_chance_is_scipys(counts):
    flagged, checked, held_out_flagged, held_out = counts
    table = [[flagged, checked - flagged], [held_out_flagged, held_out - held_out_flagged]]
    assert chance_of_count(*counts) == pytest.approx(fisher_exact(table, alternative="greater").pvalue)
    if held_out_flagged < held_out:
        expected = betabinom.sf(flagged - 1, checked, held_out_flagged + 1, held_out - held_out_flagged)
        assert chance_of_count(*counts) == pytest.approx(expected)


@pytest.mark.parametrize("flagged", [1, 2, 5, 8])
def test_with_a_known_threshold_it_is_the_binomial(flagged):
    assert chance_of_count(flagged, 200, 10_000, 10**6) == pytest.approx(binom.sf(flagged - 1, 200, 0.01), rel=0.01)


def test_new_samples_are_rarely_a_finding_although_the_threshold_is_estimated():
    random = np.random.default_rng(0)
    held_out = random.random((1000, 300))
    thresholds = np.quantile(held_out, 0.01, axis=1)
    # A uniform score is below a threshold with the probability of its value.
    flagged = random.binomial(5000, thresholds)
    assert np.mean([exceeds_chance(int(count), 5000, 3, 300) for count in flagged]) <= LEVEL
    assert np.mean(binom.sf(flagged - 1, 5000, 0.01) <= LEVEL) > 4 * LEVEL
    assert not exceeds_chance(1, 200, 5, 500) and exceeds_chance(10, 200, 5, 500)
