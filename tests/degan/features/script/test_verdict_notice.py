"""A run announces and spends a second training only if its script has tested the final model."""

import subprocess
import sys

import pytest

from degan.features.script.evidence import NO_TEST

SCRIPT = """\
import torch, degan
model = torch.nn.Linear(2, 2)
for epoch in degan.rounds(model, samples=20, rounds=2):
    model.weight.data += 1
    degan.score({"loss": torch.arange(20.0) + epoch})
"""


@pytest.mark.release
def test_a_script_without_a_test_is_not_run_again_and_is_told_once(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "degan", "local", "--script", "train.py", "--set", "run.baseline=true"]
    done = subprocess.run([*command, "--out", "run"], cwd=tmp_path, capture_output=True, text=True, timeout=180)

    output = done.stdout + done.stderr
    assert done.returncode == 0 and output.count(NO_TEST) == 1, output
    logs = "".join(path.read_text() for path in tmp_path.glob("run/**/*.log"))
    assert "without peers" not in output + logs and not list(tmp_path.glob("run/w*/without-peers"))
