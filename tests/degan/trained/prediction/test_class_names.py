"""No command takes a model's outputs for the data's classes by position without saying so."""

import dataclasses
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.assemble_outgoing import outgoing_of
from degan.cli import evaluate, export
from degan.core.runtime import final_model
from degan.errors import UsageError
from degan.features.study.records import sites
from tests.degan.trained.prediction.conftest import noise, trained
from tests.degan.trained.prediction.test_formats import CORONAL, MR, dicom, own_window, voxels, write
from tests.support import studies
from tests.support.pictures import save

SHADES = {"cyst": 20, "normal": 110, "tumour": 200}


def images(root: Path, shades: dict[str, int], seed: int = 0) -> Path:
    """The classes have 3, 4 and 5 images."""
    for label, (name, shade) in enumerate(shades.items()):
        for number in range(3 + label):
            save(root / name / f"{number}.png", shade + noise(seed + 10 * label + number, 8, 8, top=30))
    return root


@pytest.fixture(scope="module")
def organiser(tmp_path_factory) -> Path:
    """The organiser's folder of a study without `data.classes`. Its model knows a class by its shade."""
    folder = tmp_path_factory.mktemp("unnamed")
    data = {"name": "folder", "root": str(images(folder / "site", SHADES)), "batch_size": 4, "split": {"kind": "own"}}
    study = studies.Study(folder, studies.SITES[:2], data=data)
    levels = (np.array(list(SHADES.values())) + 15) / 127.5 - 1
    weights = np.concatenate([np.repeat(2 * levels / 64, 64), -(levels**2)]).astype(np.float32)
    setup = build_setup(study.settings, 0)
    setup.learner.load_parameters((0, setup.learner.size), weights)
    models = final_model.models_of(study.settings, setup.learner, {}, studies.STEPS)
    for name in study.seats:
        site = studies.Site(study, name)
        site.setup = dataclasses.replace(setup, worker=site.worker)
        with site.bus() as bus:
            final_model.give(
                bus, site.settings, setup.learner, setup.facts, {}, classes=3, outgoing=outgoing_of(site.settings)
            )
            final_model.mark(bus, site.settings, setup.facts, models, ttl_s=600)
    assert study.report() == 0
    (study.out / "experiment.yaml").write_text(degan.settings.dump(study.settings))
    assert export.main([str(study.out), "--out", str(study.out / "model.safetensors")]) == 0
    return study.out


@pytest.fixture(params=["", "model.safetensors"])
def model(request, organiser) -> Path:
    return organiser / request.param


def evaluated(capsys, model: Path, root: Path, *settings: str) -> tuple[float | None, str]:
    capsys.readouterr()
    words = [word for one in (f"data.root={root}", *settings) for word in ("--set", one)]
    code = evaluate.main([str(model), "--json", *words])
    out, err = capsys.readouterr()
    values = [one["value"] for one in map(json.loads, out.splitlines()) if one["metric"] == "accuracy"]
    assert code == (0 if values else 2)
    return values[0] if values else None, err


@pytest.mark.slow
def test_the_names_stay_at_the_sites(organiser):
    files = list(filter(Path.is_file, organiser.rglob("*")))
    assert organiser / "model.safetensors" in files
    for file in files:
        assert b"tumour" not in file.read_bytes(), file


@pytest.mark.slow
def test_the_same_classes_are_recognised_and_others_refused(model, tmp_path, capsys):
    accuracy, said = evaluated(capsys, model, images(tmp_path / "same", SHADES, 100))
    assert accuracy == 1 and "in this order" not in said

    other = images(tmp_path / "other", {"normal": 110, "tumour": 200, "zyste": 20}, 100)
    accuracy, said = evaluated(capsys, model, other)
    assert accuracy is None and "data.classes" in said and said.count("\n") == 1
    assert evaluated(capsys, model, other, "data.classes=[cyst,normal,tumour]", "data.label_map={zyste: cyst}")[0] == 1
    accuracy, said = evaluated(capsys, model, other, "data.classes=[zyste,normal,tumour]")
    assert accuracy == 1 and "zyste, normal" in said
    assert evaluated(capsys, model, other, "data.classes=[normal,tumour,cyst]")[0] is None

    shutil.rmtree(other / "zyste")
    accuracy, said = evaluated(capsys, model, other)
    assert accuracy is None and "data.classes" in said
    assert evaluated(capsys, model, other, "data.classes=[cyst,normal,tumour]")[0] == 1


