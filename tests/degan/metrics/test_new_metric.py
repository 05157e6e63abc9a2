"""A new metric is one row and one function: a copy of degan gets just these, and shows the metric everywhere."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from degan.metrics import measures
from degan.storage.runs import metrics
from degan.storage.runs.folder import read_run
from tests.support.wheels import STARTUP

ROOT = Path(__file__).parents[3]
ROW = 'MetricKind("spread", "breadth", better="higher", is_principal=True, reads=("classifier",), has_floor=True),'
FUNCTION = """
def spread(evidence):
    return evidence.generated.values.std()
"""
EXPERIMENT = """
name: new
peers: 1
data: {name: gaussian-ring}
model: {name: mlp, hidden: 16}
mode: {name: local}
run: {steps: 4, log_every: 2, evaluate_every: 2, evaluate_samples: 64, log: [tensorboard]}
"""
LOG_LINE = """
from degan.core.job.progress import metric_fields, text_of
fields = metric_fields({"fid64_classifier": 3, "spread64_classifier": 7})
print(text_of({"step": 1, "steps": 2, "losses": {}, **fields}))
"""


def test_each_row_that_reads_something_has_its_function():
    assert all(callable(getattr(measures, kind.family)) for kind in metrics.KINDS if kind.reads)


@pytest.mark.costly
def test_a_row_and_a_function_are_a_metric_everywhere(tmp_path):
    for package in ("config", "peers", "degan", "launch"):
        shutil.copytree(ROOT / package, tmp_path / package)
    table, functions = tmp_path / "degan/storage/runs/metrics.py", tmp_path / "degan/metrics/measures.py"
    table.write_text(table.read_text().replace("\nKINDS = (", f"\nKINDS = ({ROW}"))
    functions.write_text(functions.read_text() + FUNCTION)
    (tmp_path / "new.yaml").write_text(EXPERIMENT)

    def python(*words: str) -> str:
        environment = {**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{STARTUP}"}
        done = subprocess.run([sys.executable, *words], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    launched = python("-m", "launch", "local", "new.yaml", "--out", "run")
    measured = read_run(tmp_path / "run").measures
    values = measured["spread64_classifier"][0]
    assert list(values) == [0, 2, 4] and len(set(values.values())) == 3 and measured["spread64_classifier_floor"]

    titles, row = [line.split() for line in launched.splitlines() if line.startswith(("worker ", "w0  "))]
    assert titles[-4:] == ["breadth", "best", "first", "floor"]
    assert float(row[-3]) == pytest.approx(max(values.values()), rel=0.01), "higher is better"
    assert "breadth" in python("-m", "launch", "status", "run")
    assert python("-c", LOG_LINE).split()[-2:] == ["breadth", "7"]

    shutil.copytree(tmp_path / "run", tmp_path / "again")
    python("-m", "launch", "compare", "run", "again", "--out", "compare.html")
    for page in ("run/report.html", "compare.html"):
        assert "breadth" in (tmp_path / page).read_text().lower()

    events = EventAccumulator(str(tmp_path / "run/w0/tensorboard")).Reload()
    assert [event.step for event in events.Scalars("spread64_classifier")] == [0, 2, 4]
    (text,) = events.Tensors("spread64_classifier/text_summary")
    assert text.tensor_proto.string_val == [b"breadth: higher is better"]
