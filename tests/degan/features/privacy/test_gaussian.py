"""Epsilon of a signal in normal noise, against the integral of its definition."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.integrate import quad
from scipy.stats import norm

from degan.features.privacy.gaussian import delta_of, epsilon_of, mu_of


@pytest.mark.parametrize("mu", [0.1, 1.0, 4.0])
@pytest.mark.parametrize("epsilon", [0.0, 0.5, 6.0])
def test_delta_is_the_part_of_one_density_above_the_other_one_times_e_to_the_epsilon(mu, epsilon):
    def excess(x):
        return max(0.0, norm.pdf(x, mu) - math.exp(epsilon) * norm.pdf(x))

    start = epsilon / mu + mu / 2
    assert delta_of(mu, epsilon) == pytest.approx(quad(excess, start, start + 12, epsabs=1e-14)[0], rel=1e-6)


@pytest.mark.slow
@given(mu=st.floats(1e-3, 1e6), delta=st.floats(1e-12, 0.5))
def test_epsilon_is_where_delta_is_reached(mu, delta):
    epsilon = epsilon_of(mu, delta)
    if epsilon:
        assert delta_of(mu, epsilon) == pytest.approx(delta, rel=1e-3)
        # What follows from the Renyi divergences of all orders.
        assert epsilon <= mu**2 / 2 + mu * math.sqrt(2 * math.log(1 / delta))
        assert mu_of(epsilon, delta) == pytest.approx(mu, rel=1e-6)
    else:
        assert delta_of(mu, 0.0) <= delta


def test_the_ends():
    assert epsilon_of(0.0, 1e-5) == 0.0 and epsilon_of(math.inf, 1e-5) == math.inf
    assert delta_of(math.inf, 3.0) == 1.0
