"""A new algorithm is one file, with its settings; no other file changes.

A copy of degan gets a toy, and the test uses that copy as a person would.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.wheels import STARTUP

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]

TOY = '''"""A toy: it adds a number to every weight in each step, and trains nothing."""

from degan.algorithms import Algorithm, Positive


class Toy(Algorithm):
    number: Positive = 3

    def step(self):
        self.model = self.model + self.number
        self.note(toy_loss=self.t)
'''


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    """A copy of degan with the toy, in a folder of its own."""
    folder = tmp_path_factory.mktemp("copy")
    for package in ("config", "peers", "degan", "launch"):
        shutil.copytree(ROOT / package, folder / package)
    (folder / "degan" / "library" / "toy.py").write_text(TOY, encoding="utf-8")
    return folder


def call(folder, *words):
    return subprocess.run(
        [sys.executable, "-m", *words],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{STARTUP}"},
        capture_output=True,
        text=True,
        timeout=100,
    )


RUN = ("launch", "local", "smoke", "--set", "mode.name=toy", "--set", "peers=1", "--set", "run.steps=4")


@pytest.mark.costly
def test_a_toy_is_launched_measured_and_reported(copy, tmp_path):
    out = tmp_path / "run"
    more = ("mode.number=1", "run.log_every=2", "run.evaluate_every=0", "run.snapshot_every=4")
    done = call(copy, *RUN, *(word for one in more for word in ("--set", one)), "--out", str(out))
    assert done.returncode == 0, done.stdout + done.stderr
    lines = [json.loads(line) for line in (out / "w0" / "stats.jsonl").read_text().splitlines()]
    assert [(line["step"], line["toy_loss"]) for line in lines] == [(2, 1.5), (4, 3.5)]
    assert "name: toy" in (out / "experiment.yaml").read_text()
    assert (out / "report.html").is_file()


@pytest.mark.costly
def test_the_settings_of_the_toy_are_known(copy):
    refused = call(copy, *RUN, "--out", "runs/toy", "--set", "mode.number=0")
    assert refused.returncode == 2 and "mode.number: expected whole number >= 1, got 0" in refused.stderr
    unknown = call(copy, *RUN, "--out", "runs/toy", "--set", "mode.slack=9")
    assert unknown.returncode == 2 and "mode.slack: unknown key" in unknown.stderr
