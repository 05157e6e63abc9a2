"""The folders of a person's data: training parts, test parts, and doubts that stop instead of a guess."""

import errno
import os
import socket

import pytest

from degan.data.folder.conventions import role
from degan.datasets import load
from degan.errors import DataError
from tests.support.pictures import folder_of, found_in, make


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def refusal(root) -> str:
    with pytest.raises(DataError) as caught:
        found_in(root)
    text = str(caught.value)
    assert "\n" not in text and text.isprintable()
    return text.replace(str(root), "ROOT")


def pairs(train: str, test: str) -> list[str]:
    return [f"{train}/{name}/{number}.png" for name in "ab" for number in range(2)] + [f"{test}/a/t.png"]


def paths(root, part) -> list[str]:
    return [picture.file.path for picture in load(folder_of(root), 4, part).records]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("training", "testing"),
        ("Train", "TEST"),
        ("train", "valid"),
        ("train", "Validation"),
        ("training", "val"),
        ("train", "eval"),
        ("train", "dev"),
        ("train", "holdout"),
        ("train_set", "test-set"),
        ("images_train", "images_val"),
        ("train2017", "val2017"),
        ("images/train", "images/test"),
        ("deep/images/Training", "deep/images/Testing"),
        ("seg_train/seg_train", "seg_test/seg_test"),
        ("mnist_train", "mnist_test"),
        ("PetsTrain2", "PetsValid2"),
        ("imagesTr", "imagesTs"),
        ("fold 1 training", "fold 1 testing"),
        ("1_train", "2_test"),
        ("01-training", "02-testing"),
        ("0. Train", "1. Validation"),
    ],
)
def test_the_usual_pairs_are_parts_and_no_classes(tmp_path, train, test):
    found = found_in(make(tmp_path, *pairs(train, test)))
    assert (found.classes, found.train, found.test) == (("a", "b"), (2, 2), (1, 0))
    assert train.rpartition("/")[0] in found.parts and "a tenth" not in found.parts
    assert paths(tmp_path, "test") == [f"{test}/a/t.png"]
    assert all(path.startswith(train) for path in paths(tmp_path, "train"))
    told = found_in(tmp_path, **found.proposed)
    assert (told.warnings, told.digest) == (("no test images of b",), found.digest)
    assert len(found.warnings) == 1 + bool(found.proposed)


@pytest.mark.parametrize(
    "names",
    [
        ("bullet train", "old train", "station"),
        ("crash test", "val-5x"),
        ("brain", "contest", "latest", "rain", "terrain"),
        ("contest", "trainer"),
        ("carnival", "old train", "oval"),
        ("restrain", "retrain", "strain"),
    ],
)
def test_a_word_for_a_part_without_its_pair_is_a_class(tmp_path, names):
    found = found_in(make(tmp_path, *[f"{name}/{n}.png" for name in names for n in "12"]))
    assert (found.classes, found.warnings) == (names, ())


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("train_final", "test_new"),
        ("Train_HR", "Valid_LR"),
        ("train_aug", "test_orig"),
        ("fold1 train", "fold2 test"),
        ("cat_train", "dog_test"),
        ("xtrain", "xtest"),
        ("XTrain2", "YTest2"),
        ("trn_a", "held out b"),
        ("strain", "contest"),
        ("images/train_aug", "images/test_orig"),
        ("a/b/train_aug", "a/b/test_orig"),
    ],
)
def test_folders_that_could_be_a_pair_of_parts_stop(tmp_path, train, test):
    make(tmp_path, *pairs(train, test))
    assert f"ROOT/{train} and ROOT/{test} could be parts or classes; rename them to train and test" in refusal(tmp_path)


def test_doubtful_names_without_pictures_are_no_parts(tmp_path):
    make(tmp_path, "train_aug/1.png", "train_aug/2.png")
    (tmp_path / "test_orig").mkdir()
    assert found_in(tmp_path).classes == ("train_aug",)


