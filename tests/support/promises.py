"""A pytest plugin that keeps the tests of README's promises, `tests/promises.txt`, in CI.

A line names a test function, of which CI must run a case, or one exact case.
"""

import functools
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

LIST = Path("tests/promises.txt")


def function_of(nodeid: str) -> str:
    return nodeid.partition("[")[0]


@functools.cache
def listed(root: Path) -> frozenset[str]:
    lines = (root / LIST).read_text(encoding="utf-8").splitlines() if (root / LIST).exists() else []
    return frozenset(line for line in lines if line and not line.startswith("#"))


def check(root: Path, is_in_ci: Mapping[str, bool]) -> None:
    """Fail if the list names a function of these cases, or one of its cases, and CI does not run that."""
    in_ci = {name for nodeid in is_in_ci if is_in_ci[nodeid] for name in (nodeid, function_of(nodeid))}
    for function in set(map(function_of, is_in_ci)):
        for line in listed(root) - in_ci:
            if function_of(line) == function:
                pytest.fail(f"{LIST}: CI does not run {line}; change its mark, or name another test", pytrace=False)


def undefined(root: Path) -> list[str]:
    """The lines whose function does not exist."""

    def is_defined(line: str) -> bool:
        path, _, name = function_of(line).partition("::")
        return (root / path).is_file() and f"\ndef {name}(" in (root / path).read_text(encoding="utf-8")

    return sorted(line for line in listed(root) if not is_defined(line))


def among(root: Path, nodeids: Iterable[str]) -> list[str]:
    """Those of the tests that the list names."""
    lines = listed(root)
    return sorted(nodeid for nodeid in nodeids if {nodeid, function_of(nodeid)} & lines)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector):
    """Check all cases of a function, before the command line selects some of them."""
    made = yield
    cases = [one for one in made if isinstance(one, pytest.Function)] if isinstance(made, list) else []
    check(collector.config.rootpath, {case.nodeid: not case.get_closest_marker("release") for case in cases})
    return made


def pytest_terminal_summary(terminalreporter, config):
    skipped = [report.nodeid for report in terminalreporter.stats.get("skipped", [])]
    for nodeid in among(config.rootpath, skipped):
        terminalreporter.line(f"a promise of README was not tested: {nodeid} was skipped", yellow=True)
