"""A training script and its arguments reach the workers of every launcher."""

import base64
from pathlib import Path

import pytest
import yaml

import degan.settings
from launch.__main__ import main
from launch.cluster import batch
from launch.hosts import agent, export

SCRIPT = ["--script", "train.py", "--set", "run.steps=3", "--", "--lr", "a b"]


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import models.net\n")
    Path("models").mkdir()
    Path("models/net.py").write_text("WIDTH = 2\n")


def test_slurm(capsys):
    assert main(["slurm", "--out", "run", *SCRIPT]) == 0
    assert f"--script {Path('run/project/train.py').absolute()}\n" in Path("run/job.sh").read_text()
    assert degan.settings.load("run/job.yaml").script.arguments == ("--lr", "a b")
    assert Path("run/project/models/net.py").exists() and "models/net.py" in capsys.readouterr().err


@pytest.mark.parametrize("data", ["./data", "../data"])
def test_a_slurm_job_warns_of_edits_unless_it_works_in_its_copy(capsys, data):
    Path("a.yaml").write_text(f"root: {data}")
    assert main(["slurm", "--out", "run", *SCRIPT, "a.yaml"]) == 0
    capsys.readouterr()
    Path("a.yaml").write_text("edited")
    batch.warn_of_edits(Path("run"), "run/project/train.py")
    assert ("a.yaml" in capsys.readouterr().err) == (data == "../data")


@pytest.mark.slow
def test_compose():
    assert main(["compose", "--out", "run", *SCRIPT]) == 0
    worker = yaml.safe_load(Path("run/compose.yaml").read_text())["services"]["worker-1"]
    assert worker["command"][-2:] == ["--script", "/project/train.py"] and worker["working_dir"] == "/runs"
    assert degan.settings.load("run").script.arguments == ("--lr", "a b")
    assert "./project:/project:ro" in worker["volumes"] and Path("run/project/models/net.py").exists()


def test_kubernetes():
    Path("mask.bin").write_bytes(b"\xff\0")
    assert main(["kubernetes", "--image", "degan", "--set", "project.include=[mask.bin]", *SCRIPT]) == 0
    secret, *_, job = yaml.safe_load_all(Path("train.yaml").read_text())
    (worker,) = job["spec"]["template"]["spec"]["containers"]
    assert "--script /etc/degan/project/train.py &" in worker["command"][2] and worker["workingDir"] == "/runs"
    assert yaml.safe_load(secret["stringData"]["experiment.yaml"])["script"]["arguments"] == ["--lr", "a b"]
    keys = {item["path"]: item["key"] for item in job["spec"]["template"]["spec"]["volumes"][0]["secret"]["items"]}
    assert secret["stringData"][keys["project/models/net.py"]] == "WIDTH = 2\n" and "experiment.yaml" in keys
    assert base64.b64decode(secret["data"][keys["project/mask.bin"]]) == b"\xff\0"


@pytest.mark.slow
@pytest.mark.parametrize(("size_bytes", "code", "word"), [(200_000, 0, "kubectl create"), (1_100_000, 2, "exclude")])
def test_the_limits_of_a_secret(capsys, size_bytes, code, word):
    Path("models/net.py").write_text("#" * size_bytes)
    assert main(["kubernetes", "--image", "degan", *SCRIPT]) == code
    assert word in "".join(capsys.readouterr()) and Path("train.yaml").exists() == (code == 0)


def test_the_plan_for_hosts_lists_the_files(capsys):
    Path("idle.py").touch()
    assert main(["hosts", "--hosts", "a,b", "--dry-run", *SCRIPT]) == 0
    travels, left_out = (line for line in capsys.readouterr().out.splitlines() if ".py" in line)
    assert "models/net.py" in travels and "idle.py" in left_out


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


def test_what_a_script_has_written_outside_of_out_stays_on_its_host(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    home = Path(agent.prepare("a", None)["folder"])
    agent.write_run(str(home), "", {"train.py": "", "models/net.py": ""})
    results = ["project/models/model.pt", "files/w1/earlier.pt", "run/w0/files/own.pt"]
    for name in (
        *results,
        "run/w0/out/best.pt",
        "project/__pycache__/a.pyc",
        "run/project/a.csv",
        "run/w0/without-peers/alone/model.pt",
    ):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).touch()

    assert export.choose(home / "run") == [Path("w0/out/best.pt")]
    left = agent.end(str(home), is_done=True)["left"].values()
    assert set(left) == {str(home / name) for name in ("project", "files/w1", "run/w0/files")}
    assert {path for path in home.rglob("*") if path.is_file()} == {home / name for name in results}
