"""A layout with two readings names both, and skipped files are counted."""

import io
import os
import struct
import zipfile
import zlib

import pytest
from PIL import Image

from degan.data.folder import tree
from degan.data.folder.census import census
from degan.datasets import load
from degan.errors import DataError
from tests.degan.data.test_archives import pets, png, refused, samples
from tests.support.archives import write_folder, write_parquet, write_tar, write_webdataset, write_zip
from tests.support.pictures import folder_of, found_in


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return tmp_path / "set"


def images(pattern, count):
    return {pattern.format(n): png(zlib.crc32(pattern.format(n).encode())) for n in range(count)}


def table(**columns):
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table(columns), stream := io.BytesIO())
    return stream.getvalue()


def sizes(root, *words, **settings):
    """Return the size of each class. The warnings must have these words; without words there must be none."""
    found = found_in(root, **settings)
    assert bool(found.warnings) == bool(words), found.warnings
    assert all(word in " ".join(found.warnings) for word in words), found.warnings
    return {name: a + b for name, a, b in zip(found.classes, found.train, found.test, strict=True)}


def shard_folders(root):
    return write_folder(root, images("00000/0000{}.png", 3) | images("01000/0100{}.png", 2))


def partial_splits(root, train="partial-train", test="partial-test"):
    write_webdataset(root / train / "0000.tar", pets(range(8)))
    write_webdataset(root / test / "0000.tar", pets(range(8, 13)))
    return root


def previews(root):
    write_zip(root / "pets.zip", pets(range(12)))
    return write_folder(root, images("preview{}.png", 2))


def parquet_list(root, write=write_folder):
    files = images("images/{}.png", 5)
    return write(root, files | {"metadata.parquet": table(file_name=list(files), label=list("aabbb"))})


def heic(root):
    import pillow_heif

    files = images("a/{}.png", 2)
    for n in range(3):
        pillow_heif.from_pillow(Image.new("RGB", (16, 16), (250, 20 * n, 0))).save(stream := io.BytesIO())
        files[f"b/{n}.HEIC"] = stream.getvalue()
    return write_folder(root, files)


def windows_zip(root, names, encoding, has_unicode_path=False):
    class Info(zipfile.ZipInfo):
        def _encodeFilenameFlags(self):
            return self.filename.encode(encoding), 0

    with zipfile.ZipFile(file := root.with_suffix(".zip"), "w") as archive:
        for name, content in (images(names[0] + "/a{}.png", 2) | images(names[1] + "/b{}.png", 3)).items():
            info = Info(name)
            info.create_system = 0
            if has_unicode_path:
                field = struct.pack("<BI", 1, zlib.crc32(name.encode(encoding))) + name.encode()
                info.extra = struct.pack("<HH", 0x7075, len(field)) + field
            archive.writestr(info, content)
    os.utime(file, (1, 1))
    return file


def test_shard_folders(root):
    assert sizes(shard_folders(root), "label_column: folder") == {"all": 5}
    assert found_in(root).digest == found_in(root, **found_in(root).proposed).digest
    assert sizes(root, label_column="folder") == sizes(root, classes=("00000", "01000")) == {"00000": 3, "01000": 2}


@pytest.mark.parametrize("prefix", ["0000", "part_"])
def test_other_numbered_folders_stay_classes(root, prefix):
    write_folder(root, images(prefix + "0/0000{}.png", 3) | images(prefix + "1/0000{}.png", 2))
    assert sizes(root, "label_column: none") == {prefix + "0": 3, prefix + "1": 2}
    assert sizes(root, label_column="none", group_by="none") == {"all": 5}


@pytest.mark.parametrize("name", ["grade_{}.zip", "train_grade_{}.tar", "grade_{}.parquet"])
def test_an_archive_for_each_class(root, name):
    write = {"zip": write_zip, "tar": write_tar, "parquet": lambda path, files: write_parquet(path, files, {})}
    for grade in range(2):
        write[name.partition(".")[2]](root / name.format(grade), images(f"{grade}{{}}.png", 2 + grade))
    assert sizes(root, "archives: classes") == sizes(root, archives="shards") == {"all": 5}
    assert sizes(root, archives="classes") == {"grade_0": 2, "grade_1": 3}

    data = folder_of(root, archives="classes")
    assert set(load(data, 4, "train").origins) < set(census(root, (), data, data).origins)
    with pytest.raises(DataError, match="invitation"):
        census(root, (), data, folder_of(root))


@pytest.mark.parametrize("names", [("en/partial-train", "en/test"), ("train", "partial-test"), ("x_train", "x_val")])
def test_split_folders_of_shards(root, names):
    partial_splits(root, *names)
    for folders in (None, {"train": names[0], "test": names[1]}):
        found = found_in(root, part_folders=folders)
        assert (sum(found.train), sum(found.test)) == (8, 5)


def test_configurations(root):
    partial_splits(root, "small/train", "large/train")
    assert sizes(root, "configurations", "data.root") == sizes(root, archives="shards")
    assert sum(sizes(root / "small").values()) == 8


@pytest.mark.parametrize("write", [write_folder, write_zip])
def test_a_parquet_list(root, write):
    assert sizes(parquet_list(root / "a.zip", write)) == {"a": 2, "b": 3}


