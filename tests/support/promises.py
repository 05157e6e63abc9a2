"""The tests of README's promises, `tests/promises.txt`, which must stay in the tiers that CI runs.

A line names a test function, of which CI must run a case, or one exact case.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

import pytest

from tests.support import costs, extended

LIST = Path("tests/promises.txt")


def check(root: Path, nodeids: Collection[str], beyond_ci: Collection[str]) -> None:
    """Check the lines of the functions that are among `nodeids`.

    Raises:
        pytest.UsageError: CI runs no test of a line.
    """
    collected = set(map(costs.function_of, nodeids))
    in_ci = {name for nodeid in nodeids if nodeid not in beyond_ci for name in (nodeid, costs.function_of(nodeid))}
    for line in sorted(costs.listed(root, LIST)):
        if costs.function_of(line) in collected and line not in in_ci:
            raise pytest.UsageError(
                f"{LIST}: CI does not run {line}; take it out of {extended.LIST}, or name another test of its promise"
            )


def undefined(root: Path) -> list[str]:
    """The lines whose function does not exist."""

    def is_defined(line: str) -> bool:
        path, _, name = costs.function_of(line).partition("::")
        return (root / path).is_file() and f"\ndef {name}(" in (root / path).read_text(encoding="utf-8")

    return sorted(line for line in costs.listed(root, LIST) if not is_defined(line))


def among(root: Path, nodeids: Iterable[str]) -> list[str]:
    """Those of the tests that the list names."""
    lines = costs.listed(root, LIST)
    return sorted(nodeid for nodeid in nodeids if {nodeid, costs.function_of(nodeid)} & lines)
