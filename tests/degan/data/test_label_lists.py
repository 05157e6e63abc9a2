"""Pictures whose classes are in a list: of StyleGAN's tool, of Hugging Face's folders, and of a spreadsheet."""

import json

import pytest

from degan.datasets import load
from degan.errors import DataError, UsageError
from tests.support.pictures import folder_of, found_in, make

LABELS = {f"{n // 4:05}/img{n:08}.png": (12, 7, 100)[n % 3] for n in range(9)}


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def root(tmp_path):
    return tmp_path / "set"


def labels_in(root, part="train") -> dict[str, str]:
    source = load(folder_of(root), 4, part)
    return {picture.file.path: source.classes[picture.label] for picture in source.records}


def stylegan(root, labels=LABELS, **more):
    make(root, *LABELS)
    (root / "dataset.json").write_text(json.dumps({"labels": labels and [*map(list, labels.items())]} | more))


@pytest.mark.parametrize("above", ["", "wrapped/"])
def test_the_labels_of_stylegans_tool(root, above):
    stylegan(root / above)
    found = found_in(root)
    assert (found.classes, found.train, found.test) == (("7", "12", "100"), (2, 2, 2), (1, 1, 1))
    assert not found.left_out and not found.warnings and found.parts.endswith(f"; labels: {above}dataset.json")
    seen = labels_in(root) | labels_in(root, "test")
    assert seen == {f"{above}{name}": str(label) for name, label in LABELS.items()}


@pytest.mark.parametrize("labels", [None, dict.fromkeys(LABELS, (0.5, 1.0))], ids=["null", "vectors"])
def test_pictures_without_classes(root, labels):
    stylegan(root, labels)
    found = found_in(root)
    assert (found.classes, found.train, found.test) == (("all",), (8,), (1,)) and not found.warnings


def test_pictures_without_a_label_and_labels_without_a_picture_are_named(root):
    stylegan(
        root, {name: label for name, label in LABELS.items() if "00002/" not in name} | {"00007/img00007000.png": 7}
    )
    found = found_in(root)
    assert sum(found.train + found.test) == 8
    assert found.warnings == (
        "1 images have no label in the list of labels, and are left out (00002/img00000008.png)",
        "1 images of the list of labels are missing (00007/img00007000.png)",
    )


def test_folders_of_stylegans_tool_without_its_list(root):
    make(root, *LABELS)
    assert "dataset.json" in found_in(root).warnings[0]


TABLE = "file_name,label\n{0}a.png,cat\n{0}b.png,dog\n{0}c.png,cat\n{0}d.png,dog\n"
PICTURES = ("a.png", "b.png", "c.png", "d.png")
CLASSES = {"a.png": "cat", "b.png": "dog", "c.png": "cat", "d.png": "dog"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "content"),
    [
        ("metadata.csv", TABLE.format("").encode()),
        ("labels.csv", TABLE.format("").replace(",", ";").replace("\n", "\r\n").encode("utf-16")),
        ("labels.csv", b"\xef\xbb\xbfour labels,\n\nLabel,Image ID,\ncat,a,\ndog,b,\ncat,c,\ndog,d,\n,,\n"),
        ("Labels.CSV", b"./a.png,cat\n.\\b.png,dog\nc.png,cat\nd.png,dog\n"),
        ("metadata.jsonl", "".join(f'{{"file_name": "{a}", "label": "{b}"}}\r\n' for a, b in CLASSES.items()).encode()),
    ],
    ids=["hugging face", "spreadsheet", "titles", "no titles", "lines"],
)
@pytest.mark.parametrize("folder", ["", "images/"])
def test_a_list_beside_the_pictures_or_above_them(root, place, content, folder):
    make(root, *(f"{folder}{name}" for name in PICTURES))
    (root / place).write_bytes(content)
    assert labels_in(root) | labels_in(root, "test") == {f"{folder}{name}": label for name, label in CLASSES.items()}
    assert not found_in(root).warnings


def test_lists_of_parts(root):
    pictures = [f"{part}/{name}" for part in ("train", "test") for name in PICTURES]
    make(root, *pictures)
    for part in ("train", "test"):
        (root / part / "metadata.csv").write_text(TABLE.format(""))
    found = found_in(root)
    assert (found.classes, found.train, found.test) == (("cat", "dog"), (2, 2), (2, 2))
    for part in ("train", "test"):
        (root / part / "metadata.csv").unlink()
    (root / "labels.csv").write_text(TABLE.format("train/") + TABLE.format("test/").partition("\n")[2])
    assert found_in(root).digest == found.digest
    (root / "labels.csv").write_text(TABLE.format(""))
    with pytest.raises(DataError, match=r"labels.csv: a.png .*\w+/a.png .*\w+/a.png"):
        found_in(root)
    (root / "labels.csv").write_text(TABLE.format("train/"))
    with pytest.raises(DataError, match="4 images in .*test .*class folders"):
        found_in(root)


@pytest.mark.parametrize(
    ("name", "content", "why"),
    [
        ("labels.csv", b"name,label\nq,1\nr,2\n", "labels.csv names none of the images"),
        ("labels.csv", b"file,label\na.png,cat\na.png,dog\n", "labels.csv gives a.png two labels, cat and dog"),
        ("dataset.json", b'{"labels": [["a.png", 1]', "dataset.json is not a label list .Input data was truncated"),
        ("dataset.json", b'{"labels": ["a.png", "b"]}', "dataset.json is not a label list"),
        ("metadata.jsonl", b"[1]\n", "metadata.jsonl"),
    ],
)
def test_a_list_that_does_not_sort_the_pictures(root, name, content, why):
    make(root, *PICTURES)
    (root / name).write_bytes(content)
    with pytest.raises(UsageError, match=why) as caught:
        found_in(root)
    assert "\n" not in str(caught.value)


def test_a_label_in_two_spellings(root):
    make(root, *PICTURES)
    (root / "labels.csv").write_text(
        "file,label\na.png,Café\nb.png, Cafe\N{COMBINING ACUTE ACCENT}\nc.png,café\nd.png,café\n,\n"
    )
    found = found_in(root)
    assert found.classes == ("Café", "café") and sum(found.train + found.test) == 4
    assert found.warnings == ("the classes Café and café differ only in case; merge them if they are one class",)


def test_a_file_in_the_place_of_a_folder(root):
    root.write_bytes(b"PK")
    with pytest.raises(DataError, match="data.root: .* is a file"):
        found_in(root)
