"""Zip, tar and Parquet files give the samples of their unpacked folder, or one line about what is wrong."""

import io
import json
import os
import struct
import sys
import tracemalloc
import zipfile
import zlib

import numpy as np
import pytest
from PIL import Image

import degan
from degan.data.archives import parquet_file, parquet_pages, tar_file, zip_file
from degan.data.folder.census import census
from degan.datasets import dataset, load
from degan.errors import DataError
from tests.degan.data.test_growth import CLASSIFIER, Site
from tests.support.archives import write_folder, write_parquet, write_tar, write_webdataset, write_zip
from tests.support.blocks import tiny_blocks
from tests.support.pictures import everything, folder_of, found_in, labels_of, save_dicom

WRITERS = {"zip": write_zip, "tar": write_webdataset, "tar.gz": write_webdataset, "parquet": write_parquet}


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def png(seed, side=6, dtype=np.uint8):
    stream = io.BytesIO()
    values = np.random.default_rng(seed).integers(0, np.iinfo(dtype).max, (side, side), dtype)
    Image.fromarray(values).save(stream, "PNG", compress_level=0)
    return stream.getvalue()


def pets(numbers=range(40), prefix="", **options):
    return {f"{prefix}{('dog', 'cät', 'dog', 'eel')[n % 4]}/{n}.png": png(n, **options) for n in numbers}


def samples(root, **settings):
    found = dataset(folder_of(root, **settings))
    parts = filter(None, [found.read("train"), found.read("test"), found.valid])
    return [(one.classes, one.labels.tolist(), zlib.crc32(everything(one).tobytes())) for one in parts]


def refused(root, *words, **settings):
    with pytest.raises(DataError) as caught:
        found_in(root, **settings)
    assert "\n" not in str(caught.value)
    assert all(word in str(caught.value).replace(str(root.parent), "") for word in words), caught.value


def overwrite(path, marker, offset, new):
    content = bytearray(path.read_bytes())
    start = content.index(marker) + offset
    content[start : start + len(new)] = new
    path.write_bytes(content)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
@pytest.mark.parametrize("suffix", WRITERS)
def test_one_file_equals_its_folder(tmp_path, suffix, dtype):
    files = pets(dtype=dtype) | {name: png(len(name), dtype=dtype, side=7) for name in ("eel/0.png", "eel/0.v2.png")}
    assert samples(WRITERS[suffix](tmp_path / f"a.{suffix}", files)) == samples(write_folder(tmp_path / "f", files))
    assert bool(list(tmp_path.glob("cache/archives/*.bin"))) == (suffix == "tar.gz")


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("name", ["data/{}-0000{}-of-00002", "pets-{}-00000{}", "default/{}/000{}"])
@pytest.mark.parametrize("suffix", ["zip", "tar", "parquet"])
def test_shards_equal_their_folder(tmp_path, suffix, name):
    for part, numbers in {"train": range(21), "test": range(21, 30), "validation": range(30, 37)}.items():
        write_folder(tmp_path / "f" / part, pets(numbers))
        for shard, some in enumerate((numbers[:4], numbers[4:])):
            WRITERS[suffix](tmp_path / "hub" / f"{name.format(part, shard)}.{suffix}", pets(some))
    write_folder(tmp_path / "hub", {"README.md": b"card", ".gitattributes": b""})
    assert samples(tmp_path / "hub") == samples(tmp_path / "f")
    assert not found_in(tmp_path / "hub").warnings


@pytest.mark.slow
@pytest.mark.parametrize("version", ["1.0", "2.0"])
@pytest.mark.parametrize("compression", ["none", "snappy", "zstd", "gzip", "lz4"])
@tiny_blocks("degan.data.archives", 7)
def test_pages_and_row_groups(tmp_path, compression, version):
    files = pets() | {"dog/copy.png": png(0)}
    sizes = {"row_group_size": 25, "write_batch_size": 3, "data_page_size": 500, "dictionary_pagesize_limit": 500}
    file = write_parquet(tmp_path / "a.parquet", files, compression=compression, data_page_version=version, **sizes)
    assert samples(file) == samples(write_folder(tmp_path / "f", files))
    assert compression == "lz4" or not list(tmp_path.glob("cache/archives/*.bin"))


