"""A run finds its relative paths from any working directory."""

import json
import shutil
from pathlib import Path

import pytest

import degan.settings
from degan.cli import evaluate
from degan.settings import relative_paths
from launch.hosts import export
from tests.degan.data.test_growth import CLASSIFIER, Site, noise
from tests.support.pictures import save


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The working directory, with the folders a, b and earlier, and a run that names them."""
    for name in ("a", "b", "earlier", "runs/r"):
        (tmp_path / "project" / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    data = {"name": "folder", "root": ["a", "./b/", "no-path"], "split": {"kind": "own"}, "earlier_runs": ["earlier"]}
    settings = degan.settings.build({"name": "r", "peers": 3, "data": data, "init_from": "earlier", **CLASSIFIER})
    Path("runs/r/experiment.yaml").write_text(degan.settings.dump(settings))
    Path("runs/r", relative_paths.FILE).write_text(relative_paths.record(settings, Path("runs/r")))
    return tmp_path / "project"


def test_paths_name_the_same_folders_elsewhere_and_change_no_digest(project, monkeypatch):
    at_home = degan.settings.load("runs/r")
    assert at_home.data.root == ("a", "./b/", "no-path")
    monkeypatch.chdir(project.parent)
    Path("a").mkdir()
    found = degan.settings.load("project/runs/r")
    assert found.data.root == ("project/a", "project/b", "no-path")
    assert (found.init_from, found.data.earlier_runs) == ("project/earlier", ("project/earlier",))
    assert degan.settings.agreed(found) == degan.settings.agreed(at_home)
    assert degan.settings.load("project/runs/r", ["data.root=a"]).data.root == "a"


def test_a_copied_project_has_its_own_data_and_a_moved_run_keeps_the_original(project, monkeypatch):
    monkeypatch.chdir(project.parent)
    shutil.copytree("project", "copy")
    assert degan.settings.load("copy/runs/r").data.root[0] == "copy/a"
    shutil.move("project/runs/r", "archive")
    assert degan.settings.load("archive").data.root[0] == "project/a"
    Path("archive", relative_paths.FILE).write_text("[")
    assert degan.settings.load("archive").data.root[0] == "a"


def test_no_worker_gets_the_own_data_of_another(project, monkeypatch):
    settings = degan.settings.load("runs/r", ["data.root=a"])
    Path("runs/r/experiment.yaml").write_text(degan.settings.dump(settings))
    Path("runs/r", relative_paths.FILE).write_text(relative_paths.record(settings, Path("runs/r")))
    monkeypatch.chdir("runs")
    Path("r/w0").mkdir()
    assert degan.settings.load("r").data.root == "a"
    assert degan.settings.load("r", is_start=False).data.root == "../a"
    Path("r/w1").mkdir()
    assert degan.settings.load("r", is_start=False).data.root == "a"


def test_the_record_stays_on_its_host(project):
    assert export.choose(project / "runs/r") == [Path("experiment.yaml")]


@pytest.mark.slow
def test_a_run_is_evaluated_and_resumed_beside_other_data_of_the_same_name(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    site = Site(tmp_path / "project", capsys)
    for number in range(8):
        save(tmp_path / "set" / "ab"[number % 2] / f"{number}.png", noise(100 + number))

    def evaluated():
        assert evaluate.main([str(site.run), "--json"]) == 0
        out, err = capsys.readouterr()
        return json.loads(out.splitlines()[0]), err

    monkeypatch.chdir(site.root.parent)
    assert site.train(networks=CLASSIFIER, data={"root": "set"})[0] == 0
    at_home = evaluated()
    monkeypatch.chdir(tmp_path)
    assert evaluated() == at_home and at_home[0]["cases"] == 2

    assert site.train(4, "--config", str(site.run))[0] == 0
    assert degan.settings.load(site.run).data.root == "project/set"
    monkeypatch.chdir(site.root)
    assert degan.settings.load(site.run).data.root == "."

    # An earlier release has left no record.
    (site.run / relative_paths.FILE).unlink()
    shutil.copytree(tmp_path / "set", "project/set")
    assert "project/set is not the data of the training" in evaluated()[1]
