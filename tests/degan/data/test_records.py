"""Each kind of data set has the record, the digest and the samples that stored runs know it by.

`records.json` has what degan wrote for this data. Checkpoints hold these digests, so an entry never changes.
Pictures are PGM and PPM files, whose bytes depend on no library.
"""

import hashlib
import json
import os
import struct
from pathlib import Path

import numpy as np
import pytest

from degan import user_code
from degan.datasets import load, prepare
from degan.settings.schema.data import Data
from tests.support import people

pytestmark = pytest.mark.slow

RECORDS = Path(__file__).with_name("records.json")


def noise(seed: int, *shape: int, most: int = 255) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, most, shape, endpoint=True)


def pictures(root: Path, paths: list[str], shape: tuple[int, ...] = (4, 4), most: int = 255) -> Data:
    """Files of noise, grey (height, width) or coloured (height, width, 3); 16 bits where `most` needs them."""
    kind = np.dtype(np.uint8 if most < 256 else ">u2")
    head = b"P%d %d %d %d\n" % (3 + len(shape), shape[1], shape[0], np.iinfo(kind).max)
    for number, path in enumerate(paths):
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(head + noise(number, *shape, most=most).astype(kind).tobytes())
    return Data(name="folder", root=str(root))


def classes(*folders: str, count: int = 12) -> list[str]:
    return [f"{folder}/{number}.pgm" for folder in folders for number in range(count)]


def odd_folder(root: Path) -> Data:
    pictures(root, ["train/ant/deep/large.ppm"], (300, 400, 3))
    pictures(root, ["train/cat/wide.pgm"], most=4000)
    pictures(root, ["train/cat/dark.pgm"], most=300)
    (root / "train" / "cat" / "notes.txt").touch()
    (root / "train" / "empty").mkdir()
    (root / ".DS_Store").touch()
    (root / "train" / "cat" / "link.pgm").symlink_to("wide.pgm")
    return pictures(root, [*classes("train/cat", "train/é", "test/cat", "valid/cat", count=3), "loose.pgm"])


def listed(root: Path) -> Data:
    rows = [f"{number}.pgm;{('cat', 'dog')[number % 2]}" for number in range(1, 13)]
    data = pictures(root, classes("images"))
    (root / "labels.csv").write_text("\n".join(["file_name;label", *rows]), encoding="utf-8")
    return data


def stylegan(root: Path) -> Data:
    paths = [f"{number // 4:05}/img{number:08}.pgm" for number in range(9)]
    data = pictures(root, paths)
    labels = [[path, (12, 7, 100)[number % 3]] for number, path in enumerate(paths)]
    (root / "dataset.json").write_text(json.dumps({"labels": labels}), encoding="utf-8")
    return data


def idx_files(root: Path, name: str, folder: str) -> Data:
    raw = root / folder / "raw"
    raw.mkdir(parents=True)
    for part, count in (("train", 7), ("t10k", 3)):
        pixels = noise(count, count, 28, 28).astype(np.uint8).tobytes()
        (raw / f"{part}-images-idx3-ubyte").write_bytes(struct.pack(">iiii", 0x803, count, 28, 28) + pixels)
        (raw / f"{part}-labels-idx1-ubyte").write_bytes(struct.pack(">ii", 0x801, count) + bytes(range(count)))
    return Data(name=name, root=str(root))


def own_data(dataset) -> Data:
    user_code.give({"dataset": dataset})
    return Data(name="own")


def own_parts(part: str) -> list:
    seed = {"train": 5, "test": 4}[part]
    return [(noise(number + seed, 5, 6, 1, most=70_000), ("cat", "dog")[number % 2]) for number in range(6)]


# For each case the function that makes its data in a folder, and the size at which nothing is resized.
CASES = {
    "digits": (lambda root: Data(name="digits"), 8),
    "ring": (lambda root: Data(name="gaussian-ring"), 8),
    "grid": (lambda root: Data(name="gaussian-grid"), 8),
    "small mnist": (lambda root: idx_files(root, "mnist", "MNIST"), 28),
    "small fashion-mnist": (lambda root: idx_files(root, "fashion-mnist", "FashionMNIST"), 28),
    "femnist": (lambda root: Data(name="femnist", root=str(people.femnist(root, is_even=True))), 28),
    "movielens": (lambda root: Data(name="movielens", root=str(people.movielens(root, is_even=True))), 8),
    "class folders": (lambda root: pictures(root, classes("b", "a")), 4),
    "parts": (lambda root: pictures(root, classes("x/Training/a", "x/Training/b", "x/val/b"), (4, 4, 3)), 4),
    "masks": (lambda root: pictures(root, classes("train/a"), most=3), 4),
    "16 bits": (lambda root: pictures(root, classes("a"), most=60_000), 4),
    "odd folder": (odd_folder, 4),
    "list": (listed, 4),
    "stylegan": (stylegan, 4),
    "own images": (lambda root: own_data((noise(0, 30, 5, 6, 3).astype(np.uint8), np.arange(30) % 3 + 1)), 8),
    "own parts": (lambda root: own_data(own_parts), 8),
    "own vectors": (lambda root: own_data(lambda: noise(0, 30, 5) / 256), 8),
}


def record(data: Data, size: int) -> dict:
    """`data.json`, and of each part the digest that names a metrics' classifier, and one of all that it gives."""
    text = prepare(data).as_json()
    result = {"data.json": json.loads(text.replace(data.root, "ROOT") if data.root else text)}
    for part in ("train", "test"):
        source = load(data, size, part)
        samples, labels = source.batch(np.arange(len(source)))
        arrays = [samples.numpy(), labels.numpy(), *([] if source.people is None else [source.people])]
        given = hashlib.sha256(b"".join(array.tobytes() for array in arrays)).hexdigest()
        result[part] = f"{source.sample_shape} {source.digest()[:16]} {given[:16]}"
    return result


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


@pytest.mark.parametrize("name", CASES)
def test_a_data_set_is_what_stored_runs_know(tmp_path, name):
    make, size = CASES[name]
    assert record(make(tmp_path / "data"), size) == json.loads(RECORDS.read_text(encoding="utf-8"))[name]


@pytest.mark.costly
@pytest.mark.skipif("DEGAN_TEST_DATA" not in os.environ, reason="DEGAN_TEST_DATA names no folder with MNIST")
def test_mnist_is_what_stored_runs_know():
    data = Data(name="mnist", root=os.environ["DEGAN_TEST_DATA"])
    assert record(data, 28) == json.loads(RECORDS.read_text(encoding="utf-8"))["mnist"]
