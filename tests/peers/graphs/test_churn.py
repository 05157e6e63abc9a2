"""Absences: the same for all workers, in the asked share of the steps, and as long as the correlation says."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.graphs.churn import Churn

STEPS = 4000


def table(churn: Churn, steps: int, workers: int) -> np.ndarray:
    """bool (steps, workers): who is absent."""
    return np.array([[worker in churn.absent(step) for worker in range(workers)] for step in range(1, steps + 1)])


@given(st.integers(0, 2**63 - 1), st.floats(0, 0.99), st.floats(0, 0.99), st.integers(1, 30))
def test_all_workers_know_the_same_absences_whenever_they_ask(seed, rate, correlation, step):
    """A worker that begins later, or is resumed, does not ask for the steps before."""
    one, other = (Churn(5, rate, correlation, seed) for _ in range(2))
    for earlier in range(1, step):
        one.absent(earlier)
    assert one.absent(step) == one.absent(step) == other.absent(step)
    assert rate or not one.absent(step)


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "correlation"), [(0.2, 0.0), (0.5, 0.5), (0.2, 0.9)])
def test_share_and_length_of_the_absences(rate, correlation):
    found = table(Churn(20, rate, correlation, 1), STEPS, 20)
    assert found.mean() == pytest.approx(rate, rel=0.1)
    begins = (found[1:] & ~found[:-1]).sum()
    assert found[1:].sum() / begins == pytest.approx(1 / ((1 - correlation) * (1 - rate)), rel=0.1)
    assert abs(np.corrcoef(found[:, 0], found[:, 1])[0, 1]) < 0.1, "workers are absent independently"
