"""A joint model of sites with different ranges and classes says so, and scales each site's images as in training."""

import json
import shutil

import numpy as np
import pytest

import degan.settings
from degan.cli import evaluate, export
from degan.core.job.setup import Setup
from degan.datasets import load
from degan.trained.saved import Saved
from tests.degan.trained.prediction.conftest import noise, trained
from tests.golden import runs
from tests.support.pictures import save, save_dicom

pytestmark = pytest.mark.slow

TOPS = {"north": 60_000, "south": 4000}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    """A run of a site with 16 bits and the classes a and b, and one with 12 bits and b and c; none has d."""
    folder = tmp_path_factory.mktemp("sites")
    for (name, top), classes in zip(TOPS.items(), ("ab", "bc"), strict=True):
        for seed in range(4):
            path = folder / name / ("train", "test")[seed // 2] / classes[seed % 2] / f"{seed}.png"
            save(path, noise(seed, 8, 8, top=top, dtype=np.uint16))
    data = {"name": "folder", "root": [str(folder / name) for name in TOPS], "split": {"kind": "own"}}
    data["per_site"] = ["window"]
    plain = {"name": "sites", "peers": 2, "device": "cpu", "data": data | {"classes": list("abcd"), "batch_size": 2}}
    plain |= {"classifier": {"name": "logistic", "image_size": 8}, "mode": {"name": "partial_exchange", "parts": 1}}
    settings = degan.settings.build(plain | {"run": {"steps": 2, "evaluate_every": 0, "baseline": False}})
    build = Setup.build
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Setup, "build", lambda settings, worker, *rest: build(settings.at_site(worker), worker, *rest))
        runs.live(settings, folder / "run")
    return folder


@pytest.mark.parametrize(("worker", "name", "white"), [(0, "north", 65535), (1, "south", 4095)])
def test_each_site_gets_the_range_of_its_training(sites, predicted, worker, name, white):
    saved = Saved.load(sites / "run", worker)
    steps = saved.description.preprocessing
    assert (steps.ranges["integers"], steps.by_site) == ((0, white), ("integers",))
    expected = saved.network(load(saved.settings.data, 8, "test").take([0, 1])).detach().softmax(dim=1)
    found = predicted(sites / "run", sites / name / "test", "--worker", worker)
    np.testing.assert_allclose(list(found.probabilities.values()), expected, atol=1e-6)
    assert "own range" not in found.said


def test_the_card_and_predict_name_the_range_of_one_site_and_the_class_of_none(sites, predicted, tmp_path):
    file, images = tmp_path / "m.safetensors", sites / "south/test"
    assert export.main([str(sites / "run"), "--out", str(file)]) == 0
    card = (tmp_path / "m.safetensors.md").read_text()
    assert "that of worker 0 alone" in card and "**It has seen no d**" in card and "4095" not in card

    assert "add its --worker N" in predicted(sites / "run", images).said
    said = predicted(file, images).said
    assert "scaled by 0 to 65535" in said and "--window" in said and "trained without any d," in said
    windowed = predicted(file, images, "--window", 0, 4095)
    assert "own range" not in windowed.said and windowed.rows == predicted(sites / "run", images, "--worker", 1).rows


def test_one_site_does_not_know_the_classes_and_ranges_of_the_others(sites, tmp_path):
    shutil.copytree(sites / "run", tmp_path / "run", ignore=shutil.ignore_patterns("w1"))
    described = Saved.load(tmp_path / "run", 0).description
    assert (described.training.unseen, described.preprocessing.by_site) == ((), ("integers",))


def test_evaluate_names_a_new_class_in_the_data_of_the_training(photos, tmp_path, capsys):
    run = trained(tmp_path / "run", root := shutil.copytree(photos, tmp_path / "data"))
    (root / "test/dark/0.jpg").unlink()
    for seed, part in enumerate(("train", "test")):
        save(root / part / "new/0.png", noise(seed, 8, 8))
    assert evaluate.main([str(run)]) == 0
    assert "2 samples of classes that the model does not know" in capsys.readouterr().err


@pytest.mark.parametrize("listed", [(0, 1), (0,), ()])
def test_new_data_is_a_test_only_with_every_sites_list_of_samples(sites, listed, tmp_path, capsys):
    run = shutil.copytree(sites / "run", tmp_path / "run")
    for worker in {0, 1} - set(listed):
        (run / f"w{worker}/samples.json").unlink()
    for seed in (8, 9):
        save(tmp_path / "east" / "ab"[seed % 2] / f"{seed}.png", noise(seed, 8, 8, top=65535, dtype=np.uint16))

    words = [str(run), "--worker", "0", "--set", f"data.root={tmp_path / 'east'}"]
    assert evaluate.main(words) == 0
    assert ("is no test" in capsys.readouterr().out) == (len(listed) < 2)
    assert evaluate.main([*words, "--json"]) == 0
    marks = {json.loads(line).get("is_test", True) for line in capsys.readouterr().out.splitlines()}
    assert marks == {len(listed) == 2}


def test_ct_in_another_unit_is_named(predicted, tmp_path):
    fields = {"Modality": "CT", "SOPClassUID": "1.2.840.10008.5.1.4.1.1.2"}
    for seed in range(4):
        path = tmp_path / "data" / ("train", "test")[seed // 2] / "ab"[seed % 2] / f"{seed}.dcm"
        save_dicom(path, noise(seed, 8, 8, top=900, dtype=np.uint16), **fields, WindowCenter=450, WindowWidth=900)
    run = trained(tmp_path / "run", tmp_path / "data")
    save_dicom(file := tmp_path / "iodine.dcm", noise(0, 8, 8, top=20, dtype=np.uint16), **fields, RescaleType="MGML")
    assert "RescaleType" in predicted(run, file).said
    assert not predicted(run, file, "--window", 0, 20).said and not predicted(run, path).said
