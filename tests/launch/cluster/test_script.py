"""A training script and its arguments reach the workers of every launcher."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

import degan.settings
from launch.__main__ import main
from launch.hosts import agent, export

SCRIPT = ["--script", "train.py", "--set", "run.steps=3", "--", "--lr", "a b"]


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import helper\n")
    Path("helper.py").write_text("")


def test_slurm():
    assert main(["slurm", "--out", "run", *SCRIPT]) == 0
    assert f"--script {Path('run/train.py').absolute()}\n" in Path("run/job.sh").read_text()
    assert degan.settings.load("run/job.yaml").script.arguments == ("--lr", "a b") and Path("run/helper.py").exists()


def test_compose():
    assert main(["compose", "--out", "run", *SCRIPT]) == 0
    worker = yaml.safe_load(Path("run/compose.yaml").read_text())["services"]["worker-1"]
    assert worker["command"][-2:] == ["--script", "/run/secrets/train.py"] and worker["working_dir"] == "/runs"
    assert degan.settings.load("run").script.arguments == ("--lr", "a b") and "helper.py" in worker["secrets"]


def test_kubernetes():
    assert main(["kubernetes", "--image", "degan", *SCRIPT]) == 0
    secret, *_, job = yaml.safe_load_all(Path("train.yaml").read_text())
    (worker,) = job["spec"]["template"]["spec"]["containers"]
    assert "--script /etc/degan/train.py &" in worker["command"][2] and worker["workingDir"] == "/runs"
    assert yaml.safe_load(secret["stringData"]["experiment.yaml"])["script"]["arguments"] == ["--lr", "a b"]


def test_grid5000():
    assert main(["grid5000", "--cluster", "paravance", *SCRIPT]) == 0
    program = Path("train-grid5000.py").read_text()
    assert r'"script.arguments=[\"--lr\", \"a b\"]", "--script", "train.py"]' in program and "null" not in program


@pytest.mark.parametrize(
    "words",
    [["slurm"], ["compose"], ["kubernetes", "--image", "a"], ["grid5000", "--cluster", "a"], ["hosts", "--hosts", "a"]],
)
def test_without_a_number_of_rounds_nothing_is_written(words, capsys):
    assert main([*words, "--out", "run", "--script", "train.py"]) == 2
    assert "run.steps" in capsys.readouterr().err and not Path("run").exists()


def test_what_a_script_has_written_stays_on_its_host(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    home = Path(agent.prepare("a", None)["folder"])
    for name in ("files/w0/model.pt", "run/w0/without-peers/alone/model.pt", "experiment.yaml"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).touch()

    assert export.choose(home / "run", real_images=True)[0] == [Path(), Path("w0")]
    assert list(agent.end(str(home), is_done=True)["left"].values()) == [str(home / "files")]
    assert [path for path in home.rglob("*") if path.is_file()] == [home / "files/w0/model.pt"]
