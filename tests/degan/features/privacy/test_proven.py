"""The epsilon that attacks prove: none without a leak, the true one with many samples, and the limits of the rates."""

import math

import numpy as np
import pytest
from scipy.stats import binom

from degan.features.attack.measures import FPRS, Trial, counted, pool_trials
from degan.features.privacy.gossip.proven import epsilon_from, epsilon_lower_bound, lower_limit, upper_limit
from degan.storage.runs.findings import CONTROL, AttackFinding, TprCounts


def findings(random: np.random.Generator, cases: int = 12, workers: int = 2, members: int = 100, leak: float = 0.0):
    """Each worker has two vectors with much the same opinion, and shares half of its held-out samples with the next."""
    for case in range(cases):
        trials = []
        for worker in range(workers):
            is_member = np.arange(2 * members) < members
            held_out = -1 - (np.arange(members) + worker * members // 2)
            opinion = random.normal(size=2 * members) + leak * is_member
            scores = opinion + 0.1 * random.normal(size=(2, 2 * members))
            ids = np.concatenate([np.arange(members) + worker * members, held_out])
            trials.append(Trial(worker, scores, is_member, np.zeros(2 * members, int), ids))
        for fpr, counts in zip(FPRS, counted(*pool_trials(trials)), strict=True):
            yield AttackFinding("any", str(case), f"tpr_at_fpr_{fpr:g}", None, fpr, counts=counts)


@pytest.mark.slow
def test_attacks_without_a_leak_prove_nothing():
    """12 cases with 3 rates each, tried on 200 runs: at most 5% of the runs may be accused."""
    random = np.random.default_rng(1)
    accused = [epsilon_lower_bound(findings(random), 1e-5)[0] > 0 for _ in range(200)]
    assert sum(accused) <= 10


def test_attacks_with_a_leak_prove_some_of_it():
    """The means of the scores are two standard deviations apart."""
    epsilon, name = epsilon_lower_bound(findings(np.random.default_rng(1), leak=2.0), 1e-5)
    assert 1 < epsilon < 4 and name.startswith("any ")


def test_many_samples_prove_the_epsilon_of_the_rates():
    counts = TprCounts(3 * 10**8, 10**9, 10**8, 10**9)
    assert epsilon_from(counts, 0.0, 0.05) == pytest.approx(math.log(3), abs=1e-3)
    assert epsilon_from(counts, 0.1, 0.05) == pytest.approx(math.log(2), abs=1e-3)
    assert epsilon_from(counts, 0.3, 0.05) == 0 == epsilon_from(TprCounts(0, 9, 0, 9), 0.0, 0.05)


@pytest.mark.parametrize(("count", "of"), [(0, 100), (1, 100), (37, 100), (100, 100), (1, 1)])
def test_the_limits_are_the_rates_that_just_fit_the_count(count, of):
    low, high = lower_limit(count, of, 0.01), upper_limit(count, of, 0.01)
    assert 0 <= low <= count / of <= high <= 1
    assert low == 0 if count == 0 else binom.sf(count - 1, of, low) == pytest.approx(0.01)
    assert high == 1 if count == of else binom.cdf(count, of, high) == pytest.approx(0.01)


def test_only_whole_findings_with_counts_prove_anything():
    some = AttackFinding("any", "", "tpr_at_fpr_0.1", 1.0, 0.1, counts=TprCounts(100, 100, 10, 100))
    assert epsilon_lower_bound([some], 0.0)[1] == "any"
    assert epsilon_lower_bound([AttackFinding("any", "", "auc", 1.0, 0.5, 0.9, 1.0)], 0.0) is None
    assert epsilon_lower_bound([AttackFinding("any", CONTROL, "tpr_at_fpr_0.1", 1.0, counts=some.counts)], 0.0) is None
    # Each rate that was tried makes chance more likely.
    assert epsilon_lower_bound([some] * 9, 0.0)[0] < epsilon_lower_bound([some], 0.0)[0]
