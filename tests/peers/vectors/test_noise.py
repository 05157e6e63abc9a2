"""Noise that cancels, noise that repeats, and noise that does not."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peers.graphs.graph import build
from peers.vectors.noise import normal, zero_sum_noise

SIZE = 20_000
WEIGHTS = st.dictionaries(st.integers(0, 99), st.floats(0.01, 1.0), min_size=2, max_size=8)


@pytest.mark.slow
@settings(deadline=None, max_examples=50)
@given(WEIGHTS, st.floats(0.01, 100.0), st.integers(0, 2**63 - 1))
def test_the_noises_of_a_worker_cancel_in_the_mean_and_none_is_weaker_than_asked(weights, std, seed):
    found = zero_sum_noise(SIZE, std, weights, normal([seed]))
    assert found.keys() == weights.keys() and all(noise.dtype == np.float32 for noise in found.values())
    largest = max(weights.values())
    total = sum(np.float64(weights[receiver]) * noise for receiver, noise in found.items())
    assert np.abs(total).max() < 1e-5 * std * largest * len(weights)
    for receiver, noise in found.items():
        # Of 20,000 draws the measured deviation is off by half a percent, and by 3% in no test.
        assert noise.std() == pytest.approx(std * largest / weights[receiver], rel=0.03)
        assert abs(noise.mean()) < 0.04 * noise.std()


@pytest.mark.parametrize("kind", ["star", "ring", "small_world"])
def test_the_noises_of_all_workers_leave_the_mean_of_the_network_alone(kind):
    """Each worker adds the noises that it receives with the weights of its own average."""
    graph = build(kind, 7, degree=4, p=0.5, seed=1)
    added = np.zeros((7, SIZE))
    for sender in range(7):
        weights = {to: graph.weights(to)[sender] for to in (*graph.readers(sender), sender)}
        for receiver, noise in zero_sum_noise(SIZE, 1.0, weights, normal([sender])).items():
            added[receiver] += weights[receiver] * noise
    assert added.std(axis=1).min() > 0.1
    assert np.abs(added.mean(axis=0)).max() < 1e-5


def test_noise_repeats_with_its_seed_alone():
    assert (normal([3, 5])(9) == normal([3, 5])(9)).all()
    different = [normal(seed)(9) for seed in ([3, 5], [3, 6], [4, 5], None, None)]
    assert len({noise.tobytes() for noise in different}) == 5
    draw = normal([3, 5])
    assert not (draw(9) == draw(9)).any()


def test_the_noise_is_standard_normal():
    found = normal([1])(1_000_000)
    assert found.dtype == np.float32
    # Four standard errors each: of the mean, the variance, and the share within one deviation.
    assert abs(found.mean()) < 0.004 and abs(found.var() - 1) < 0.006
    assert abs((np.abs(found) < 1).mean() - 0.68269) < 0.002