def test_classes_with_the_same_sub_folders_are_told(tmp_path):
    paths = [
        f"{part}/{name}/{number}.png" for part in ("first", "second") for name in ("cat", "dog") for number in "12"
    ]
    root = make(tmp_path / "data", *paths)
    (text,) = found_in(root).warnings
    assert text == (
        "the classes first, second all have the same sub-folders (cat, dog); to confirm the classes, write "
        "data.label_column: folder; if the sub-folders are the classes, set data.label_file to a table with the "
        "columns file_name and label, with a row for each sub-folder's path; if the outer folders are parts, name "
        "them, as in data.part_folders: {train: first, test: second}"
    )
    make(root, "second/owl/1.png", size=5)
    (text,) = found_in(root).warnings
    assert "data.part_folders" not in text and "data.label_file" in text
    assert found_in(root, label_column="folder").warnings == ()


@pytest.mark.parametrize(
    "name", ["train_station", "test_tube", "contest", "trainer", "latest", "dataset", "a", "0", "é"]
)
def test_a_class_whose_name_is_like_a_parts_is_a_class(tmp_path, name):
    assert role(name) is None
    found = found_in(make(tmp_path, f"{name}/1.png", f"{name}/2.png", "other/1.png", "other/2.png"))
    assert set(found.classes) == {name, "other"}


def test_of_three_parts_the_third_is_for_validation(tmp_path):
    found = found_in(make(tmp_path, "train/a/1.png", "valid/a/1.png", "valid/a/2.png", "test/a/1.png"))
    assert found.test == (1,) and paths(tmp_path, "test") == ["test/a/1.png"]
    assert found.valid == (2,) and not found.left_out


def test_a_flat_test_folder_gives_way_to_a_sorted_validation_part(tmp_path):
    found = found_in(make(tmp_path, "train/a/1.png", "valid/a/1.png", "test/1.png", "test/2.png"))
    assert paths(tmp_path, "test") == ["valid/a/1.png"]
    assert found.left_out == {"image of a part that is not used (test)": (2, "test/1.png")}


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (("train/a/1.png", "train/b/1.png", "test/1.png"), ("1 images in ROOT/test are not in class", "(a, b)")),
        (("train/a/1.png", "extra/a/1.png"), ("ROOT/train looks like", "ROOT/extra next to it")),
        (("train/a/1.png", "test/a/1.png", "more/1.png"), ("ROOT/more next to it",)),
        (("bus/1.png", "car/1.png", "train/1.png"), ("ROOT/bus and ROOT/car", "{} if all are classes")),
        (("train/a/1.png", "Training/a/1.png"), ("ROOT/Training and ROOT/train could be the same part",)),
        (("train/a/1.png", "val/a/1.png", "valid/a/1.png"), ("ROOT/val and ROOT/valid could be the same part",)),
        (("test/a/1.png", "other/a/1.png"), ("ROOT/test looks like a test part", "has no train folder")),
        (
            ("a/train/1.png", "a/test/1.png", "b/train/1.png"),
            ("ROOT/a/test looks like a part", "(a, b)", "train/<class>"),
        ),
        (("day/train/a/1.png", "night/train/a/1.png"), ("ROOT/day/train looks like", "(day, night)")),
        (("a/1.png", "a/2.png", "b/2024/val/1.png"), ("ROOT/b/2024/val looks like a part", "(a, b)")),
        (("train/train/a/1.png", "train/val/a/1.png"), ("ROOT/train/train and ROOT/train/val", "within the part")),
        (("trainA/1.png", "trainB/1.png", "testA/1.png"), ("ROOT/trainB next to it",)),
        (("trainA/1.png", "trainB/1.png", "testA/1.png", "testB/1.png"), ("ROOT/trainA and ROOT/trainB could be",)),
        (("cats_train/1.png", "cats_test/1.png", "dogs/1.png"), ("ROOT/dogs next to it",)),
        (("train/a/1.png", "test/b/1.png"), ("there is no class 'b' in ROOT/train (it has a)",)),
        (("a/1.npy",), ("has no images", "1 suffix .npy", "--code")),
        (("a/1.png",), ("leaves no images for testing",)),
    ],
)
def test_what_nobody_can_know_is_one_line_that_names_the_folders(tmp_path, files, words):
    root = tmp_path / "data"
    for path in make(root, *[path.replace("npy", "png") for path in files]).rglob("*.png"):
        if str(path.relative_to(root)) not in files:
            path.rename(path.with_suffix(".npy"))
    text = refusal(root)
    assert all(word in text for word in words), text


