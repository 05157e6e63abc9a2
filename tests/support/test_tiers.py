"""The tier that a test gets, seen from pytest runs on a small suite."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import promises

ROOT = Path(__file__).parents[2]
SUITE = """
import contextlib, multiprocessing, subprocess
import pytest
import product

def run():
    subprocess.run(["true"])

class Server:
    @contextlib.contextmanager
    def started(self):
        yield (lambda: run())()

@pytest.fixture
def server():
    with Server().started():
        yield

@pytest.fixture(scope="session")
def redis_url(processes):
    pass

def test_plain():
    assert subprocess.PIPE

def test_by_helper():
    run()

def test_by_fixture(server):
    pass

def test_declared(processes):
    product.start()

@pytest.mark.parametrize("bus", ["memory", "redis", "other"])
def test_by_parameter(request, bus):
    if bus != "memory":
        request.getfixturevalue("redis_url")

@pytest.mark.slow
def test_slow():
    pass

@pytest.mark.quick
def test_exception(server):
    pass

def test_undeclared():
    product.start()
"""
QUICK = {"plain", "by_parameter[memory]", "exception"}
UNDECLARED = {"undeclared", "by_parameter[other]"}
SLOW = {"by_helper", "by_fixture", "declared", "by_parameter[redis]", "slow"}


def run(folder: Path, suite: str, *options: str) -> str:
    (folder / "test_suite.py").write_text(f"__name__ = 'tests.test_suite'\n{suite}")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", "-q", "-rpf", *options]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True).stdout


@pytest.mark.parametrize(
    ("tier", "passed", "failed"), [("quick", QUICK, UNDECLARED), ("ci", QUICK | SLOW, UNDECLARED)], ids=["quick", "ci"]
)
def test_a_tier_has_its_tests_and_fails_those_that_start_a_process_undeclared(tmp_path, tier, passed, failed):
    (tmp_path / "product.py").write_text("import subprocess\n\ndef start():\n    subprocess.run(['true'])\n")
    output = run(tmp_path, SUITE, f"--tier={tier}")

    assert set(re.findall(r"^PASSED \S+::test_(\S+)", output, re.MULTILINE)) == passed, output
    assert set(re.findall(r"^FAILED \S+::test_(\S+)", output, re.MULTILINE)) == failed, output
    assert "started 'true'; let it request the fixture `processes`" in output


CASES = """
import pytest

@pytest.mark.release(in_ci=["small"])
@pytest.mark.parametrize("size", ["small", "large"])
def test_named(size):
    pass

@pytest.mark.release(in_ci=2)
@pytest.mark.parametrize("seed", range(5))
def test_sampled(seed):
    pass

@pytest.mark.release
def test_whole():
    pass
"""


def passed_in(folder: Path, *options: str) -> set[str]:
    return set(re.findall(r"^PASSED \S+::test_(\S+)", run(folder, CASES, *options), re.MULTILINE))


def test_each_case_runs_either_in_ci_or_in_the_release_however_it_is_selected(tmp_path):
    in_ci, in_release = passed_in(tmp_path), passed_in(tmp_path, "--tier=release")
    assert "named[small]" in in_ci and {"named[large]", "whole"} < in_release
    assert (len(in_ci), len(in_release), len(in_ci | in_release)) == (3, 5, 8)
    assert passed_in(tmp_path, *(f"test_suite.py::test_{name}" for name in in_release)) == set()


def test_a_case_that_ci_keeps_cannot_disappear_unnoticed(tmp_path):
    assert "test_named has no case tiny" in run(tmp_path, CASES.replace('["small"]', '["tiny"]'))


@pytest.mark.parametrize("name", ["named[large]", "named[renamed]", "whole"])
def test_the_test_of_a_promise_cannot_leave_ci(tmp_path, name):
    (tmp_path / promises.LIST).parent.mkdir()
    (tmp_path / promises.LIST).write_text(f"test_suite.py::test_named\ntest_suite.py::test_{name}\n")
    output = run(tmp_path, CASES)
    assert f"CI does not run test_suite.py::test_{name};" in output and "passed" not in output


def test_the_test_of_a_promise_cannot_be_renamed(tmp_path):
    (tmp_path / "file.py").write_text("\ndef test_a(case): ...\ndef test_b_renamed(): ...\n")
    (tmp_path / promises.LIST).parent.mkdir()
    (tmp_path / promises.LIST).write_text("file.py::test_a[1]\nfile.py::test_b\nmoved.py::test_a\n")
    assert promises.undefined(tmp_path) == ["file.py::test_b", "moved.py::test_a"]


def test_a_run_names_a_skipped_promise(tmp_path):
    suite = "import pytest\ndef test_promised(): pytest.skip()\ndef test_other(): pytest.skip()\n"
    (tmp_path / promises.LIST).parent.mkdir()
    (tmp_path / promises.LIST).write_text("test_suite.py::test_promised")
    assert re.findall(r"not tested: (\S+)", run(tmp_path, suite)) == ["test_suite.py::test_promised"]
