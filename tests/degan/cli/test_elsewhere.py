"""`degan evaluate` on data that a run never trained on, and natural sites on one machine."""

import json
import shutil
import zlib

import numpy as np
import pytest
import torch
from PIL import Image

import degan
from degan.cli import evaluate
from degan.data import history
from degan.features.verdict import records as verdict
from tests.degan.reports.reading import text_of
from tests.support.pictures import save

pytestmark = pytest.mark.slow

SHADES = {"ill": 40, "normal": 80, "rare": 120}


def images(root, count, classes=tuple(SHADES), part=""):
    """The classes differ in brightness, and overlap. Each patient has two images."""
    random = np.random.default_rng(zlib.crc32(f"{root.name}/{part}".encode()))
    for name in classes:
        for number in range(count):
            pixels = SHADES[name] + random.integers(0, 70) + random.integers(0, 30, (4, 4))
            save(root / part / name / f"{part}{name}{number // 2}" / f"{number}.png", pixels.astype(np.uint8))
    return root


def accuracy(network, files):
    """By hand, with the classes in alphabetical order."""
    samples = torch.tensor(np.stack([np.asarray(Image.open(file)) for file in files]))[:, None] / 127.5 - 1
    labels = [list(SHADES).index(file.parent.parent.name) for file in files]
    return np.mean(network(samples).argmax(1).numpy() == labels)


def trained(out, root, **more):
    settings = {
        "data": {"name": "folder", "root": root, "group_by": "folder", "batch_size": 8, **more.pop("data", {})},
        "classifier": {"name": "logistic", "image_size": 4},
        "optimiser": {"lr": 0.05},
        "mode": {"name": "local"},
        "run": {"steps": 30},
    }
    return degan.train(settings | more, out=out, processes=False)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("elsewhere")
    return trained(folder / "run", str(images(folder / "home", 20)))


def measured(run, capsys, *words):
    capsys.readouterr()
    assert evaluate.main([str(run.folder), "--json", *words]) == 0
    return {line["metric"]: line for line in map(json.loads, capsys.readouterr().out.splitlines())}


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("parts", [[""], ["test"], ["train", "valid", "test"]])
@pytest.mark.parametrize("classes", [tuple(SHADES), ("rare", "normal")])
def test_all_images_of_another_hospital_are_measured_by_their_class_names(run, parts, classes, tmp_path, capsys):
    for part in parts:
        root = images(tmp_path / "outside", 12, classes, part)
    files = sorted(root.rglob("*.png"))
    found = measured(run, capsys, "--set", f"data.root={root}")
    assert found["accuracy"]["value"] == pytest.approx(accuracy(run.network(), files))
    assert (found["accuracy"]["cases"], found["accuracy"]["patients"]) == (len(files), len(files) // 2)
    assert found["accuracy_by_class"]["counts"] == [12 * len(parts) * (name in classes) for name in SHADES]

    assert evaluate.main([str(run.folder), "--set", f"data.root={root}"]) == 0
    text = capsys.readouterr().out
    assert f"{len(files)} cases of {len(files) // 2} patients" in text and f"({12 * len(parts)}), rare " in text


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("is_of_organiser", [False, True])
def test_the_patients_of_another_hospital_are_read_from_its_list(is_of_organiser, tmp_path, capsys):
    run = trained(tmp_path / "run", str(images(tmp_path / "home", 10)), data={"group_by": "none"})
    if is_of_organiser:
        for name in ("data.json", history.FILE):
            (run.folder / "w0" / name).unlink()
        (run.folder / "sites.json").write_text("{}")
    root = images(tmp_path / "outside", 4)
    rows = [f"{file.relative_to(root)},p{number % 5}" for number, file in enumerate(sorted(root.rglob("*.png")))]
    (root / "metadata.csv").write_text("\n".join(["file_name,patient_id", *rows]))
    found = measured(run, capsys, "--set", f"data.root={root}")["accuracy"]
    assert (found["cases"], found["patients"]) == (12, 5)


def test_the_runs_own_data_is_measured_on_its_test_part_wherever_it_is(run, tmp_path, capsys):
    copy = shutil.copytree(run.folder.parent / "home", tmp_path / "copy")
    reported = [line["value"] for line in run.metrics() if line["metric"] == "accuracy"][-1]
    found = measured(run, capsys, "--set", f"data.root={copy}")["accuracy"]
    assert (found["value"], found["cases"]) == (reported, 6)


@pytest.mark.parametrize("suffix", [".png", ".bmp"])
def test_images_that_were_trained_on_are_left_out_elsewhere(run, suffix, tmp_path, capsys):
    root = images(tmp_path / "outside", 12)
    files = sorted(root.rglob("*.png"))
    shutil.copytree(run.folder.parent / "home" / "ill", root / "ill" / "copied")
    for file in list((root / "ill" / "copied").rglob("*.png")) if suffix != ".png" else ():
        Image.open(file).save(file.with_suffix(suffix))
        file.unlink()
    found = measured(run, capsys, "--set", f"data.root={root}")["accuracy"]
    assert found["cases"] == len(files) + 2, "two of the twenty were the run's test images"


@pytest.mark.costly
def test_each_site_has_its_own_test_data_and_the_report_has_every_model_at_every_site(tmp_path, capsys):
    held = {"north": ("ill", "normal"), "south": ("normal", "rare"), "west": ("ill", "rare")}
    for site, classes in held.items():
        images(tmp_path / site, 12, classes, "train")
        (tmp_path / site / "test").mkdir()
        images(tmp_path / site, 0 if site == "west" else 14, classes, "test")
    data = {"split": {"kind": "own"}, "classes": list(SHADES)}
    roots, mode = [str(tmp_path / site) for site in held], {"name": "federated", "fraction": 1, "local_steps": 1}
    run = trained(tmp_path / "run", roots, peers=3, data=data, mode=mode)
    lone = trained(tmp_path / "lone", roots, peers=3, data=data)

    tests = [sorted((tmp_path / site / "test").rglob("*.png")) for site in ("north", "south")]
    for worker in range(3):
        found = verdict.read(run.folder / f"w{worker}")
        expected = [accuracy(one.network(worker), files) for files in tests for one in (lone, run)]
        assert [value for site in found.sites[:2] for value in (site.alone, site.together)] == pytest.approx(expected)
        assert (found.overall is None) == ("no test data" in found.why_not) == (worker == 2)
    text = text_of(run.folder)
    assert "Across sites" in text and "west alone" in text and "south (28)" in text

    capsys.readouterr()
    south = measured(run, capsys, "--worker", "1")["accuracy"]
    assert south["value"] == pytest.approx(accuracy(run.network(), tests[1]))
