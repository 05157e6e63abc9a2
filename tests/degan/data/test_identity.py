"""The identity of the data: in the checkpoint, in the agreement of the workers, in the record of every data set."""

import contextlib
import json
import os
import shutil
import signal
import typing

import msgspec
import numpy as np
import pytest

import degan.settings
from degan import datasets
from degan.assemble import build_setup
from degan.data.base import ImageSource
from degan.data.data_set import DataSet
from degan.datasets import dataset, load, prepare
from degan.errors import DataError
from degan.metrics.evaluators import create_evaluator
from degan.settings.schema.data import Data
from degan.settings.schema.models import MlpClassifier
from degan.storage.artifacts.checkpoints import check_same_data
from degan.worker import prepare as preparing
from degan.worker.__main__ import main
from tests.degan.data.test_data import idx_files
from tests.support.pictures import make, save

NAMES = [f"{name}/{number}.png" for name in "ab" for number in range(10)]


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def settings(root, split="iid", workers=1):
    return degan.settings.build(
        {
            "name": "identity",
            "peers": workers,
            "device": "cpu",
            "data": {"name": "folder", "root": str(root), "batch_size": 4, "split": {"kind": split}},
            "model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 4},
            "mode": {"name": "local"},
            "run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0},
        }
    )


def other_picture(root):
    """Another picture in the place of one of the training part."""
    save(root / "a" / "3.png", np.arange(16, dtype=np.uint8).reshape(4, 4))


@pytest.mark.slow
@pytest.mark.parametrize("split", ["iid", "own"])
def test_a_resume_with_other_pictures_of_the_same_number_is_refused(tmp_path, capsys, split):
    root, file = make(tmp_path / "data", *NAMES), tmp_path / "identity.yaml"

    def worker(folder, *words) -> tuple[int, str]:
        file.write_text(degan.settings.dump(settings(folder, split)), encoding="utf-8")
        with in_peace():
            code = main(["0", "--config", str(file), "--out", str(tmp_path / "out"), *words])
        return code, capsys.readouterr().err

    assert worker(root)[0] == 0
    moved = shutil.move(root, tmp_path / "moved")
    assert worker(moved, "--resume", "latest")[0] == 0
    other_picture(moved)
    code, text = worker(moved, "--resume", "latest")
    assert code == 2 and "Traceback" not in text
    line = text.splitlines()[-1]
    assert line.startswith("degan.worker: the checkpoint of step 2 was trained on other data: folder in ")
    assert f"and here is folder in {moved}: 18 training and 2 test samples in 2 classes" in line
    assert "start a new run" in line


def test_a_checkpoint_of_an_earlier_version_is_taken_with_a_line(tmp_path):
    one, lines = build_setup(settings(make(tmp_path / "data", *NAMES)), 0), []
    saved = one.checkpoint(7, ({}, {}))
    check_same_data(7, saved.values, one.found, lines.append)
    assert lines == []
    check_same_data(7, {}, one.found, lines.append)
    assert len(lines) == 1 and "the checkpoint of step 7 does not name its data" in lines[0]


