"""Data of writers and users from end to end: the experiments that come along, with small files."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from degan.storage.runs.folder import Run, read_run
from tests.support.people import femnist, movielens


def call(*words: object, code: int = 0) -> str:
    """The standard output of a command; the error output where it shall fail."""
    command = [sys.executable, "-m", *map(str, words)]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=300, env=os.environ | {"OMP_NUM_THREADS": "1"}
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr if code else done.stdout


def train(out: Path, name: str, root: Path, *settings: str) -> Run:
    overrides = [word for setting in (f"data.root={root}", *settings) for word in ("--set", setting)]
    call("launch", "local", name, "--out", out, "--workers", 3, *overrides)
    return read_run(out)


@pytest.fixture(autouse=True)
def _cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.mark.release
@pytest.mark.learning
def test_a_recommender_learns_by_gossip_what_users_of_other_workers_like(tmp_path):
    root, out = movielens(tmp_path / "data", users=24, films=40, ratings=20), tmp_path / "run"
    run = train(out, "movielens-gossip-small", root, "mode.graph={kind: ring}", "run.steps=40", "run.evaluate_every=40")
    measured = run.measures["rmse"]
    assert measured.keys() == {0, 1, 2}
    for worker, values in measured.items():
        assert values[40] < 0.6 * values[0], worker
    evaluated = [json.loads(line) for line in call("degan", "evaluate", out, "--json").splitlines()]
    found = {line["worker"]: line["value"] for line in evaluated if line["metric"] == "rmse"}
    assert found == pytest.approx({worker: values[40] for worker, values in measured.items()})
    page = (out / "report.html").read_text(encoding="utf-8")
    assert "mean square error" in page and "<h3>RMSE (evaluated)</h3>" in page
    table = call("launch", "compare", out, shutil.copytree(out, tmp_path / "again"), "--markdown")
    assert "RMSE last" in table and f"{min(values[40] for values in measured.values()):.3g}" in table


@pytest.mark.release
@pytest.mark.learning
def test_leafs_cnn_learns_the_characters_of_all_writers_by_partial_exchange(tmp_path):
    root, out = femnist(tmp_path / "data", writers=6, samples=30), tmp_path / "run"
    exchange = "mode={name: partial_exchange, parts: 2, slack: 0}"
    adam = "optimiser={algorithm: adam, lr: 0.002}"
    run = train(out, "femnist-gossip-small", root, exchange, adam, "run.steps=60", "run.evaluate_every=60")
    for worker, values in run.measures["accuracy"].items():
        assert values[0] < 0.2 and values[60] > 0.6, worker


@pytest.mark.release
def test_a_file_of_something_else_ends_the_command_with_one_line(tmp_path):
    (tmp_path / "ratings.csv").write_text("userId,rating\n1,4.0\n", encoding="utf-8")
    words = ("launch", "local", "movielens-gossip-small", "--out", tmp_path / "run", "--set", f"data.root={tmp_path}")
    text = call(*words, code=2)
    assert f"{tmp_path}/ratings.csv is not a MovieLens ratings file: line 1 " in text
    assert text.count("\n") == 1 and not (tmp_path / "run").exists()
