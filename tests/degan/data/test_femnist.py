"""FEMNIST from LEAF's files: its samples by writer, its cache, and files that are something else."""

import json

import numpy as np
import pytest
import torch

from degan.data import femnist
from degan.datasets import load, prepare
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data
from tests.support.people import femnist as make
from tests.support.people import leaf_file


@pytest.fixture(autouse=True)
def _cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def data(root):
    return Data(name="femnist", root=str(root))


def test_the_samples_are_in_the_order_of_the_writers_with_their_labels(tmp_path):
    leaf_file(tmp_path / "train" / "1.json", {"b": [61, 0], "none": []})
    leaf_file(tmp_path / "train" / "2.json", {"a": [10]})
    leaf_file(tmp_path / "test" / "1.json", {"b": [5], "a": [], "none": []})
    train, test = (load(data(tmp_path), 28, part) for part in ("train", "test"))
    assert train.labels.tolist() == [10, 61, 0] and train.people.tolist() == [0, 1, 1]
    assert test.labels.tolist() == [5] and test.sample_shape == (1, 28, 28)
    assert [train.classes[label] for label in train.labels] == ["A", "z", "0"]
    images = train.take([2, 0])
    for image, label in zip(images.flatten(1), (0, 10), strict=True):
        assert torch.equal(torch.nonzero(image == -1)[:, 0], torch.arange(12) + 12 * label), "ink is black"
        assert (image == 1).sum() == 784 - 12, "paper is white"
    assert load(data(tmp_path), 32, "train").take([0]).shape == (1, 1, 32, 32)


def test_the_record(tmp_path):
    found = prepare(data(make(tmp_path)))
    assert (sum(found.train), sum(found.test), len(found.classes)) == (48, 16, 62)
    assert found.parts == "train and test, of 4 and 4 writers" and found.channels == 1
    assert any("4 and 4 writers" in line for line in found.lines())


@pytest.mark.parametrize("part", ["train", "test"])
def test_the_digest_sees_the_pixels_of_each_part(tmp_path, part):
    before = prepare(data(make(tmp_path))).digest
    path = tmp_path / part / "a.json"
    path.write_text(path.read_text().replace("1.0", "0.9", 1))
    assert prepare(data(tmp_path)).digest != before


def test_the_parts_have_the_same_writers_or_others(tmp_path):
    """LEAF's `-t sample` and `-t user`; anything between is of two runs, whose parts may share samples."""
    leaf_file(tmp_path / "train" / "1.json", {"a": [1], "b": [2]})
    found = set()
    for writers in ({"a": [3], "b": [4]}, {"c": [3], "d": [4]}):
        leaf_file(tmp_path / "test" / "1.json", writers)
        found.add(prepare(data(tmp_path)).digest)
    assert len(found) == 2, "the digest sees the names"
    for writers in ({"a": [3]}, {"b": [3], "c": [4]}, {"a": [3], "b": [4], "c": [5]}):
        leaf_file(tmp_path / "test" / "1.json", writers)
        with pytest.raises(DataError, match=r"both train and test.*preprocess\.sh"):
            prepare(data(tmp_path))


def test_files_are_read_once_until_they_change(tmp_path, monkeypatch):
    make(tmp_path / "leaf")
    first, read, samples = load(data(tmp_path / "leaf"), 28, "train"), [], femnist._read_writers
    monkeypatch.setattr(
        femnist, "_read_writers", lambda path: read.append(f"{path.parent.name}/{path.name}") or samples(path)
    )
    again = load(data(tmp_path / "leaf"), 28, "train")
    assert again.digest() == first.digest() and np.array_equal(again.people, first.people) and read == []
    leaf_file(tmp_path / "leaf" / "train" / "b.json", {"f01": [1], "f03": [2]})
    assert len(load(data(tmp_path / "leaf"), 28, "train")) == 25 and read == ["train/a.json", "train/b.json"]
    # A damaged cache is no error.
    for file in (tmp_path / "cache" / "femnist").glob("*.safetensors"):
        file.write_bytes(file.read_bytes()[:100])
    assert len(load(data(tmp_path / "leaf"), 28, "train")) == 25 and len(read) == 6


def changed(**more):
    one = {"users": ["a"], "num_samples": [1], "user_data": {"a": {"x": [[0.5] * 784], "y": [3]}}}
    return json.dumps(one | more)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("userId,movieId\n1,2\n", "JSON is malformed"),
        ("[1, 2]", "Expected `object`, got `array`"),
        ('{"users": []}', "missing required field `num_samples`"),
        (changed(users=["b"]), "same writers"),
        (changed(num_samples=[]), "same writers"),
        (changed(num_samples=[2]), "writer a does not have 2 labels and images of 784 values"),
        (changed(user_data={"a": {"x": [[0.5] * 783], "y": [3]}}), "writer a does not have 1 labels and images of 784"),
        (changed(user_data={"a": {"x": [[0.5] * 784], "y": [62]}}), "Expected `int` <= 61"),
        (changed(user_data={"a": {"x": [[0.5] * 784], "y": ["to be"]}}), "Expected `int`, got `str`"),
        (changed(user_data={"a": {"x": [[1.5] * 784], "y": [3]}}), "writer a has pixel values outside 0 to 1"),
    ],
)
def test_a_file_that_is_something_else_is_named_in_one_line(tmp_path, content, why):
    make(tmp_path)
    path = tmp_path / "train" / "odd.json"
    path.write_text(content)
    with pytest.raises(DataError) as caught:
        prepare(data(tmp_path))
    assert str(caught.value).startswith(f"femnist: {path} is not a LEAF FEMNIST file: ") and why in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_writer_in_two_files_is_refused(tmp_path):
    make(tmp_path)
    leaf_file(tmp_path / "train" / "c.json", {"f01": [1]})
    with pytest.raises(DataError, match=r"c\.json .*writer f01"):
        prepare(data(tmp_path))


def test_folders_without_samples_are_named(tmp_path):
    with pytest.raises(DataError, match=r"data\.root .*not set.*femnist"):
        prepare(Data(name="femnist"))
    with pytest.raises(DataError, match=f"no \\*.json in {tmp_path}/train; set data.root"):
        prepare(data(tmp_path))
    (tmp_path / "data").mkdir()
    with pytest.raises(DataError, match=f"data.root .*{tmp_path}/data$"):
        prepare(data(tmp_path))
    (tmp_path / "train").mkdir()
    with pytest.raises(DataError, match="Pillow 10.*sed -i s/"):
        prepare(data(tmp_path))
    leaf_file(tmp_path / "train" / "a.json", {"a": []})
    with pytest.raises(DataError, match=f"{tmp_path}/train .*no samples"):
        prepare(data(tmp_path))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_file_in_another_encoding_and_the_files_of_macos(tmp_path, encoding):
    before = prepare(data(make(tmp_path))).digest
    path = tmp_path / "train" / "a.json"
    content = json.dumps(json.loads(path.read_text()), indent=1).replace("\n", "\r\n")
    path.unlink()
    path.with_suffix(".JSON").write_bytes(content.encode(encoding))
    path.with_name("._a.json").write_bytes(b"\0\5\x16\7Mac OS X")
    assert prepare(data(tmp_path)).digest == before
    path.write_bytes(content.replace("f01", "é").encode("latin-1") + "é".encode("latin-1"))
    with pytest.raises(UsageError, match=f"femnist: {path}: .*UTF-8"):
        prepare(data(tmp_path))