def test_a_parquet_list_in_each_archive(root):
    for name in "xy":
        files = images(name + "{}.png", 3)
        write_zip(root / f"{ord(name)}.zip", files | {"metadata.parquet": table(file=list(files), label=list("abb"))})
    assert sizes(root) == {"a": 2, "b": 4}


def test_a_parquet_list_breaks_nothing(root):
    write_folder(parquet_list(root), {"labels.csv": b"file_name,label\nimages,c"})
    assert sizes(root, "metadata.parquet") == {"c": 5}
    file = write_zip(root / "a.zip", pets(range(8), "images/") | {"metadata.parquet": b"damaged"})
    assert len(sizes(file, "metadata.parquet")) == 3


@pytest.mark.parametrize("write", [write_folder, write_zip])
@pytest.mark.parametrize("labels", ["aabbb", ["cat", "a", "a", "b", "b"]])
def test_a_parquet_list_yields_to_the_declared_folders(root, write, labels):
    files = images("cat/{}.png", 1) | images("Dog/{}.png", 4)
    root = write(root / "a.zip", files | {"metadata.parquet": table(file_name=list(files), label=list(labels))})
    assert sizes(root, "metadata.parquet", "data.label_file", classes=("cat", "dog")) == {"cat": 1, "dog": 4}

    # The list wins if the settings name it, or its labels.
    assert sizes(root, "metadata.parquet", classes=("b", "cat", "a"))["a"] == 2
    assert sizes(root, "left out", classes=("a", "cat", "dog"), label_column="label")["a"] == 2
    assert sizes(root, "metadata.parquet", classes=("cat", "dog"), label_map={"a": "dog"})["dog"] == 2


def test_sidecars_in_class_folders(root):
    files = images("cat/{}.png", 2) | images("dog/{}.png", 3)
    file = write_tar(root / "a.tar", files | {name[:-3] + "json": b'{"label": "ok"}' for name in files})
    assert sizes(file, "label_column: folder") == sizes(file, label_column="label") == {"ok": 5}
    assert sizes(file, label_column="folder") == {"cat": 2, "dog": 3}


def test_images_beside_archives(root):
    expected = {"cät": 3, "dog": 6, "eel": 3}
    assert sizes(previews(root), "2 images", "data.exclude") == expected
    assert sizes(root, exclude=("pets.zip",)) == {"all": 2}
    write_folder(root, images("preview{}.png", 10))
    assert sizes(root, "archives: shards") == {"all": 10}
    assert sizes(root, archives="shards") == expected


@pytest.mark.parametrize(
    ("encoding", "names"), [("gbk", "猫狗"), ("gbk", "女猫"), ("cp866", ("кот", "пёс")), ("cp932", ("表面", "表裏"))]
)
def test_windows_names(root, encoding, names):
    file = windows_zip(root, names, encoding)
    advice = f"{encoding} for {names[0]}"
    if encoding == "cp932":
        refused(file, advice)
    else:
        assert len(sizes(file, advice)) == 2
    refused(file, advice, classes=tuple(names))
    refused(file, advice, zip_encoding="ascii")
    assert sizes(file, zip_encoding=encoding) == {names[0]: 2, names[1]: 3}
    assert sizes(windows_zip(root, names, encoding, has_unicode_path=True)) == {names[0]: 2, names[1]: 3}


def test_heic(root, monkeypatch):
    assert sizes(heic(root)) == {"a": 2, "b": 3}
    assert load(folder_of(root), 4, "test").take([1])[0, ::2, 0, 0].tolist() == pytest.approx([1, -1], abs=0.1)
    monkeypatch.setattr(tree, "enable_heic", lambda: False)
    assert sizes(root, "3 suffix .heic", "pip install 'pillow-heif") == {"a": 2}
    refused(root / "b", "pip install 'pillow-heif")


def test_skipped_files_are_counted_in_a_warning(root):
    file = write_zip(root / "a.zip", images("a/{}.png", 2) | images("a/{}.cr2", 3) | {"more.zip": b"", "a.md": b""})
    assert sizes(file, "3 suffix .cr2", "more.zip") == sizes(file, exclude=("*.cr2", "more.zip"))


def test_failed_downloads(root):
    contents = [*map(png, range(5)), None, b"", b"<html>", png(9)[:60]]
    file = write_parquet(root / "a.parquet", {}, {"img": contents, "label": [*"aabbb", None, *"abc"]})
    refused(file, "data.skip_unreadable")
    refused(file, "data.skip_unreadable", label_column="none")
    assert sizes(file, "4 images", skip_unreadable=True) == {"a": 2, "b": 3}


@pytest.mark.parametrize(("name", "write"), [("a.zip", write_zip), ("a.tar", write_tar)])
def test_a_folder_inside_an_archive(root, name, write):
    files = pets(range(8), "top/a/") | pets(range(8, 12), "top/ab/") | {"top/my.csv": b"file,label\ndog,x\neel,y"}
    file = write(root / name, files)
    assert samples(file / "top/a") == samples(write_folder(root / "f", files) / "top/a")
    assert sizes(file / "top/a", "no label", label_file="../my.csv") == {"x": 4, "y": 2}
    refused(file / "top/c", "data.root", "top/a")


def test_the_advice_for_a_copied_file_works(root):
    sizes(write_parquet(root / "a.parquet", pets(range(8)), compression="lz4"), "compression='none'")
    sizes(write_parquet(root / "b.parquet", pets(range(8)), compression="none"))