def test_rows_without_names_keep_their_order(tmp_path):
    for part, numbers in {"train": range(10, 40), "test": range(40, 45)}.items():
        write_folder(tmp_path / "f" / part, {f"{n % 2}/{n}.png": png(n) for n in numbers})
        columns = {"img": [png(n) for n in numbers], "label": [n % 2 for n in numbers]}
        write_parquet(tmp_path / "set" / f"{part}.parquet", {}, columns)
    assert samples(tmp_path / "set") == samples(tmp_path / "f")


def test_rows_with_only_a_path(tmp_path):
    root = write_folder(tmp_path / "f", pets())
    images = [{"bytes": png(0) if name == "dog/0.png" else None, "path": str(root / name)} for name in pets()]
    file = write_parquet(tmp_path / "a.parquet", {}, {"img": images, "label": [name[:3] for name in pets()]})
    os.utime(file, (1, 1))
    before = found_in(file)
    (root / "dog/2.png").write_bytes(png(99))
    assert samples(file) == samples(root) and found_in(file).digest != before.digest
    assert "39 rows" in before.warnings[0]


def test_large_pages_are_copied_again_if_the_cache_is_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(parquet_pages, "SMALL_PAGE_BYTES", 1000)
    file = write_parquet(tmp_path / "a.parquet", pets(range(140)))
    os.utime(file, (1, 1))
    before = samples(file)
    next(tmp_path.glob("cache/archives/*.bin")).unlink()
    assert samples(file) == before and "copied" in found_in(file).warnings[0]


@pytest.mark.parametrize(
    "compression", [zipfile.ZIP_STORED, zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA, zipfile.ZIP_ZSTANDARD]
)
def test_a_zip_with_a_top_folder_has_the_digest_of_that_folder(tmp_path, compression):
    files = pets(range(9), "pets/") | {"__MACOSX/pets/dog/._0.png": b"x", "README": b"x", "pets/dog/bare": png(99)}
    file = write_zip(tmp_path / "a.zip", files, compression)
    assert found_in(file).digest == found_in(write_folder(tmp_path / "f", files) / "pets").digest


@pytest.mark.parametrize("is_labelled", [True, False])
def test_stylegan(tmp_path, is_labelled):
    files = {f"{n // 20:05}/img{n:08}.png": png(n) for n in range(36)}
    labels = [[name, n % 12] for n, name in enumerate(files)] if is_labelled else None
    files["dataset.json"] = json.dumps({"labels": labels}).encode()
    found = samples(write_zip(tmp_path / "a.zip", files))
    assert found == samples(write_folder(tmp_path / "f", files)) and len(found[0][0]) == (12 if is_labelled else 1)


def test_dicom_with_a_list(tmp_path):
    files = {"my.csv": ("file_name,label\n" + "".join(f"IM{n},{n % 2}\n" for n in range(12))).encode()}
    for n in range(12):
        values = np.random.default_rng(n).integers(0, 4000, (6, 6), np.uint16)
        files[f"IM{n}"] = save_dicom(tmp_path / "one", values, PatientID=f"p{n % 6}").read_bytes()
    expected = samples(write_folder(tmp_path / "f", files), label_file="my.csv")
    assert samples(write_tar(tmp_path / "a.tar.xz", files), label_file="my.csv") == expected


def test_archives_beside_images_are_not_read(tmp_path):
    root = write_folder(tmp_path / "f", pets(range(8)))
    before = samples(root)
    write_webdataset(root / "train-0.tar", pets(range(50, 90)))
    (root / "stray.zip").write_bytes(b"damaged")
    assert samples(root) == before and "train-0.tar" in found_in(root).warnings[0]


def test_ambiguous_columns_need_a_setting(tmp_path):
    columns = {"fine_label": ["train", "a/b", "mask", "test"] * 10, "coarse_label": [-1, 1] * 20, "tags": [[1]] * 40}
    file = write_parquet(tmp_path / "a.parquet", pets(), columns)
    refused(file, "data.label_column", "fine_label", "coarse_label")
    for setting, value in [("label_column", "tags"), ("label_column", "x"), ("file_column", "x")]:
        refused(file, f"data.{setting}", **{setting: value})
    assert found_in(file, label_column="fine_label").classes == ("a/b", "mask", "test", "train")
    assert set(found_in(file, label_column="coarse_label").classes) == {"-1", "1"}

    fields = {"png": png, "seg.png": lambda n: png(0), "json": lambda n: b'{"label": %d}' % (n % 2)}
    file = write_tar(tmp_path / "a.tar", {f"{n}.{end}": make(n) for n in range(8) for end, make in fields.items()})
    refused(file, "data.file_column", "seg.png")
    assert found_in(file, file_column="png").train == (3, 3)


