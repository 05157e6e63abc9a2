"""Public datasets, rebuilt small, give their published classes and splits, or one line that leads there.

Each test names the source of its layout.
"""

import pytest

from tests.degan.data.test_ambiguous_layouts import images, sizes, table
from tests.degan.data.test_archives import refused
from tests.support.archives import write_folder, write_parquet, write_tar, write_zip
from tests.support.pictures import found_in


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return tmp_path / "set"


def two_splits(train, test, classes):
    files = {}
    for folder, counts in ((train, (2, 3)), (test, (4, 1))):
        for name, count in zip(classes, counts, strict=True):
            files |= images(f"{folder}/{name}/{count}{{}}.jpg", count)
    return files


def assert_published(root, classes, **settings):
    found = found_in(root, **settings)
    assert (found.classes, found.train, found.test) == (classes, (2, 3), (4, 1))


def test_ffhq(root):
    """The README of NVlabs/ffhq-dataset. Its optional validation split is not in this file."""
    files = images("images1024x1024/00000/0000{}.png", 3) | images("images1024x1024/69000/6999{}.png", 2)
    assert sizes(write_zip(root / "images1024x1024.zip", files), "shards") == {"all": 5}


def test_laion_by_img2dataset(root):
    """The README of rom1504/img2dataset."""
    files = images("00000/00000000{}.jpg", 3) | images("00001/00001000{}.jpg", 2)
    files |= {name[:-3] + suffix: b"{}" for name in files for suffix in ("txt", "json")}
    write_folder(root, files | {f"0000{n}.parquet": table(status=["success"]) for n in range(2)})
    assert sizes(root, "shards") == sizes(root, label_column="none") == {"all": 5}


def test_gtsrb(root):
    """torchvision.datasets.GTSRB; the training archive."""
    files = images("GTSRB/Training/00000/00000_0000{}.ppm", 2) | images("GTSRB/Training/00001/00001_0000{}.ppm", 3)
    file = write_zip(root / "GTSRB-Training_fixed.zip", files)
    assert sizes(file, "label_column: folder") == sizes(file, label_column="folder") == {"00000": 2, "00001": 3}


def test_imagenette(root):
    """torchvision.datasets.Imagenette."""
    classes = "n01440764", "n02102040"
    files = two_splits("imagenette2/train", "imagenette2/val", classes) | {"imagenette2/noisy_imagenette.csv": b""}
    assert_published(write_tar(root / "a.tar.gz", files).rename(root / "imagenette2.tgz"), classes)


def test_eurosat(root):
    """torchvision.datasets.EuroSAT, which has no splits."""
    files = images("2750/Forest/Forest_{}.jpg", 2) | images("2750/River/River_{}.jpg", 3)
    assert sizes(write_zip(root / "EuroSAT.zip", files)) == {"Forest": 2, "River": 3}


def test_food_101(root):
    """torchvision.datasets.Food101."""
    classes = "apple_pie", "waffles"
    files = two_splits("food-101/images", "food-101/images", classes)
    file = write_tar(root / "food-101.tar.gz", files | {f"food-101/meta/{n}.json": b"{}" for n in ("train", "test")})
    assert sizes(file, "meta/test.json", "data.label_file") == {"apple_pie": 6, "waffles": 4}
    assert "class folders" not in " ".join(found_in(file).warnings)

    rows = [f"{name},{name.split('/')[2]},{'train' if n < 5 else 'test'}" for n, name in enumerate(files)]
    (root / "split.csv").write_text("\n".join(["file_name,label,split", *rows]))
    assert_published(file, classes, label_file="split.csv")


def test_chest_x_ray_pneumonia(root):
    """The paths in public Kaggle notebooks. The download holds a second copy of itself."""
    classes = "NORMAL", "PNEUMONIA"
    files = two_splits("chest_xray/train", "chest_xray/test", classes) | images("chest_xray/val/NORMAL/{}.jpeg", 1)
    file = write_zip(root / "archive.zip", files | {f"chest_xray/{name}": one for name, one in files.items()})
    refused(file, 'data.exclude: ["/chest_xray"]', "archive.zip/chest_xray/chest_xray")
    assert_published(file, classes, exclude=("/chest_xray",))
    assert_published(file / "chest_xray/chest_xray", classes)


def test_intel_scenes(root):
    """The paths in public Kaggle notebooks."""
    classes = "forest", "sea"
    files = two_splits("seg_train/seg_train", "seg_test/seg_test", classes) | images("seg_pred/seg_pred/{}.jpg", 2)
    file = write_zip(root / "archive.zip", files)
    refused(file, 'data.exclude: ["/seg_pred"]')
    assert_published(file, classes, exclude=("/seg_pred",))


def test_the_hubs_image_folder(root):
    """The Hub's guide "Image Dataset", with the metadata as Parquet."""
    for part, labels in (("train", "aabbb"), ("test", "aaaab")):
        metadata = table(file_name=[f"images/{n}.jpg" for n in range(5)], label=list(labels))
        write_folder(root, images(part + "/images/{}.jpg", 5) | {f"{part}/metadata.parquet": metadata})
    assert_published(root, ("a", "b"))


def test_the_hubs_parquet_conversion(root):
    """The folder names in the source of the Hub's dataset viewer."""
    write_parquet(root / "default/train-part0/0000.parquet", images("a/{}.jpg", 2))
    write_parquet(root / "default/train-part1/0000.parquet", images("b/{}.jpg", 3))
    write_parquet(root / "default/partial-test/0000.parquet", images("a/t{}.jpg", 4) | images("b/t{}.jpg", 1))
    assert_published(root, ("a", "b"))
    assert not found_in(root).warnings