def test_a_part_without_pictures_is_no_missing_part(tmp_path):
    make(tmp_path, "train/a/1.png", "train/a/2.png")
    (tmp_path / "test" / "a").mkdir(parents=True)
    assert "ROOT/test has no images; fill it or remove it" in refusal(tmp_path)


# --- what is left out ----------------------------------------------------------------------------


def test_all_that_is_left_out_is_counted_with_an_example(tmp_path):
    root = make(tmp_path / "data", "a/1.png", "a/2.png", "b/deep/er/1.png", "b/2.png", "loose.png")
    for name in ("a/x.npy", "a/y.NPY", "a/z.jxl", "a/readme", "a/.hidden.png", "a/Thumbs.db", ".DS_Store"):
        (root / name).write_bytes(b"no picture")
    for name in ("empty", "__MACOSX", ".git", "a/inner"):
        (root / name).mkdir()
    (root / "a" / "gone.png").symlink_to("nothing")
    (root / "a" / "self.png").symlink_to("self.png")
    (root / "a" / "loop").symlink_to(root)
    os.mkfifo(root / "a" / "pipe.png")
    found = found_in(root)
    assert (found.classes, [a + b for a, b in zip(found.train, found.test, strict=True)]) == (("a", "b"), [2, 2])
    counts = {reason: count for reason, (count, _) in found.left_out.items()}
    assert counts == {
        "suffix .npy": 2,
        "suffix .jxl": 1,
        "no suffix, and not an image": 1,
        "hidden, or the system's own": 5,
        "link to nothing": 2,
        "link to a folder that contains the link": 1,
        "no file (a socket, a pipe or a device)": 1,
        "image outside of a class folder": 1,
        "folder without images": 1,
    }
    assert found.left_out["suffix .npy"] == (2, "a/x.npy")
    lines = "\n".join(found.lines())
    assert all(f"{count} {reason} (" in lines for reason, count in counts.items() if count > 1)
    assert "1 for other reasons" in lines, "of nine reasons eight have room"


def test_a_class_that_is_lost_to_its_suffix_is_a_warning(tmp_path):
    make(tmp_path, "a/1.png", "a/2.png")
    (tmp_path / "b" / "inner").mkdir(parents=True)
    (tmp_path / "b" / "inner" / "1.jxl").touch()
    found = found_in(tmp_path)
    assert found.left_out["folder without images, but with other files"] == (1, "b")
    assert found.warnings[0] == "1 class folders have other files but no images (b)"
    assert len(found.warnings) == 2 and "1 suffix .jxl" in found.warnings[1]


def test_suffixes_that_are_numbers_are_one_reason(tmp_path):
    make(tmp_path, "a/1.png", "a/2.png")
    for number in range(9):
        (tmp_path / "a" / f"frame.{number}").touch()
    (tmp_path / "a" / "frame.a b").touch()
    assert found_in(tmp_path).left_out == {"another suffix": (10, "a/frame.0")}


@pytest.mark.parametrize(
    "name", ["1.JPG", "1.jpe", "1.jfif", "1.Tif", "1.webp", "1.bmp", "1.ppm", "1.pgm", "1.avif", "1"]
)
def test_a_suffix_of_any_case_that_pillow_reads_is_taken(tmp_path, name):
    from PIL import Image

    kind = {"": "PNG", ".jpe": "JPEG", ".jfif": "JPEG"}.get(os.path.splitext(name)[1].lower())
    for folder in ("train/a", "test/a"):
        (tmp_path / folder).mkdir(parents=True)
        Image.effect_noise((8, 8), 99).save(tmp_path / folder / name, format=kind)
    found = found_in(tmp_path)
    assert (found.train, found.test, found.left_out) == ((1,), (1,), {})