def test_a_cached_listing_follows_a_change_of_the_columns(tmp_path, monkeypatch):
    masks = [{"bytes": png(100 + n), "path": f"{n}.png"} for n in range(40)]
    file = write_parquet(
        tmp_path / "a.parquet", pets(), {"seg": masks, "fine": [0, 1, 2, 3] * 10, "coarse": [0, 1] * 20}
    )
    choices = [{"file_column": a, "label_column": b} for a in ("img", "seg") for b in ("fine", "coarse")]
    # A file that has just changed is not cached.
    os.utime(file, (1e9, 1e9))
    found = [samples(file, **choice) for choice in choices]
    assert len(set(map(repr, found))) == 4 and any((tmp_path / "cache/archives").iterdir())

    for number, choice in enumerate(choices):
        monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / f"empty{number}"))
        assert samples(file, **choice) == found[number]


def test_a_hub_snapshot(tmp_path):
    root = write_folder(tmp_path / "hub", {"README.md": b"card", "preview.png": png(99)})
    write_parquet(root / "a/train-00000-of-00002.parquet", pets() | {"50.png": png(50)})
    write_parquet(root / "a/test-00000-of-00001.parquet", {f"{n}.png": png(n) for n in range(60, 64)})
    assert samples(root) == samples(write_folder(tmp_path / "f", pets(prefix="train/")))
    warnings = " ".join(found_in(root).warnings)
    assert "1 of the 2 shards" in warnings and "5 images have no label" in warnings

    write_parquet(root / "a/extra-00000-of-00001.parquet", pets(range(70, 77)))
    refused(root, "data.part_folders")
    assert sum(found_in(root, part_folders={"train": "train", "test": "extra"}).test) == 7
    write_parquet(root / "b/train-00000-of-00001.parquet", pets())
    refused(root, "configurations")


def test_patients_span_shards_that_an_invitation_excludes(tmp_path):
    root = tmp_path / "set"
    columns = {"label": [0, 1] * 10, "patient_id": [f"p{n % 10}" for n in range(20)]}
    for shard in range(2):
        write_parquet(root / f"{shard}.parquet", {f"{n}.png": png(20 * shard + n) for n in range(20)}, columns)
    assert np.bincount(load(folder_of(root), 4, "test").groups).tolist() == [4, 4]

    invited = folder_of(root, exclude=("1.parquet",), group_by="none")
    found = census(root, (), invited, folder_of(root))
    assert set(load(invited, 4, "train").origins) < set(found.origins)
    assert found.namings == [(None, columns["patient_id"] * 2)]
    assert len({min(one.pixels) for one in found.fingerprints(range(40), None)}) == 40


@pytest.mark.parametrize("suffix", WRITERS)
def test_damaged_files(tmp_path, suffix):
    file = WRITERS[suffix](tmp_path / f"a.{suffix}", pets() | {"dog/bad.png": png(77)[:60]})
    refused(file, file.name, "bad.png", "data.exclude")
    assert sum(found_in(file, exclude=("bad.png",)).train) == 36
    for size in (file.stat().st_size // 2048 * 1024, 0):
        os.truncate(file, size)
        refused(file, file.name, "incomplete")
    file.write_text("version https://git-lfs.github.com/spec/v1\n")
    refused(file, "git lfs pull")


@pytest.mark.parametrize(
    ("offset", "new", "word"),
    [(8, b"\1", "encrypted"), (10, b"\x09", "compression"), (16, b"0000", "checksum"), (24, b"\5", "checksum")],
)
def test_bad_zip_members(tmp_path, offset, new, word):
    file = write_zip(tmp_path / "a.zip", pets())
    overwrite(file, b"PK\1\2", offset, new)
    refused(file, "dog/0.png", word)


@pytest.mark.parametrize("offset", [33, 46], ids=["comment length", "name"])
def test_a_damaged_zip_directory(tmp_path, offset):
    file = write_zip(tmp_path / "a.zip", pets())
    overwrite(file, b"PK\1\2", offset, b"f")
    refused(file, "a.zip", "damaged")


def test_other_bad_members(tmp_path, monkeypatch):
    file = write_webdataset(tmp_path / "a.tar", pets())
    overwrite(file, b"30.png", 0, b"x")
    refused(file, "invalid header")
    refused(write_tar(file, {"1.png": png(1), "1.json": b"{", "2.png": png(2), "2.cls": b"0"}), "1.png", ".json")
    refused(write_tar(file, {"../1.png": png(1)}), "../1.png")
    refused(write_tar(file, {"1.npy": b"x"}), "no images", "1.npy")
    refused(write_parquet(tmp_path / "a.parquet", pets() | {"dog/x.png": None}), "row40", "only the path")
    for name in "ab":
        write_zip(tmp_path / "two" / f"{name}.zip", pets())
    refused(tmp_path / "two", "a.zip", "b.zip")
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)
    refused(tmp_path / "a.parquet", "pip install 'pyarrow")


