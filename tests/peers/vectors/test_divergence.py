"""Which courses of three workers' norms count as a divergence of the first."""

import pytest

from peers.types import Slice
from peers.vectors.divergence import LIMIT, MAX_RESETS, DivergedError, Growth, Measure, diverged

COURSES = {
    "a site with larger updates": (lambda t: 1000, lambda t: 1, None),
    "the same, during a warm-up": (lambda t: 1000 * t**3, lambda t: t**3, None),
    "a jump at all workers": (lambda t: 1e6 if t > 30 else 1, lambda t: 5e5 if t > 30 else 1, None),
    "a small site that catches up": (lambda t: 1 if t > 30 else 1e-4, lambda t: 1, None),
    "a return to an earlier size": (lambda t: 1 if t > 30 else 0.5**t, lambda t: 0.5**t, None),
    "the others stand still": (lambda t: 10.0**t, lambda t: 0, None),
    "a jump": (lambda t: 40 if t > 30 else 1, lambda t: 1, 31),
    "a doubling in each round": (lambda t: 2 ** max(0, t - 30), lambda t: 1, 37),
    "from the start": (lambda t: 1e7, lambda t: 1, 1),
}


@pytest.mark.parametrize(("first", "others", "expected"), COURSES.values(), ids=COURSES)
def test_the_round_of_the_verdict(first, others, expected):
    workers = [(Growth(LIMIT), course) for course in (first, others, others)]
    verdicts = {
        t: diverged({k: growth.measure(Slice(0, 10**6), course(t)) for k, (growth, course) in enumerate(workers)})
        for t in range(1, 50)
    }
    assert next((t for t in verdicts if verdicts[t]), None) == expected
    assert all(found in ([], [0]) for found in verdicts.values())


def test_a_worker_that_keeps_diverging_stops():
    growth = Growth(LIMIT)
    errors = [growth.error(7, {0: Measure(1.0)}) for _ in range(MAX_RESETS)]
    assert [isinstance(one, DivergedError) for one in errors] == [True] * (MAX_RESETS - 1) + [False]