@pytest.mark.slow
def test_without_a_digest_the_assumed_order_is_named(organiser, tmp_path, capsys):
    sites.write(run := shutil.copytree(organiser, tmp_path / "run"), sites.Study([]))
    accuracy, said = evaluated(capsys, run, images(tmp_path / "same", SHADES, 100))
    assert accuracy == 1 and "cyst, normal" in said and "data.classes" in said


@pytest.mark.slow
def test_numbered_labels_are_named_as_the_models_classes(tmp_path, capsys):
    run = trained(tmp_path / "run", images(tmp_path / "data", SHADES))
    np.savez(tmp_path / "new.npz", images=noise(0, 12, 8, 8), labels=np.arange(12) % 3)
    assert "in this order" in evaluated(capsys, run, tmp_path / "new.npz")[1]
    mapped = "data.label_map={0: normal, 1: cyst, 2: tumour}"
    assert "in this order" not in evaluated(capsys, run, tmp_path / "new.npz", mapped)[1]


@pytest.fixture
def started(monkeypatch):
    """Starts a worker from a model; returns its learner and its warnings."""

    def start(model: Path, root: Path, run: dict, **data):
        monkeypatch.setattr(user_code, "warn", (warnings := []).append)
        plain = {"name": "next", "peers": 1, "device": "cpu", "init_from": str(model), "mode": {"name": "local"}}
        plain |= {"data": {"name": "folder", "root": str(root), "split": {"kind": "own"}, **data}, "run": run}
        settings = degan.settings.build(plain | {"classifier": {"name": "logistic", "image_size": 8}})
        return build_setup(settings, 0).learner, " ".join(warnings)

    return start


@pytest.mark.slow
def test_a_warm_start_matches_the_names_of_the_digest(model, started, tmp_path):
    root = images(tmp_path / "same", SHADES, 100)
    learner, said = started(model, root, {})
    reordered, said_reordered = started(model, root, {}, classes=["tumour", "cyst", "normal"])
    assert not said and not said_reordered
    assert (reordered.parameters((192, 195)) == learner.parameters((192, 195))[[2, 0, 1]]).all()
    assert "in order" in started(model, images(tmp_path / "other", {"a": 0, "b": 50, "c": 100}), {})[1]


def test_a_given_model_is_refused_for_other_classes(model, started, tmp_path):
    assert not started(model, images(tmp_path / "same", SHADES, 100), {"evaluate_only": True})[1]
    with pytest.raises(UsageError, match=r"data\.classes"):
        started(model, images(tmp_path / "other", {"a": 0, "b": 50, "c": 100}), {"evaluate_only": True})


@pytest.mark.slow
def test_a_given_model_names_another_format_and_plane(started, tmp_path):
    run = trained(tmp_path / "run", write(tmp_path / "data", "nifti", range(8)))
    for seed in range(20, 24):
        fields = MR | own_window(voxels(seed)) | {"ImageOrientationPatient": CORONAL}
        dicom(tmp_path / "new" / ("dark", "light")[seed % 2] / str(seed), voxels(seed), **fields)
    said = started(run, tmp_path / "new", {"evaluate_only": True})[1]
    assert "DICOM values" in said and "coronal" in said
    assert not started(run, write(tmp_path / "same", "nifti", range(20, 24)), {"evaluate_only": True})[1]