@pytest.mark.parametrize(
    "lists", [("meta/test.txt", "meta/train.txt"), ("train_test_split.txt",), ("labels/test1.txt", "labels/train1.txt")]
)
def test_a_split_beside_the_root(root, lists):
    """Food-101, CUB-200 and DTD, unpacked."""
    files = two_splits("images", "images", "ab")
    write_folder(root, files | dict.fromkeys(lists, b""))
    assert sizes(root / "images", f"../{lists[0]}") == sizes(root / "images", part_column="none")

    rows = [f"{name},{name.split('/')[1]},{'train' if n < 5 else 'test'}" for n, name in enumerate(files)]
    (root / "split.csv").write_text("\n".join(["file_name,label,split", *rows]))
    assert_published(root / "images", ("a", "b"), label_file="../split.csv")


def test_unrelated_files_beside_the_root_get_no_warning(root):
    others = dict.fromkeys(["test.txt", "other/train.csv", "other/test.csv"], b"")
    write_folder(root, images("images/{}.png", 3) | images("other/pets/{}.png", 3) | others)
    assert sizes(root / "images") == sizes(root / "other/pets") == {"all": 3}


def test_oxford_pets(root):
    """torchvision.datasets.OxfordIIITPet, whose lists are beside the masks."""
    files = images("images/{}.jpg", 3) | images("annotations/trimaps/{}.png", 3) | {"annotations/test.txt": b""}
    assert sizes(write_folder(root, files), "annotations/test.txt", masks=("trimaps",)) == {"images": 3}


@pytest.mark.parametrize(
    "labels",
    [
        {"a/airfield": "airfield", "a/alley": "alley", "b/bakery/shop": "bakery", "b/bar": "bar"},
        {"Greek/character01": "g1", "Greek/character02": "g2", "Latin/character01": "l1"},
        {"photo/dog": "dog", "photo/horse": "horse", "sketch/dog": "dog", "sketch/horse": "horse"},
    ],
)
def test_nested_classes(root, labels):
    """Places365, Omniglot and PACS."""
    for folder in labels:
        write_folder(root, images(folder + "/{}.jpg", 3))
    assert sizes(root, "data.label_column: folder", "data.label_file") == sizes(root, label_column="folder")
    (root / "t.csv").write_text("\n".join(["file_name,label", *map(",".join, labels.items())]))
    assert sizes(root, label_file="t.csv").keys() == set(labels.values())


def test_folders_of_patients_are_not_questioned(root):
    for folder in ("train/a/p1", "train/a/p2", "train/b/p3", "train/b/p4", "test/a/p5", "test/b/p6"):
        write_folder(root, images(folder + "/{}.jpg", 2))
    assert sizes(root) == {"a": 6, "b": 6}
    assert sizes(root / "train", "data.group_by: folder") == sizes(root / "train", group_by="folder")


def test_gtsrb_with_its_test_set(root):
    """torchvision.datasets.GTSRB."""
    files = images("A/00000/a{}.ppm", 2) | images("A/00001/a{}.ppm", 3) | images("B/Images/{}.ppm", 5)
    rows = "Filename;ClassId\n" + "".join(f"{n}.ppm;{n // 4}\n" for n in range(5))
    write_folder(root, files | {"GT.csv": rows.encode()})
    settings = {"part_folders": {"train": "A", "test": "B"}}
    refused(root, "data.label_file", **settings)
    settings |= {"label_file": "GT.csv", "label_column": "ClassId"}
    refused(root, 'data.label_map: {"0": "00000", "1": "00001"}', **settings)
    assert_published(root, ("00000", "00001"), label_map={"0": "00000", "1": "00001"}, **settings)


def test_horse2zebra(root):
    """CycleGAN's datasets."""
    files = {name.replace("/", "", 1): one for name, one in two_splits("train", "test", "AB").items()}
    file = write_zip(root / "a.zip", {f"horse2zebra/{name}": one for name, one in files.items()})
    refused(file, "data.part_folders: {}", "data.label_file")
    (root / "t.csv").write_text("file_name,label,split\ntrainA,A,train\ntrainB,B,train\ntestA,A,test\ntestB,B,test")
    assert_published(file, ("A", "B"), part_folders={}, label_file="t.csv")


def test_mvtec(root):
    """MVTec AD, whose defects are only in the test set."""
    write_folder(root, images("train/good/{}.png", 3) | images("test/good/{}.png", 1) | images("test/bent/{}.png", 2))
    refused(root, "data.classes: [good, bent]")
    found = found_in(root, classes=("good", "bent"))
    assert (found.train, found.test) == ((3, 0), (1, 2))


def test_ffhq_unpacked(root):
    """As `test_ffhq`."""
    write_folder(root, images("images/00000/0000{}.png", 3) | images("images/01000/0100{}.png", 2))
    assert sizes(root, "shards", "label_column: none", "label_column: folder") == {"images": 5}
    assert sizes(root, label_column="none") == {"all": 5}
    assert sizes(root / "images", label_column="folder") == {"00000": 3, "01000": 2}


def test_ham10000(root):
    """A table beside the archives, which is not left out once it is used."""
    write_zip(root / "part_1.zip", images("{}.jpg", 2))
    write_folder(root, {"HAM.csv": b"file_name,label\n0.jpg,a\n1.jpg,a\n", "other.csv": b""})
    for path in ("HAM.csv", str(root / "HAM.csv")):
        assert found_in(root, label_file=path).left_out == {"suffix .csv": (1, "other.csv")}
