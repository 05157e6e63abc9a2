"""`degan privacy`: its figures as text and as JSON, the record in a run folder, and a person's mistakes."""

import json
import re

import pytest

from degan import settings as degan_settings
from degan.__main__ import main as degan
from degan.features.privacy.command import main
from tests.degan.features.privacy.test_accounting import experiment


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "noisy.yaml"
    path.write_text(degan_settings.dump(experiment()))
    return path


def test_the_tables(file, capsys):
    assert main([str(file), "--coalition", "2", "--delta", "1e-4"]) == 0
    text = capsys.readouterr().out
    assert "gaussian: std 0.5, clip 0.1, 9 steps; epsilon at delta 0.0001" in text
    assert re.search(r"all others together +[\d.]+\n +it would be +1 with std [\d.]+, 3 with std", text)
    assert re.search(r"\nworst single worker +[\d.]+ \(worker \d about worker \d\)\n", text)
    assert re.search(r"\nworst 2 neighbours +[\d.]+ \(worker \d and worker \d about worker \d\)\n", text)
    rows = [row.split() for row in text.splitlines()]
    matrix = rows[-6:]
    assert [row[worker + 1] for worker, row in enumerate(matrix)] == ["-"] * 6
    assert rows[rows.index(["distance", "mean", "largest"]) + 3][0] == "3"


def test_json_has_the_same_figures(file, capsys):
    assert degan(["privacy", str(file), "--json", "--every", "3", "--set", "optimiser.algorithm=sgd"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["every"] == 3 and found["gaps"] == [] and len(found["pairs"]) == 6
    assert max(map(max, found["pairs"])) == found["worst"]["epsilon"] <= found["epsilon"]
    assert main([str(file), "--json", "--set", "mode.noise.clip=0"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["epsilon"] is None and found["pairs"] is None and len(found["gaps"]) == 1


@pytest.mark.slow
def test_the_account_of_a_run_is_kept_for_its_report(file, tmp_path, capsys):
    run = tmp_path / "run"
    run.mkdir()
    (run / "experiment.yaml").write_text(file.read_text())
    assert main([str(run), "--set", "mode.noise.std=9"]) == 0
    assert not (run / "privacy.json").exists(), "these figures are not of the run"
    assert main([str(run)]) == 0 and main([str(run), "--json"]) == 0
    record = (run / "privacy.json").read_text()
    assert json.loads(record) == json.loads(capsys.readouterr().out.splitlines()[-1])
    # The steps from which the run has gone on are known to its record alone.
    (run / "privacy.json").write_text(json.dumps({"resumes": [4]}))
    assert main([str(run)]) == 0
    assert json.loads((run / "privacy.json").read_text()) == json.loads(record) | {"resumes": [4]}


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--every", "3"], ["--delta", "1e-3"], ["--set", "run.steps=20"]])
def test_a_question_leaves_the_record_of_the_run(tmp_path, words, capsys):
    (tmp_path / "experiment.yaml").write_text(degan_settings.dump(experiment(optimiser={"algorithm": "sgd"})))
    assert main([str(tmp_path)]) == 0
    record = (tmp_path / "privacy.json").read_text()
    assert main([str(tmp_path), *words]) == 0
    assert (tmp_path / "privacy.json").read_text() == record


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--delta", "0"], "--delta 0: expected a number above 0 and below 1"),
        (["--delta", "nan"], "--delta nan: expected"),
        (["--every", "0"], "--every 0: expected 1 or more"),
        (["--coalition", "-1"], "--coalition -1: expected 0 or more"),
        (["--coalition", "3"], "--coalition 3"),
        (["--every", "2"], "set optimiser.algorithm: sgd"),
        (["--set", "mode.noise={kind: none}"], "no noise"),
        (["--set", "mode.name=local"], "no noise"),
        (["--set", "mode.graph.kind=torus", "--set", "peers=7"], "mode.graph"),
        (["--set", "mode.noise.kind=loud"], "mode.noise"),
    ],
)
def test_a_mistake_is_one_line(file, words, problem, capsys):
    assert main([str(file), *words]) == 2
    streams = capsys.readouterr()
    assert problem in streams.err and streams.err.count("\n") == 1 and streams.out == ""


TWICE = """from degan.algorithms import OnGraph
class Twice(OnGraph):
    def step(self):
        for _ in range(2):
            self.model = self.exchange(model=self.model, gradient=self.gradient()).mean("model")
"""


@pytest.mark.slow
def test_another_algorithm_is_rehearsed_and_its_run_knows_the_result(file, tmp_path, capsys):
    (tmp_path / "my.py").write_text(TWICE)
    words = ["--code", str(tmp_path / "my.py"), "--set", "mode.name=twice"]
    assert main([str(file), *words]) == 0
    text = capsys.readouterr().out
    assert "9 steps of 2 exchanges with 2 vectors; epsilon" in text and "not for Twice" in text
    assert main([str(file), *words, "--every", "3", "--set", "optimiser.algorithm=sgd"]) == 2
    assert "--every: Twice" in capsys.readouterr().err
    run = tmp_path / "run"
    run.mkdir()
    settings = degan_settings.load(file, ["mode.name=twice"], code=str(tmp_path / "my.py"))
    (run / "experiment.yaml").write_text(degan_settings.dump(settings))
    assert main([str(run), *words[:2], "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["exchanges"], found["vectors"]) == (2, 2)
    (tmp_path / "my.py").unlink()
    assert main([str(run), "--json", "--set", "mode.noise.std=5"]) == 0
    assert json.loads(capsys.readouterr().out)["epsilon"] < found["epsilon"]


def test_an_experiment_that_is_not_there(capsys):
    assert main(["nowhere.yaml"]) == 2
    assert capsys.readouterr().err.startswith("degan privacy: no experiment file nowhere.yaml")
