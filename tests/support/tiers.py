"""Marks single cases of a test for the release tier. `pyproject.toml` defines the tiers' markers.

As a pytest plugin it applies the marker `costly`.
"""

import pytest


def release_except(cases, *in_ci):
    """Return the cases for `parametrize`, each marked `release` unless it is among `in_ci`.

    A case is a value, or a tuple with one value for each of the test's parameters.
    """
    cases = list(cases)
    assert all(case in cases for case in in_ci), f"not all of {in_ci} are cases"
    marked = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        marked.append(case if case in in_ci else at_release(*values))
    return marked


def at_release(*values):
    return pytest.param(*values, marks=pytest.mark.release)


def most_varied(cases: list[dict], count: int) -> list[int]:
    """The positions of `count` cases. Each adds the most new values, and is otherwise farthest from those before it."""
    values = [{(name, repr(value)) for name, value in case.items()} for case in cases]
    chosen, seen = [], set()

    def novelty(position: int) -> tuple[int, int]:
        return len(values[position] - seen), min((abs(position - one) for one in chosen), default=0)

    while len(chosen) < min(count, len(cases)):
        chosen.append(max(range(len(cases)), key=novelty))
        seen = seen | values[chosen[-1]]
    return chosen


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_pycollect_makeitem():
    """Mark the cases before `tests.support.promises` checks them, and before the command line selects some."""
    made = yield
    cases = made if isinstance(made, list) else []
    cases = [one for one in cases if one.get_closest_marker("costly") and not one.get_closest_marker("release")]
    count = cases[0].get_closest_marker("costly").kwargs.get("in_ci", 0) if cases else 0
    chosen = most_varied([case.callspec.params for case in cases], count) if count else []
    for position, case in enumerate(cases):
        if position not in chosen:
            case.add_marker("full")
            case.add_marker("release")
    return made
