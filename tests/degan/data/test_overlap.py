"""No model is measured on what it has trained on: copies of an image, and the images of a warm start."""

import shutil

import msgspec
import numpy as np
import pytest

from degan.datasets import dataset
from degan.settings.schema.data import RunData
from tests.degan.data.test_guesses import noise, write
from tests.degan.data.test_holdout import listed, parts_of
from tests.support.pictures import everything, folder_of, found_in, labels_of, make, save, save_dicom


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def root(tmp_path):
    return tmp_path / "set"


def images_of(source):
    return {image.tobytes() for image in everything(source)}


@pytest.mark.slow
@pytest.mark.parametrize("suffixes", [(".png", ".png"), (".png", ".bmp"), (".dcm", ".dcm"), (".nii.gz", ".nii.gz")])
def test_copies_are_held_out_together(root, suffixes):
    for n in range(60):
        path = root / "ab"[n // 2 % 2] / f"{n}{suffixes[n % 2]}"
        if path.suffix == ".dcm":
            save_dicom(path, noise(n // 2), PatientID=f"P{n}")
        else:
            write(path, noise(n // 2))
    whole = dataset(folder_of(root, validation=0.2))
    train, valid, test = map(images_of, (whole.read("train"), whole.valid, whole.read("test")))
    assert len(train | valid | test) == len(train) + len(valid) + len(test) == 30
    assert len(set(whole.read("test").groups)) == len(test) > 0 and not whole.warnings


def test_a_blank_slice_does_not_join_all_patients(root):
    listed(root, "file,label,patient", [(f"{n}.png", "a", n // 3) for n in range(60)])
    for n in range(0, 60, 3):
        save(root / f"{n}.png", np.zeros((4, 4), np.uint8))
    assert "by patient (2 of 20)" in found_in(root).parts


def test_given_parts_are_measured_without_the_copies_of_training_images(root):
    make(root, *(f"{part}/a/{n}.png" for part in ("train", "valid", "test") for n in range(3)))
    for part in ("valid", "test"):
        shutil.copy(root / "train/a/0.png", root / part / "a/copy.png")
    found = found_in(root)
    assert (found.train, found.valid, found.test) == ((3,), (3,), (3,)) and "test/a/copy.png" not in parts_of(root)[1]
    assert found.left_out["copy of an image in another part"][0] == 2 and "copies" in found.warnings[0]


def test_an_archive_is_measured_without_the_copies_of_training_images(tmp_path):
    images = noise(0, (12, 4, 4))
    np.savez(
        tmp_path / "set.npz", train_images=images[:6], val_images=images[5:9], test_images=images[[0, 1, 9, 10, 11]]
    )
    found = found_in(tmp_path / "set.npz")
    assert (found.train, found.valid, found.test) == ((6,), (3,), (3,))


def started(root, name, ancestor=""):
    """The settings of a run, which has then stored its reading of the data and a checkpoint."""
    home = root.parent / name / "w0"
    data = RunData(name="folder", root=str(root), history=str(home), ancestor=ancestor and str(root.parent / ancestor))
    whole = dataset(data)
    record = whole.record("folder")
    (home / "checkpoints/000001").mkdir(parents=True, exist_ok=True)
    (home / "samples.json").write_bytes(msgspec.json.encode(whole.history))
    (home / "data.json").write_text(record.as_json())
    assert dataset(data).record("folder").digest == record.digest, "a resume reads the same data"
    return data, record


def with_fold(root, tested, count=10):
    listed(root, "file,label,split", [(f"{n}.png", "a", "test" if n in tested else "train") for n in range(count)])


def measured(data):
    return {int(path[:-4]) for path in labels_of(data, "test")}


@pytest.mark.slow
def test_the_next_fold_is_not_tested_on_what_its_weights_have_trained_on(root):
    with_fold(root, {0, 1})
    started(root, "first")
    with_fold(root, {2, 3})
    data, record = started(root, "second", "first")
    assert measured(data) == {0, 1} and record.warnings[0].startswith("init_from: 2 of the 2 images")

    with_fold(root, {2, 3, 10}, count=11)
    shutil.rmtree(root.parent / "first")
    assert measured(data) == {0, 1, 10}


@pytest.mark.slow
def test_earlier_test_images_train_where_there_are_new_ones(root):
    with_fold(root, {0, 1})
    started(root, "first")
    with_fold(root, {2, 10, 11}, count=12)
    assert measured(started(root, "second", "first")[0]) == {10, 11}


@pytest.mark.slow
def test_what_any_earlier_run_of_a_chain_has_trained_on_is_not_held_out(root):
    paths = [f"a/{n}.png" for n in range(100)]
    listed(root, "file,label,split", [(path, "a", "train" if n else "test") for n, path in enumerate(paths[:50])])
    trained = set(labels_of(started(root, "first")[0], "train"))
    make(root, *paths[:60])
    for path in (*trained, "labels.csv"):
        (root / path).unlink()
    started(root, "second", "first")
    make(root, *paths)
    test = set(labels_of(started(root, "third", "second")[0], "test"))
    assert len(test) == 10 and not test & trained


@pytest.mark.slow
@pytest.mark.parametrize("suffixes", [(".png", ".bmp"), (".dcm", ".dcm")])
def test_a_second_export_of_trained_images_is_not_held_out(suffixes, tmp_path):
    for export, suffix in zip(("old", "new"), suffixes, strict=True):
        for n in range(40):
            path = tmp_path / export / "a" / f"{export}{n}{suffix}"
            save_dicom(path, noise(n), PatientID=f"{export}{n}") if suffix == ".dcm" else write(path, noise(n))
    trained = images_of(dataset(started(tmp_path / "old", "first")[0]).read("train"))
    whole = dataset(started(tmp_path / "new", "second", "first")[0])
    test = images_of(whole.read("test"))
    assert len(test) == 4 and not test & trained


@pytest.mark.slow
def test_an_earlier_run_without_a_history_is_recovered_or_named(root):
    make(root, *(f"a/{n}.png" for n in range(20)))
    test = set(labels_of(started(root, "first")[0], "test"))
    (root.parent / "first/w0/samples.json").unlink()
    (root / "metadata.csv").write_text("file,patient\n" + "".join(f"{n}.png,{n // 4}\n" for n in range(20)))
    assert set(labels_of(started(root, "second", "first")[0], "test")) == test != set(parts_of(root)[1])

    (root / "a/0.png").unlink()
    assert "may have been trained on" in started(root, "third", "first")[1].warnings[-1]


def test_an_archive_is_not_tested_on_what_its_weights_have_trained_on(tmp_path):
    file, images = tmp_path / "set.npz", noise(0, (8, 4, 4))
    np.savez(file, train_images=images[:6], test_images=images[6:])
    before = images_of(dataset(started(file, "first")[0]).read("test"))
    np.savez(file, train_images=images[2:], test_images=images[:2])
    assert images_of(dataset(started(file, "second", "first")[0]).read("test")) == before
