"""A run of an earlier release keeps its classes, labels and splits, however today's reader would list its folder."""

import hashlib
import json

import msgspec
import numpy as np
import pyarrow.parquet
import pytest

from degan.data.folder.census import census
from degan.data.folder.check import sampled_digest
from degan.data.folder.reading import Reading
from degan.data.preprocessing import Preprocessing
from degan.datasets import dataset
from degan.migrations import decodings
from degan.settings.schema.data import RunData
from tests.support.archives import write_zip
from tests.support.pictures import make, save

DIGEST = "0123456789abcdef"
# Each sample's path, class, and whether it is a test sample. No rule would hold out a third.
FOLDERS = [(f"{'ab'[n // 6]}/{n:02}.png", "ab"[n // 6], n % 3 == 0) for n in range(12)]


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return tmp_path / "set"


def recorded(root, samples, frames=None, left_out=None, **fields):
    """Store a run as 0.2 did, with further fields in its history; returns the settings with which it resumes."""
    classes = sorted({label for _, label, _ in samples})
    entries = []
    for path, label, is_test in samples:
        with (root / path).open("rb") as stream:
            content = sampled_digest(stream)[0]
        for frame in range((frames or {}).get(path, 1)):
            name = hashlib.sha256(f"{path}\0{frame}".encode() if frame else path.encode()).hexdigest()[:16]
            entries.append([name, f"{content}.{frame}" if frame else content, classes.index(label), is_test])

    home = root.parent / "run/w0"
    (home / "checkpoints/000002").mkdir(parents=True)
    history = {"digests": [DIGEST], "classes": classes, "channels": 1, "scales": {}, "entries": entries}
    (home / "samples.json").write_text(json.dumps(history | fields))
    (home / "data.json").write_text(json.dumps({"data": "folder", "digest": DIGEST, "left_out": left_out or {}}))
    return RunData("folder", str(root), history=str(home))


def resume(data):
    """Read the data and store its records, as a worker does; returns the samples like `FOLDERS`, and the dataset."""
    whole = dataset(data)
    with open(f"{data.history}/samples.json", "wb") as history, open(f"{data.history}/data.json", "w") as summary:
        history.write(msgspec.json.encode(whole.history))
        summary.write(whole.record("folder").as_json())
    sources = {is_test: whole.read("test" if is_test else "train") for is_test in (False, True)}
    samples = [
        (path, source.classes[label], is_test)
        for is_test, source in sources.items()
        for path, label in zip(source.origins, source.labels, strict=True)
    ]
    return sorted(samples), whole


def write(root, samples):
    make(root, *(path for path, _, _ in samples), size=16)
    return samples


def other_classes(root):
    (root / "labels.csv").write_text("file,label\n" + "".join(f"{n:02}.png,{n % 3}\n" for n in range(12)))


def other_labels(root):
    (root / "labels.csv").write_text("file,label\n" + "".join(f"{n:02}.png,{'ab'[n % 2]}\n" for n in range(12)))


def other_parts(root):
    rows = (f"{n:02}.png,{'test' if n % 3 == 1 else 'train'}\n" for n in range(12))
    (root / "metadata.csv").write_text("file,split\n" + "".join(rows))


def parquet_list(root):
    table = pyarrow.table({"file": [path for path, _, _ in FOLDERS], "label": [*"xyz"] * 4})
    pyarrow.parquet.write_table(table, root / "labels.parquet")


def refused_layout(root):
    (root / "train").mkdir()


def skipped_file(root):
    save(root / "a/skipped.png", np.eye(16, dtype=np.uint8))


def run_folder(root):
    (root / "a/w0/checkpoints").mkdir(parents=True)
    (root / "a/w0/data.json").touch()


@pytest.mark.parametrize(
    "change", [other_classes, other_labels, other_parts, parquet_list, refused_layout, skipped_file, run_folder]
)
def test_a_run_keeps_what_it_has_recorded(root, change):
    samples = write(root, sorted([*FOLDERS, *([("a/reals.png", "a", True)] if change is run_folder else [])]))
    change(root)
    data = recorded(root, samples, left_out={"mask": [1, "a/skipped.png"]})
    for _ in range(2):
        found, whole = resume(data)
        assert found == samples and whole.record("folder").digest == DIGEST and not whole.changes
        assert any("recorded" in warning for warning in whole.warnings)
        assert {path for path, _, _ in samples} <= set(census(root, (), data, data).origins)


def test_previews_stay_the_samples_beside_an_archive(root):
    samples = write(root, [("0.png", "all", False), ("1.png", "all", True)])
    others = make(root.parent / "others", *(path for path, _, _ in FOLDERS))
    write_zip(root / "all.zip", {path: (others / path).read_bytes() for path, _, _ in FOLDERS})
    assert resume(recorded(root, samples))[0] == samples


def test_a_copy_stays_in_the_test_set(root):
    samples = write(root, [("test/a/0.png", "a", True), ("test/a/1.png", "a", True), ("train/a/2.png", "a", False)])
    (root / "test/a/0.png").write_bytes((root / "train/a/2.png").read_bytes())
    found, whole = resume(recorded(root, samples))
    assert found == samples and any("copies of training images" in warning for warning in whole.warnings)


def test_the_validation_folder_keeps_its_labels(root):
    parts = [(f"{'test' if is_test else 'train'}/{path}", label, is_test) for path, label, is_test in FOLDERS]
    write(root, [*parts, ("val/b/12.png", "b", True)])
    other_classes(root)
    found, whole = resume(recorded(root, parts))
    assert found == sorted(parts) and whole.valid.labels.tolist() == [1]


@pytest.mark.parametrize(("change", "is_bound"), [(lambda root: None, False), (other_classes, True)])
def test_the_data_grows_if_the_reader_agrees_on_the_labels(root, change, is_bound):
    data = recorded(root, write(root, FOLDERS))
    change(root)
    write(root, [*FOLDERS, ("b/new.png", "b", False)])
    found, whole = resume(data)
    assert found == [*FOLDERS, ("b/new.png", "b", False)] and DIGEST in whole.history.digests
    assert (whole.history.binding is not None) == is_bound


@pytest.mark.parametrize("changed", [1, 12])
def test_other_images_do_not_continue_the_run(root, changed):
    data = recorded(root, write(root, FOLDERS))
    other_labels(root)
    make(root, *(path for path, _, _ in FOLDERS[:changed]), size=8)
    assert DIGEST not in dataset(data).history.digests


def test_a_run_with_todays_rules_follows_an_edited_list(root):
    data = recorded(root, write(root, FOLDERS), version=5, reading=3)
    other_labels(root)
    found, whole = resume(data)
    assert found == [(path, "ab"[n % 2], is_test) for n, (path, _, is_test) in enumerate(FOLDERS)]
    assert DIGEST in whole.history.digests


def test_a_fold_stays_the_test_set(root):
    samples = write(root, FOLDERS)
    other_labels(root)
    data = msgspec.structs.replace(recorded(root, samples), folds=3, fold=0)
    found, whole = resume(data)
    assert found == samples and whole.record("folder").digest == DIGEST


@pytest.mark.parametrize(
    ("version", "expected"),
    [(1, Reading(None, False, False, True)), (2, Reading(applies_profiles=False)), (3, Reading()), (None, Reading())],
)
def test_an_export_keeps_its_decoding(version, expected):
    fields = decodings.upgrade({"preprocessing": {"origin": "files", "mode": "L", "reading": version}})
    assert msgspec.convert(fields["preprocessing"], Preprocessing).decoding == expected
