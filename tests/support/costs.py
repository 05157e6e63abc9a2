"""The list of expensive tests, `tests/expensive.txt`, and the pytest plugin that extends it (`--record-expensive`).

A test's cost is its CPU time, or a fifth of its wall time if that is more: while it waits, another test has the core.
The tests that use a shared fixture divide its cost. The list names functions, so it applies to all their cases.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

LIST = Path("tests/expensive.txt")
HEADER = "# Tests that cost too much for the quick tier. `make test OPTIONS=--record-expensive` adds to this list.\n"
# A function is expensive above either limit: the mean of its cases, or their sum.
CASE_S, FUNCTION_S = 0.15, 0.8
WALL_SHARE = 0.2


def function_of(nodeid: str) -> str:
    return nodeid.partition("[")[0]


def listed(root: Path, file: Path = LIST) -> set[str]:
    lines = (root / file).read_text(encoding="utf-8").splitlines() if (root / file).exists() else []
    return {line for line in lines if line and not line.startswith("#")}


def exists(root: Path, function: str) -> bool:
    path, _, name = function.partition("::")
    return (root / path).is_file() and f"def {name.rpartition('::')[2]}" in (root / path).read_text(encoding="utf-8")


class Recorder:
    """Measures where the tests run, and sends the costs with their reports to the process that writes the list.

    Args:
        exempt: prefixes of the tests that never enter the list.
    """

    def __init__(self, exempt: tuple[str, ...]) -> None:
        self._exempt = exempt
        # Of the running test: seconds by shared fixture, and under "" its own.
        self._spent_s: Counter[str] = Counter()
        self._measuring: list[str] = []
        self._cases: list[tuple[str, dict[str, float]]] = []

    @contextlib.contextmanager
    def _measure(self, key: str) -> Iterator[None]:
        cpu_s, wall_s = time.process_time(), time.monotonic()
        self._measuring.append(key)
        try:
            yield
        finally:
            cost_s = max(time.process_time() - cpu_s, WALL_SHARE * (time.monotonic() - wall_s))
            self._spent_s[self._measuring.pop()] += cost_s
            for outer in self._measuring[-1:]:
                self._spent_s[outer] -= cost_s

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        with self._measure("" if fixturedef.scope == "function" else f"{fixturedef.baseid} {fixturedef.argname}"):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item):
        for found in item._fixtureinfo.name2fixturedefs.values():
            if found[-1].scope != "function":
                self._spent_s[f"{found[-1].baseid} {found[-1].argname}"] += 0.0
        try:
            with self._measure(""):
                return (yield)
        finally:
            item.user_properties.append(("cost_s", dict(self._spent_s)))
            self._spent_s.clear()

    def pytest_runtest_logreport(self, report) -> None:
        if report.when == "call" and report.passed:
            self._cases.append((function_of(report.nodeid), dict(report.user_properties)["cost_s"]))

    def pytest_sessionfinish(self, session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        shared = defaultdict(list)
        for _, spent_s in self._cases:
            for key, seconds in spent_s.items():
                shared[key].append(seconds)
        share_s = {key: sum(seconds) / len(seconds) for key, seconds in shared.items()}

        costs = defaultdict(list)
        for function, spent_s in self._cases:
            costs[function].append(sum(share_s[key] if key else seconds for key, seconds in spent_s.items()))
        expensive = {name for name, cases in costs.items() if sum(cases) > min(CASE_S * len(cases), FUNCTION_S)}

        root = session.config.rootpath
        names = [name for name in expensive | listed(root) if exists(root, name) and not name.startswith(self._exempt)]
        (root / LIST).write_text(HEADER + "".join(f"{name}\n" for name in sorted(names)), encoding="utf-8")