@contextlib.contextmanager
def in_peace():
    """Put back the handlers of signals that a worker replaces in this process."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    before = {number: signal.getsignal(number) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@pytest.mark.slow
def test_workers_agree_on_the_pictures_of_a_common_split(tmp_path):
    parted = [f"{part}/{name}" for part in ("train", "test") for name in NAMES]
    here, there = (make(tmp_path / root, *parted) for root in ("here", "there"))
    os.rename(there / "train", there / "Training")
    os.rename(there / "test", there / "Validation")
    one, other = (build_setup(settings(root, workers=2), worker) for worker, root in enumerate((here, there)))
    assert one.facts == other.facts and one.found.digest in one.facts.values()
    other_picture(there / "Validation")
    facts = build_setup(settings(there, workers=2), 1).facts
    assert {key for key in facts if facts[key] != one.facts[key]} == {"data (digest)"}


@pytest.mark.slow
def test_own_data_may_differ_in_pictures_and_not_in_kind(tmp_path):
    def facts(root):
        found = build_setup(settings(root, "own", workers=2), 0).facts
        return {key: value.partition(" (declare")[0] for key, value in found.items()}

    ramp = np.linspace(0, 1, 16).reshape(4, 4)
    eight, twelve, odd = (make(tmp_path / name, *NAMES) for name in ("eight", "twelve", "odd"))
    assert facts(eight) == facts(make(tmp_path / "more", *NAMES, "a/99.png"))
    for name in NAMES:
        save(twelve / name, (4000 * ramp).astype(np.uint16))
        save((odd / name).with_suffix(".tif"), (5000 * ramp - 1000).astype(np.int32))
        (odd / name).unlink()
    integers, floats = "data (range of integers)", "data (range of floats)"
    none = "none"
    assert [facts(root)[integers] for root in (eight, twelve)] == [none, "0 to 4095"]
    assert [facts(root)[floats] for root in (eight, twelve)] == [none] * 2
    with pytest.raises(DataError, match="data.window"):
        facts(odd)
    for number, name in enumerate(NAMES):
        save(odd / f"{name}.tif", (4095 * ramp - number).astype(np.int32).clip(0))
        (odd / name).with_suffix(".tif").unlink()
    assert facts(odd) == facts(twelve), "the values differ, and one rule holds both"
    save(twelve / "a" / "3.png", (5000 * ramp).astype(np.uint16))
    assert {key for key, value in facts(twelve).items() if value != facts(odd)[key]} == {integers}
    save(eight / "a" / "colour.png", np.zeros((4, 4, 3), np.uint8))
    assert facts(eight)["data (channels)"] == "3" != facts(twelve)["data (channels)"]


@pytest.mark.slow
@pytest.mark.parametrize("learner", ["pair", "classifier"])
def test_a_folder_that_changes_during_the_run_stops_it_at_the_evaluation(tmp_path, monkeypatch, learner):
    """Another picture may move one from the training part to the part that is held out."""
    monkeypatch.setattr(
        "degan.metrics.feature_classifier.load_or_train", lambda train: pytest.fail("is trained on changed data")
    )
    root = make(tmp_path / "data", *NAMES)
    chosen = settings(root)
    if learner == "classifier":
        chosen = msgspec.structs.replace(chosen, classifier=MlpClassifier(image_size=4), model=None)
    source, found = load(chosen.data, 4, "train"), prepare(chosen.data)
    evaluator = create_evaluator(dataset, chosen, train=source)
    source.check_unchanged(found.digest)
    make(root, *[f"a/{number}.png" for number in range(10, 30)])
    with pytest.raises(DataError) as caught:
        evaluator.evaluate(lambda samples: pytest.fail("is asked"))
    assert str(caught.value).startswith("data.root: the images have changed")
    assert found.digest in str(caught.value) and "\n" not in str(caught.value)
    with pytest.raises(DataError, match="have changed"):
        load(chosen.data, 4, "train").check_unchanged(found.digest)


@pytest.mark.parametrize("name", ["digits", "gaussian-ring", "gaussian-grid", "mnist", "fashion-mnist"])
def test_every_data_set_has_a_record(tmp_path, name):
    kind = {"mnist": "MNIST", "fashion-mnist": "FashionMNIST"}.get(name)
    if kind:
        idx_files(tmp_path / kind / "raw")
    found = prepare(Data(name=name, root=str(tmp_path) if kind else None))
    assert found.data == name and len(found.digest) == 16
    assert len(found.classes) == len(found.train) == len(found.test) >= 8
    known = {"digits": (1437, 360), "gaussian-ring": (8192, 2048), "gaussian-grid": (8000, 2000)}
    totals = known.get(name, (6, 6))
    assert (sum(found.train), sum(found.test)) == totals
    assert found.channels == (None if name.startswith("gaussian") else 1)
    assert prepare(Data(name=name, root=str(tmp_path) if kind else None)) == found
    if kind:
        labels = tmp_path / kind / "raw" / "train-labels-idx1-ubyte"
        labels.write_bytes(labels.read_bytes()[:-1] + b"\x01")
        assert prepare(Data(name=name, root=str(tmp_path))).digest != found.digest


def test_every_name_of_the_settings_has_a_function():
    names = typing.get_args(typing.get_type_hints(Data)["name"])
    assert all(callable(datasets.reader(Data(name=name))) for name in names)


def test_a_new_data_set_is_one_function(monkeypatch):
    pixels = {"train": np.zeros((5, 3, 6, 9), np.uint8), "test": np.ones((2, 3, 6, 9), np.uint8)}
    asked = []

    def read(part):
        asked.append(part)
        return ImageSource(pixels[part], np.arange(len(pixels[part])) % 2, ["even", "odd", "none"])

    monkeypatch.setattr("degan.data.digits.digits", lambda data: DataSet(read, parts="given", values="bytes"))
    data = Data(name="digits")
    assert load(data, 4, "test").take([1]).shape == (1, 3, 4, 4) and asked == ["test"]
    found = prepare(data)
    assert (found.classes, found.train, found.test) == (("even", "odd", "none"), (3, 2, 0), (1, 1, 0))
    assert (found.channels, found.sizes) == (3, ((9, 6),))
    pixels["test"][1, 2, 5, 8] = 0
    assert prepare(data).digest != found.digest


def test_the_digest_of_mnist_sees_every_pixel(tmp_path):
    raw = tmp_path / "MNIST" / "raw"
    idx_files(raw)
    images = raw / "train-images-idx3-ubyte"
    content, digests = bytearray(images.read_bytes()), set()
    for at in (16, len(content) // 2, len(content) - 1):
        content[at] ^= 1
        images.write_bytes(content)
        digests.add(prepare(Data(name="mnist", root=str(tmp_path))).digest)
    assert len(digests) == 3


def test_a_cut_test_part_of_mnist_is_found_before_any_step(tmp_path):
    idx_files(tmp_path / "MNIST" / "raw")
    path = tmp_path / "MNIST" / "raw" / "t10k-images-idx3-ubyte"
    path.write_bytes(path.read_bytes()[:-100])
    with pytest.raises(DataError, match="mnist: .*damaged"):
        prepare(Data(name="mnist", root=str(tmp_path)))


def test_the_preparation_tells_what_was_found(tmp_path, capsys):
    root = make(tmp_path / "data", *NAMES)
    (root / "a" / "notes.txt").touch()
    file = tmp_path / "identity.yaml"
    file.write_text(degan.settings.dump(settings(root)), encoding="utf-8")
    assert preparing.main(["--config", str(file)]) == 0
    prepared = capsys.readouterr().out
    for line in (
        f"data: folder in {root}: 18 training and 2 test samples in 2 classes",
        "data: classes (training + test): a 9 + 1, b 9 + 1",
        "data: 1 channel, 4 x 4 pixels",
        "data: left out: 1 suffix .txt (a/notes.txt)",
    ):
        assert line in prepared
    record = json.loads(build_setup(settings(root), 0).found.as_json())
    assert record["left_out"] == {"suffix .txt": [1, "a/notes.txt"]} and record["train"] == [9, 9]
