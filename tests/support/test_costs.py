"""The record of each test's CPU time."""

import os
import subprocess
import sys

import pytest

from tests.support import costs
from tests.support.wheels import CHECKOUT_PATH

TESTS = """
import subprocess, sys, time

def test_that_waits():
    time.sleep(0.5)

def test_whose_child_computes():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])
"""


@pytest.mark.slow
def test_a_child_counts_and_a_wait_does_not(tmp_path):
    (tmp_path / "test_two.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.costs", "--costs=costs.tsv"]
    environment = os.environ | {"PYTHONPATH": CHECKOUT_PATH, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, capture_output=True, timeout=120)

    lines = [line.split("\t") for line in (tmp_path / "costs.tsv").read_text().splitlines()]
    calls = {test.partition("::")[2]: float(seconds) for seconds, phase, test in lines if phase == "call"}
    assert calls["test_that_waits"] < 0.25 < calls["test_whose_child_computes"]


def test_the_summary_adds_the_phases_of_a_test_and_the_tests_of_a_file():
    lines = ["1.0\tsetup\ta.py::one", "2.0\tforks\ta.py::one", "2.5\tcall\ta.py::two", "4.0\tcall\tb.py::three"]
    rows = [row.split() for row in costs.summary(lines, 1).splitlines()]
    assert rows[2::2] == [["6.5", "s", "call"], ["5.5", "s", "a.py"], ["4.0", "s", "b.py::three"]]
