"""Fitness, selection, replacement and mutation, by hand."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from degan.features.cellular.coevolution.population import (
    Individual,
    Origin,
    fitness,
    mutate_rate,
    replace,
    tournament,
)


def individuals(count: int) -> list[Individual]:
    return [Individual({}, 0.1, Origin(0, place), Origin(0, place)) for place in range(count)]


def test_fitness_is_the_loss_over_the_opponents_and_no_number_is_the_worst():
    losses = np.array([[1.0, 3.0], [5.0, math.nan], [2.0, 2.5]])
    assert fitness(losses, "mean").tolist() == [2.0, math.inf, 2.25]
    assert fitness(losses, "worst").tolist() == [3.0, math.inf, 2.5]
    assert fitness(losses, "best").tolist() == [1.0, 5.0, 2.0]


def test_a_tournament_draws_among_the_fit_ones_and_takes_the_first_of_equals():
    random = np.random.default_rng(0)
    fit = np.array([3.0, 1.0, math.inf, 1.0])
    assert {tournament(fit, 9, random) for _ in range(20)} == {1}
    assert {tournament(fit, 1, random) for _ in range(50)} == {0, 1, 3}
    assert tournament(np.array([7.0]), 2, random) == 0, "a lone cell"
    assert {tournament(np.array([math.inf, math.inf]), 1, random) for _ in range(20)} == {0, 1}


@pytest.mark.slow
def test_a_tournament_of_two_prefers_the_fitter_half():
    random = np.random.default_rng(1)
    won = np.bincount([tournament(np.arange(4.0), 2, random) for _ in range(6000)], minlength=4) / 6000
    # Of six pairs the best is in three, the second in two others, the third in one.
    assert won == pytest.approx([1 / 2, 1 / 3, 1 / 6, 0], abs=0.03)


def test_replacement():
    old, new = individuals(3), individuals(3)
    assert replace("elitist", old, [2, 2, 2], new, [1, 2, 3]) == [new[0], old[1], old[2]], "equals keep the old one"
    assert replace("comma", old, [0, 0, 0], new, [9, 9, 9]) == new
    assert replace("plus", old, [5, 1, 4], new, [2, 3, 9]) == [new[0], old[1], new[1]], "who stays keeps its place"


@given(st.lists(st.integers(0, 5), min_size=2, max_size=12).filter(lambda one: len(one) % 2 == 0))
def test_plus_keeps_the_fittest_of_both(fit):
    half = len(fit) // 2
    both = individuals(len(fit))
    kept = replace("plus", both[:half], fit[:half], both[half:], fit[half:])
    assert sorted(fit[both.index(one)] for one in kept) == sorted(fit)[:half]


def test_a_rate_mutates_by_chance_and_is_never_negative():
    random = np.random.default_rng(2)
    assert mutate_rate(0.3, 0.3, 0.0, 1.0, random) == 0.3
    found = np.array([mutate_rate(0.2, 0.2, 0.5, 0.01, random) for _ in range(4000)])
    assert (found == 0.2).mean() == pytest.approx(0.5, abs=0.03)
    moved = found[found != 0.2] - 0.2
    assert moved.mean() == pytest.approx(-0.01 * 0.02, abs=1.5e-4) and moved.std() == pytest.approx(0.002, rel=0.05)
    assert min(mutate_rate(0.0, 1.0, 1.0, 1.0, random) for _ in range(50)) == 0.0
