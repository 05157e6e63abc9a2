"""The runner of `make mutants`, on a small project. Only `make mutants` checks the real tables."""

import subprocess
import sys

import pytest

from tests.mutants.__main__ import ROOT
from tests.mutants.mutant import Mutant

SUMS = "def add(a, b):\n    return a + b\n\n\ndef half(a):\n    return a / 2\n"
TESTS = """
import pytest, sums

@pytest.mark.slow
def test_both():
    assert sums.half(sums.add(2, 4)) == 3

@pytest.mark.release
def test_half():
    assert sums.half(2) == 1

def test_add():
    assert sums.add(2, 3) == 5

def test_zero():
    assert sums.half(0) == 0
"""
MINUS = Mutant("a minus", "sums.py", "a + b", "a - b", "test_sums.py")
THIRD = ("a third", "sums.py", "a / 2", "a / 3")


@pytest.fixture
def project(tmp_path):
    (tmp_path / "sums.py").write_text(SUMS)
    (tmp_path / "test_sums.py").write_text(TESTS)
    return tmp_path


def run(project, *mutants) -> tuple[int, str]:
    """The exit code and the last line."""
    (project / "table.py").write_text(f"from tests.mutants.mutant import Mutant\nMUTANTS = {mutants}")
    words = [sys.executable, "-m", "tests.mutants", project / "table.py", "--root", project, "--jobs", "1"]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True)
    return ended.returncode, ended.stdout.splitlines()[-1] if ended.stdout else ended.stderr


@pytest.mark.slow
def test_each_kill_is_counted_for_its_tier(project):
    harmless = Mutant("a quarter", "sums.py", "a / 2", "a / 4", "test_sums.py::test_zero", "zero stays zero")
    summary = "2 of 2 mutants killed, 1 by the quick tier; 1 harmless"
    assert run(project, MINUS, Mutant(*THIRD, "test_sums.py"), harmless) == (0, summary)


@pytest.mark.slow
def test_a_mutant_that_survives_the_tests_of_ci_fails_the_run(project):
    summary = "0 of 1 mutants killed, 0 by the quick tier; 0 harmless"
    assert run(project, Mutant(*THIRD, "test_sums.py::test_zero test_sums.py::test_half")) == (1, summary)


@pytest.mark.slow
def test_nothing_is_mutated_if_the_tests_fail_already(project):
    (project / "test_sums.py").write_text("def test_add():\n    assert False\n")
    assert run(project, MINUS) == (1, "the tests do not pass on the code as it is; nothing was mutated")


@pytest.mark.slow
def test_nothing_is_mutated_if_a_mutant_does_not_fit(project):
    assert run(project, MINUS, Mutant(*THIRD, "test_gone.py")) == (1, "1 of 2 mutants fit the code")


@pytest.mark.parametrize(
    ("path", "old", "new", "tests", "problem"),
    [
        ("gone.py", "a + b", "a - b", "test_sums.py", "there is no gone.py"),
        ("sums.py", "a * b", "a - b", "test_sums.py", "0 times"),
        ("sums.py", "return", "yield", "test_sums.py", "2 times"),
        ("sums.py", "a + b", "a + b", "test_sums.py", "changes nothing"),
        ("sums.py", "a + b", "a +", "test_sums.py", "not Python"),
        ("sums.py", "a + b", "a - b", "test_sums.py::test_gone[1]", "there is no test_sums.py::test_gone"),
    ],
)
def test_a_mutant_that_does_not_fit_says_why(project, path, old, new, tests, problem):
    assert problem in Mutant("a bug", path, old, new, tests).problem(project)
