"""What a release has stored resumes, draws, exports and reports with today's code.

CI opens the pinned project of 0.8.0. The release tier lets each release in the git history store its runs first.
"""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import degan
from degan.cli import export, generate, report
from degan.settings.schema.models import RESNET
from degan.storage.artifacts.checkpoints import Checkpoint, read
from degan.storage.runs.folder import read_run
from tests.golden import releases
from tests.support import pretrained, wheels

PINNED = wheels.ROOT / "tests" / "golden" / "projects" / "0.8.0"
# The stored values that a resume must keep.
KEPT_SETTINGS = ("seed", "loss", "keep_local", "optimiser.", "regularisation.", "data.batch_size")
KEPT_DATA = ("classes", "train", "valid", "test", "digest")


@pytest.fixture
def pinned(tmp_path, monkeypatch) -> Path:
    project = shutil.copytree(PINNED, tmp_path / "project")
    monkeypatch.chdir(project)
    return project


def newest(run: Path) -> Checkpoint:
    return read(run / "w0" / "checkpoints" / f"{releases.newest_step(run):06d}")


def data_of(run: Path) -> dict:
    path = run / "w0" / "data.json"
    record = json.loads(path.read_text()) if path.exists() else {}
    return {key: record[key] for key in KEPT_DATA if key in record}


def assert_draws_as_released(source: str, name: str) -> None:
    assert generate.main([source, *releases.SAMPLES, "--out", "drawn.npz"]) == 0
    with np.load("drawn.npz") as drawn, np.load(f"{name}.npz") as released:
        assert released["images"].std() > 0
        np.testing.assert_allclose(drawn["images"], released["images"], atol=1)
    Path("drawn.npz").unlink()


def assert_opens(name: str) -> None:
    """In a project's folder."""
    run = Path("runs", name)
    assert read_run(run).unreadable == {}
    assert report.main([str(run)]) == 0
    assert name in (run / "report.html").read_text()

    if name in releases.GANS:
        assert_draws_as_released(str(run), name)
    if name == "script":
        model = torch.nn.Linear(2, 1)
        degan.load(run, model)
        (stored,) = [one for key, one in newest(run).model.items() if key.endswith("weight")]
        assert model.weight.equal(stored)
    elif Path(f"{name}.safetensors").exists():
        assert export.main([str(run), "--out", "exported.safetensors"]) == 0
        # The statistics of the classes are computed again when a generator is loaded.
        torch.testing.assert_close(load_file("exported.safetensors"), load_file(f"{name}.safetensors"))


def assert_resumes(project: Path, name: str, *words: str) -> None:
    run = project / "runs" / name
    before, data = newest(run), data_of(run)
    (run / "w0" / "log.txt").unlink(missing_ok=True)
    releases.train_and_stop(wheels.ROOT, project, name, *words, "--resume", "latest")
    after = newest(run)

    assert re.search(rf"begins at \w+ {before.step}\b", (run / "w0" / "log.txt").read_text())
    kept = {key: value for key, value in before.agreed.items() if key.startswith(KEPT_SETTINGS)}
    assert {key: after.agreed.get(key) for key in kept} == kept
    assert data.items() <= data_of(run).items()
    assert after.model.keys() == before.model.keys()
    assert any(not one.equal(before.model[key]) for key, one in after.model.items())


def from_run(name: str) -> list[str]:
    return [f"runs/{name}", "--script", "train.py"] if name == "script" else [f"runs/{name}"]


@pytest.mark.parametrize("name", ["drawings", "listed", "script"])
def test_a_pinned_run_is_reported_drawn_and_exported(pinned, name):
    assert_opens(name)


@pytest.mark.parametrize("name", ["photos", "drawings"])
def test_a_pinned_export_draws_the_samples_of_its_release(pinned, name):
    assert_draws_as_released(f"{name}.safetensors", name)


def test_a_pinned_export_of_a_classifier_knows_its_classes(pinned):
    assert degan.load("listed.safetensors").description["class_names"] == ["cats", "dogs"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["drawings", "listed", "script"])
def test_a_pinned_run_resumes(pinned, name):
    assert_resumes(pinned, name, *from_run(name))


@pytest.mark.slow
def test_a_pinned_run_resumes_by_the_file_of_degan_new_after_its_upgrade_step(pinned):
    file = pinned / "drawings.yaml"
    file.write_text(re.sub(r"(?m)^recipe_version:.*\n", "", file.read_text()))
    assert_resumes(pinned, "drawings", *releases.words_of("drawings"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("version", "name"), [(version, name) for version, (_, names) in releases.RELEASES.items() for name in names]
)
def test_a_run_that_a_release_stores_opens_and_resumes(version, name, tmp_path, monkeypatch):
    if name in ("photos", "exchanged"):
        pretrained.need(RESNET)
    code, project = tmp_path / "code", tmp_path / "project"
    releases.extract(version, code)
    releases.store(version, name, code, project)

    monkeypatch.chdir(project)
    assert_opens(name)
    assert_resumes(project, name, *from_run(name))
