"""`--jobs`, seen from pytest runs on a small suite."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.wheels import ROOT

CONFTEST = """
import os, time, pytest

def note(text):
    with open("notes", "a") as file:
        file.write(text + " ")

@pytest.fixture(scope="session", autouse=True)
def server(shared_path):
    (shared_path / f"{os.getpid()}.pid").touch()
    try:
        while len(list(shared_path.glob("*.pid"))) < 2:
            time.sleep(0.01)
        yield
    finally:
        note("ended")

note("collected")
"""


def run(folder, *bodies, options=()):
    """Each body is the first test of a file. No test begins before two forks run."""
    (folder / "conftest.py").write_text(CONFTEST)
    for number, body in enumerate(bodies):
        text = f"import os, time, pytest\ndef test_a(): {body}\ndef test_b(): pass\n"
        (folder / f"test_{number}.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.jobs", "--jobs=2", "-qrs", "--basetemp=tmp"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([*command, *options], cwd=folder, env=environment, capture_output=True, text=True)
    return done.returncode, done.stdout, (folder / "notes").read_text().split()


def test_each_test_is_reported_once_with_its_own_output(tmp_path):
    code, output, notes = run(tmp_path, "print(3 * 'x'); assert [1] == [2]", "print(3 * 'y')", "pytest.skip('no data')")
    assert code == 1 and "1 failed, 4 passed, 1 skipped" in output
    assert "1 != 2" in output and "no data" in output and "xxx" in output and "yyy" not in output
    assert notes == ["collected", "ended", "ended"]


@pytest.mark.parametrize("death", ["os._exit(0)", "os.kill(os.getpid(), 9)"])
def test_a_fork_that_dies_fails_the_run_and_its_test_is_named(tmp_path, death):
    code, output, _ = run(tmp_path, "pass", death, "pass")
    assert code == 1 and "4 passed" in output and "test_1.py::test_a" in output


def test_the_first_failure_can_end_all_forks_and_their_fixtures(tmp_path):
    code, _, notes = run(tmp_path, "assert 0\ndef test_c(): time.sleep(3600)", "time.sleep(3600)", options=["-x"])
    assert code == 1 and notes.count("ended") == 2