def test_a_picture_under_a_wrong_suffix_is_read_by_its_content(tmp_path):
    make(tmp_path, "a/1.png", "a/2.png")
    (tmp_path / "a" / "1.png").rename(tmp_path / "a" / "1.jpg")
    assert sum(found_in(tmp_path).train) == 1 and load(folder_of(tmp_path), 4, "train").take([0]).shape == (1, 1, 4, 4)


# --- links ---------------------------------------------------------------------------------------


def test_links_to_folders_and_files_are_followed(tmp_path):
    real = make(tmp_path / "real", "x/1.png", "x/2.png", "y/1.png", "y/2.png")
    root = make(tmp_path / "data", "plain/1.png", "plain/2.png", size=5)
    (root / "direct").symlink_to(real / "x")
    (root / "inner").mkdir()
    (root / "inner" / "link").symlink_to(real / "y")
    (root / "plain" / "3.png").symlink_to(real / "y" / "1.png")
    found = found_in(root)
    assert found.classes == ("direct", "inner", "plain")
    assert [a + b for a, b in zip(found.train, found.test, strict=True)] == [2, 2, 3] and found.left_out == {}
    labels, names = found.warnings
    assert "more than one label" in labels and "1 images are there under two names" in names


def test_a_class_that_is_a_link_to_nothing_stops(tmp_path):
    make(tmp_path, "a/1.png", "a/2.png")
    (tmp_path / "b").symlink_to(tmp_path / "unmounted")
    assert "ROOT/b is a broken link" in refusal(tmp_path)
    (tmp_path / "b").unlink()
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "1.png").symlink_to("nothing")
    assert "1 broken links (b/1.png)" in refusal(tmp_path)


@pytest.mark.parametrize("name", ["n02.fox", "dr. who", "v1.0"])
def test_a_lost_class_with_a_dot_in_its_name_stops(tmp_path, name):
    make(tmp_path, "a/1.png", "a/2.png")
    (tmp_path / name).symlink_to(tmp_path / "unmounted")
    assert f"ROOT/{name} is a broken link" in refusal(tmp_path)


@pytest.mark.parametrize("name", ["labels.CSV", "readme.txt", "1.png", "2.JPG", "all.tar.gz"])
def test_a_lost_file_beside_the_classes_is_left_out(tmp_path, name):
    root = make(tmp_path / "data", "a/1.png", "a/2.png")
    (root / name).symlink_to("unmounted")
    assert found_in(root).left_out == {"link to nothing": (1, name)}


def test_a_part_that_is_a_link_to_nothing_stops(tmp_path):
    make(tmp_path, "train/a/1.png", "train/a/2.png")
    (tmp_path / "test").symlink_to(tmp_path / "unmounted")
    assert "ROOT/test is a broken link" in refusal(tmp_path)


# --- what cannot be read -------------------------------------------------------------------------


def test_a_folder_that_cannot_be_listed_stops(tmp_path, monkeypatch):
    """Tests may run as root, who can read all: the system's answer is changed."""
    make(tmp_path, "a/1.png", "a/2.png", "secret/1.png")
    scandir = os.scandir

    def denied(path):
        if str(path).endswith("secret"):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", denied)
    assert refusal(tmp_path).startswith("ROOT/secret cannot be listed (Permission denied), and may hold images; give")


def test_a_socket_in_the_place_of_a_picture_is_left_out(tmp_path, monkeypatch):
    make(tmp_path, "a/1.png", "a/2.png")
    monkeypatch.chdir(tmp_path / "a")
    with socket.socket(socket.AF_UNIX) as made:
        made.bind("s.png")
    assert found_in(tmp_path).left_out["no file (a socket, a pipe or a device)"] == (1, "a/s.png")


def test_a_folder_around_the_classes_is_named(tmp_path):
    found = found_in(make(tmp_path, *(f"pets/{name}/{number}.png" for name in ("cats", "dogs") for number in range(3))))
    assert found.warnings == (
        "the only class pets has its images in sub-folders (cats, dogs); if these are the classes, set data.root to "
        "the folder pets in it",
    )
