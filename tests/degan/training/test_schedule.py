"""The learning rates of a run, step by step."""

import pytest

from degan.settings.schema.models import Optimiser
from degan.training.optim.schedule import share


@pytest.mark.parametrize(
    ("optimiser", "expected"),
    [
        (Optimiser(), [1, 1, 1, 1, 1, 1]),
        (Optimiser(warm_up=2), [0.5, 1, 1, 1, 1, 1]),
        (Optimiser(schedule="linear"), [1, 5 / 6, 4 / 6, 3 / 6, 2 / 6, 1 / 6]),
        (Optimiser(schedule="linear", warm_up=2), [0.5, 1, 1, 0.75, 0.5, 0.25]),
        (Optimiser(schedule="late_linear"), [1, 1, 1, 1, 4 / 6, 2 / 6]),
        (Optimiser(schedule="cosine", warm_up=2), [0.5, 1, 1, 0.853553, 0.5, 0.146447]),
    ],
)
def test_the_shares_of_six_steps(optimiser, expected):
    assert [share(optimiser, step, 6) for step in range(1, 7)] == pytest.approx(expected, abs=1e-6)
