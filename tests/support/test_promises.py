"""The tests of README's promises stay in CI, seen from pytest runs on a small suite."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import promises
from tests.support.tiers import release_except

ROOT = Path(__file__).parents[2]
SUITE = """
import pytest
from tests.support.tiers import at_release, release_except

@pytest.mark.parametrize("size", release_except(["small", "large"], "small"))
def test_named(size): pass

@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("mode", [at_release("z"), "a", "b", "c"])
@pytest.mark.parametrize("seed", [0, 1])
def test_crossed(seed, mode): pass

@pytest.mark.release
def test_whole(): pass

@pytest.mark.costly
def test_heavy(): pass

def test_promised(): pytest.skip()
def test_other(): pytest.skip()
"""


def run(folder: Path, *promised: str, tier: str = "not release") -> str:
    (folder / "test_suite.py").write_text(SUITE)
    (folder / promises.LIST).parent.mkdir()
    (folder / promises.LIST).write_text("\n".join(f"test_suite.py::test_{name}" for name in promised))
    plugins = "-p", "tests.support.promises", "-p", "tests.support.tiers"
    command = [sys.executable, "-m", "pytest", *plugins, "-q", "-rp", "-m", tier]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True).stdout


def test_a_case_that_ci_keeps_cannot_disappear_unnoticed():
    with pytest.raises(AssertionError, match="tiny"):
        release_except(["small", "large"], "tiny")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["named[large]", "named[renamed]", "crossed[0-c]", "whole", "heavy"])
def test_the_test_of_a_promise_cannot_leave_ci(tmp_path, name):
    output = run(tmp_path, "named", name)
    assert f"CI does not run test_suite.py::test_{name};" in output and "passed" not in output


def test_the_test_of_a_promise_cannot_be_renamed(tmp_path):
    (tmp_path / "file.py").write_text("\ndef test_a(case): ...\ndef test_b_renamed(): ...\n")
    (tmp_path / promises.LIST).parent.mkdir()
    (tmp_path / promises.LIST).write_text("file.py::test_a[1]\nfile.py::test_b\nmoved.py::test_a\n")
    assert promises.undefined(tmp_path) == ["file.py::test_b", "moved.py::test_a"]


@pytest.mark.slow
def test_a_run_names_a_skipped_promise(tmp_path):
    output = run(tmp_path, "promised", "named")
    assert re.findall(r"not tested: (\S+)", output) == ["test_suite.py::test_promised"]
    passed = "named[small]", "crossed[0-a]", "crossed[0-b]", "crossed[1-c]"
    assert re.findall(r"PASSED (\S+)", output) == [f"test_suite.py::test_{name}" for name in passed]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tier", "cases"),
    [
        ("not release", {"crossed[0-a]", "crossed[0-b]", "crossed[1-c]"}),
        ("full", {"crossed[0-c]", "crossed[1-a]", "crossed[1-b]", "heavy"}),
        ("release and not full", {"crossed[0-z]", "crossed[1-z]"}),
    ],
)
def test_ci_runs_cases_with_all_values_and_the_full_tier_runs_the_others(tmp_path, tier, cases):
    assert set(re.findall(r"PASSED \S+::test_(crossed\S+|heavy)", run(tmp_path, tier=tier))) == cases
