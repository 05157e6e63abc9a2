"""The weights of a mixture: their evolution, the greedy choice, and the counts of samples."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from degan.features.cellular.coevolution.mixture import counts, evolve, greedy, normalise
from degan.metrics import frechet


def test_evolution_finds_the_weights_and_never_gets_worse():
    target = np.array([0.7, 0.1, 0.2])
    seen = []

    def score(weights):
        assert weights.min() >= 0 and weights.sum() == pytest.approx(1)
        seen.append(float(((weights - target) ** 2).sum()))
        return seen[-1]

    weights, found = evolve(np.full(3, 1 / 3), score, 0.05, 400, np.random.default_rng(0))
    assert np.abs(weights - target).max() < 0.02
    assert found == min(seen) == pytest.approx(((weights - target) ** 2).sum())


def test_a_lone_generator_has_all_the_weight():
    assert evolve(np.ones(1), lambda weights: 5.0, 1.0, 100, np.random.default_rng(0)) == (np.ones(1), 5.0)


def test_weights_without_a_positive_one_are_uniform():
    assert normalise(np.array([-1.0, 0.0])).tolist() == [0.5, 0.5]
    assert normalise(np.array([1.0, -5.0, 3.0])).tolist() == [0.25, 0.0, 0.75]


def test_greedy_begins_with_the_best_and_stops_where_nobody_helps():
    places = np.array([0.0, 1.0, -1.2, 9.0])

    def near(goal):
        return lambda weights: abs(float(weights @ places) - goal)

    assert greedy(near(0.0), 4, 4).tolist() == [1, 0, 0, 0]
    assert greedy(near(9.0), 4, 4).tolist() == [0, 0, 0, 1]
    assert greedy(near(0.35), 4, 2) == pytest.approx([0.65, 0.35, 0, 0])
    assert np.count_nonzero(greedy(near(0.123), 4, 2)) == 2
    assert greedy(lambda weights: math.nan, 3, 2).tolist() == [1, 0, 0], "a score that is no number helps nobody"


def test_counts_by_largest_remainder():
    assert counts([0.5, 0.2, 0.1, 0.1, 0.1], 1000) == [500, 200, 100, 100, 100]
    assert counts([1, 1, 1], 10) == [4, 3, 3]


@given(st.lists(st.floats(0, 1), min_size=1, max_size=6), st.integers(0, 5000))
def test_counts_add_up_and_are_within_one_of_the_shares(weights, total):
    found = counts(weights, total)
    assert sum(found) == total and min(found) >= 0
    assert np.abs(np.array(found) - normalise(np.array(weights)) * total).max() < 1


def test_the_distance_of_a_mixture_is_that_of_pooled_samples():
    random = np.random.default_rng(3)
    samples = [random.normal(size=(n, 4)) @ random.normal(size=(4, 4)) + random.normal(size=4) for n in (9000, 3000)]
    reference = frechet.fit(random.normal(size=(5000, 4)) @ random.normal(size=(4, 4)))
    found = frechet.mixture_distance_fn([frechet.fit(some) for some in samples], reference)
    pooled = frechet.distance(frechet.fit(np.concatenate(samples)), reference)
    assert found(np.array([0.75, 0.25])) == pytest.approx(pooled, rel=1e-3)
    for one in range(2):
        alone = frechet.distance(frechet.fit(samples[one]), reference)
        assert found(np.eye(2)[one]) == pytest.approx(alone, rel=1e-6)