@pytest.mark.parametrize("suffix", WRITERS)
def test_oversized_members(tmp_path, monkeypatch, suffix):
    for module in (zip_file, tar_file, parquet_file):
        monkeypatch.setattr(module, "MAX_MEMBER_BYTES", 1000)
    refused(WRITERS[suffix](tmp_path / f"a.{suffix}", pets() | {"dog/big.png": png(0, 40)}), "big.png", "too large")


def test_a_bomb_is_not_inflated_beyond_its_declared_size(tmp_path):
    file = write_zip(tmp_path / "a.zip", {"dog/bomb.png": bytes(20_000_000)} | pets(range(8)))
    overwrite(file, b"PK\1\2", 24, struct.pack("<I", 100))
    refused(file, "bomb.png")
    tracemalloc.start()
    try:
        refused(file, "bomb.png")
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("suffix", WRITERS)
def test_a_changed_shard_is_listed_again(tmp_path, suffix):
    sources = []
    for first in (100, 200):
        files = pets(range(first, first + 12))
        file = WRITERS[suffix](tmp_path / f"a.{suffix}", files)
        os.utime(file, (1, 1))
        assert samples(file) == samples(file) == samples(write_folder(tmp_path / str(first), files))
        sources.append(load(folder_of(file), 4, "train"))
    with pytest.raises(DataError, match="damaged"):
        everything(sources[0])


@pytest.mark.costly
def test_resume_with_another_shard_and_predict(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    site.root = tmp_path / "shards"
    write_parquet(site.root / "train-1.parquet", pets())
    assert site.train(networks=CLASSIFIER)[0] == 0
    train, test = site.parts()
    write_parquet(site.root / "train-0.parquet", pets(range(40, 80)))
    code, log = site.train(4, networks=CLASSIFIER)
    assert code == 0 and "40 images added" in log
    assert train < site.parts()[0] and test < site.parts()[1]

    roots = write_folder(tmp_path / "f", pets()), write_zip(tmp_path / "a.zip", pets()), site.root
    tables = []
    for number, root in enumerate(roots):
        degan.Run(site.run).predict(root, out=tmp_path / f"{number}.csv")
        tables.append((tmp_path / f"{number}.csv").read_text().splitlines())
    assert tables[0] == tables[1] and len(tables[2]) == 81


@pytest.mark.parametrize("write", [write_folder, write_zip])
def test_tiny_imagenet(tmp_path, write):
    files = {f"train/n0{n % 3}/images/n0{n % 3}_{n}.JPEG": png(n) for n in range(12)}
    files |= {f"val/images/val_{n}.JPEG": png(20 + n) for n in range(5)}
    files |= {"test/images/test_0.JPEG": png(30), "wnids.txt": b"n00", "train/n00/n00_boxes.txt": b""}
    files["val/val_annotations.txt"] = "".join(f"val_{n}.JPEG\tn0{n // 2}\t0\t3\t4\t6\n" for n in range(5)).encode()
    root = write(tmp_path / "tiny.zip", {f"tiny-imagenet-200/{name}": content for name, content in files.items()})
    assert list(labels_of(folder_of(root), "test").values()) == ["n00", "n00", "n01", "n01", "n02"]
    assert found_in(root).train == (4, 4, 4) and not found_in(root).warnings
    assert found_in(root, exclude=("val", "test")).train == (3, 3, 3)
    refused(root, "val_annotations.txt", exclude=("val_annotations.txt",))
