"""A user's folder as it is: outputs among the images, colour profiles, further labels, and unknown split marks."""

import json
import struct

import msgspec
import numpy as np
import pytest
from PIL import Image, ImageCms

import degan.settings
from degan.assemble import build_setup
from degan.data import generated
from degan.datasets import dataset, load
from degan.errors import SettingsError
from degan.settings.schema.data import Own, RunData
from tests.degan.data.test_holdout import listed, parts_of
from tests.support.pictures import found_in, make, save

FLAT = [f"{number}.png" for number in range(20)]
CLASSES = [f"{'ab'[number % 2]}/{number}.png" for number in range(20)]


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return tmp_path / "set"


def of_run(root, run, **settings):
    return RunData("folder", str(root), history=str(run / "w0"), **settings)


def store(run, data, **changes):
    """Leave what a worker leaves, with these changes of its history; returns the data's digest."""
    whole = dataset(data)
    (run / "w0/checkpoints/000001").mkdir(parents=True)
    (run / "w0/data.json").write_text(whole.record("folder").as_json())
    (run / "w0/samples.json").write_text(json.dumps(msgspec.to_builtins(whole.history) | changes))
    (run / "log.txt").touch()
    for number, name in enumerate(["reals.png", "fakes-000001.png", "w0/nearest.png"]):
        save(run / name, np.full((4, 4), number, np.uint8))
    return whole.record("folder").digest


def digest(data):
    return dataset(data).record("folder").digest


@pytest.mark.parametrize(("images", "out"), [(FLAT, "runs/mine"), (FLAT, "."), (CLASSES, "a"), (CLASSES, "b/x/run")])
def test_no_run_trains_on_the_grids_of_a_run(root, tmp_path, images, out):
    before = found_in(make(root, *images), split=Own())
    store(root / out, of_run(root, root / out, split=Own()))
    for run in (root / out, tmp_path / "another"):
        found = dataset(of_run(root, run, split=Own())).record("folder")
        assert (found.digest, found.classes, found.warnings) == (before.digest, before.classes, before.warnings)


def generate(root, data, *names):
    """Write samples as `degan generate` does, with a label list beside the last one."""
    files = [save(root / name, np.full((4, 4), number, np.uint8)) for number, name in enumerate(names)]
    labels = files[-1].with_name("metadata.csv")
    labels.write_text(f"file_name,label,class_index\n{files[-1].name},a,0\n")
    generated.record(data, [*files, labels])


@pytest.mark.parametrize("images", [FLAT, CLASSES])
@pytest.mark.parametrize("names", [["000000.png"], ["gen/000000.png"], ["a/grid.png", "b/x/000000.png"]])
def test_no_run_takes_generated_samples_for_its_data(root, tmp_path, images, names):
    data = of_run(make(root, *images), tmp_path / "run")
    before = found_in(root)
    store(tmp_path / "run", data)
    generate(root, data, *names)
    for found in (found_in(root), dataset(data).record("folder")):
        assert (found.digest, found.classes) == (before.digest, before.classes)
        (warning,) = set(found.warnings) - set(before.warnings)
        assert "degan generate" in warning and f"({len(names) + 1}, " in warning


def test_generated_samples_are_data_if_the_user_makes_them_so(root):
    data = RunData("folder", str(make(root, *CLASSES)))
    generate(root, data, "a/grid.png", "a/mine.png", *(f"gen/{number}.png" for number in range(6)))
    assert sum(found_in(root / "gen", label_column="none").train) > 0

    (root / "a/grid.png").rename(root / "b/grid.png")
    save(root / "a/mine.png", np.random.default_rng(0).integers(0, 256, (8, 8), np.uint8))
    found = found_in(root)
    assert sum(found.train) + sum(found.test) == len(CLASSES) + 2


def test_generated_samples_are_known_in_a_linked_class_and_from_a_parent_folder(root, tmp_path):
    make(root, *CLASSES)
    (root / "a").rename(tmp_path / "elsewhere")
    (root / "a").symlink_to(tmp_path / "elsewhere")
    before = found_in(root).digest
    generate(root, RunData("folder", str(root)), "a/grid.png")
    assert found_in(root).digest == before
    (tmp_path / "parent").mkdir()
    root.rename(tmp_path / "parent/train")
    assert found_in(tmp_path / "parent").left_out[generated.GENERATED][0] == 2


def test_generated_samples_do_not_replace_the_npz_file_of_a_folder(root):
    root.mkdir()
    np.savez(root / "mine.npz", images=np.random.default_rng(0).integers(0, 256, (20, 4, 4), np.uint8))
    before, data = found_in(root).digest, RunData("folder", str(root))
    generate(root, data, "gen/000000.png")
    np.savez(root / "samples.npz", images=np.zeros((4, 4, 4), np.uint8))
    generated.record(data, [root / "samples.npz"])
    assert found_in(root).digest == before


def swapped_profile():
    """sRGB with its red and blue primaries swapped."""
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    return profile.replace(b"rXYZ", b"----", 1).replace(b"bXYZ", b"rXYZ", 1).replace(b"----", b"bXYZ", 1)


def linear_grey_profile():
    tags = struct.pack(">I4sII", 1, b"kTRC", 144, 12) + b"curv" + bytes(8)
    header = struct.pack(">I4xI4s4s4s12x4s", 156, 0x02100000, b"mntr", b"GRAY", b"XYZ ", b"acsp")
    return header.ljust(128, b"\0") + tags


def with_profile(root, image, suffix, profile):
    root.mkdir()
    for number in range(4):
        image.resize((8 + number, 8 + number)).save(root / f"{number}.{suffix}", icc_profile=profile)
    return root


def colour_of(data):
    return dataset(data).read("train").resized(4).compact([0])[0, :, 0, 0].tolist()


RED = Image.new("RGB", (8, 8), (200, 100, 0))


@pytest.mark.parametrize(
    ("image", "suffix", "profile", "expected"),
    [
        (RED, "png", swapped_profile(), (0, 100, 200)),
        (RED, "jpg", swapped_profile(), (0, 100, 200)),
        (RED.quantize(), "png", swapped_profile(), (0, 100, 200)),
        (Image.new("RGBA", (8, 8), (200, 100, 0, 128)), "png", swapped_profile(), (127, 177, 227)),
        (Image.new("L", (8, 8), 55), "png", linear_grey_profile(), (128,)),
        (RED, "png", b"damaged", (200, 100, 0)),
    ],
    ids=["png", "jpeg", "palette", "alpha", "grey", "damaged"],
)
def test_a_colour_profile_is_applied(root, image, suffix, profile, expected):
    with_profile(root, image, suffix, profile)
    assert colour_of(RunData("folder", str(root))) == pytest.approx(expected, abs=3)
    assert any("colour profile" in one for one in found_in(root).warnings) == (profile == b"damaged")


def test_a_stored_run_keeps_its_colours(root, tmp_path):
    data = of_run(with_profile(root, RED, "png", swapped_profile()), tmp_path / "run")
    stored = store(tmp_path / "run", data, decoding={"applies_profiles": False})
    assert colour_of(data) == [200, 100, 0] and digest(data) == stored


def test_an_srgb_profile_changes_nothing(root):
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    source = load(RunData("folder", str(with_profile(root, RED, "png", profile))), 4, "train")
    assert not any(b"colour profiles" in one for one in source.content())


def test_cmyk_loses_no_channel(root):
    with_profile(root, RED.convert("CMYK"), "jpg", None)
    assert not any("channel" in one for one in found_in(root).warnings)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("dataset.json", json.dumps({"labels": [[name, [1, 0, 1]] for name in FLAT]})),
        ("labels.csv", "file_name,label\n" + "".join(f"{name},cat,dog\n" for name in FLAT)),
        ("labels.csv", "file_name,label,label_2\n" + "".join(f"{name},cat,{name[0]}\n" for name in FLAT)),
        ("labels.csv", "file_name,label\n" + "".join(f"{name},{('cat', 'cat|dog')[len(name) % 2]}\n" for name in FLAT)),
        ("labels.csv", "file_name,label\n" + "".join(f"{name},{('a', 'a; b')[len(name) % 2]}\n" for name in FLAT)),
        ("metadata.jsonl", "\n".join(json.dumps({"file_name": name, "label": ["cat", "dog"]}) for name in FLAT)),
    ],
    ids=["vectors", "long rows", "columns", "bars", "semicolons", "lists"],
)
def test_several_labels_of_an_image_are_reported(root, name, text):
    (make(root, *FLAT) / name).write_text(text)
    assert any("several labels" in one for one in found_in(root).warnings)


@pytest.mark.parametrize(
    ("column", "marks", "trained"),
    [
        ("split", ("learn", "test", "learn"), (0, 2)),
        ("subset", ("learn", "test", "learn"), (0, 2)),
        ("split", ("train", "test", "learn"), (0,)),
        ("Aufteilung", ("train", "test", "learn"), (0,)),
        ("is_test", ("0", "1", "learn"), (0,)),
    ],
)
def test_an_unknown_split_mark_is_named_and_voids_no_test_mark(root, column, marks, trained):
    listed(root, f"file_name,label,{column}", [(f"{n}.png", "ab"[n % 2], marks[n % 3]) for n in range(12)])
    train, test = ({int(path[:-4]) for path in part} for part in parts_of(root))
    assert test == set(range(1, 12, 3)) and train == {n for n in range(12) if n % 3 in trained}
    found = found_in(root)
    assert any("'learn'" in one for one in found.warnings) and found.proposed.get("part_column") != "none"
    # `degan new` writes the proposed settings.
    assert found_in(root, **found.proposed).digest == found.digest


@pytest.mark.slow
def test_a_gan_trains_on_every_image_and_is_evaluated(root):
    for number in range(24):
        part = ("train", "train", "val", "test")[number % 4]
        save(
            root / part / "ab"[number // 12] / f"{number}.png",
            np.random.default_rng(number).integers(0, 256, (4, 4), np.uint8),
        )
    plain = {"name": "all", "device": "cpu", "model": {"name": "mlp", "hidden": 8, "image_size": 4}}
    plain["data"] = {"name": "folder", "root": str(root), "validation": 0.1, "train_on_all": True}
    setup = build_setup(degan.settings.build(plain | {"run": {"evaluate_samples": 64}}), 0)
    assert (setup.samples, setup.found.test, setup.found.valid) == (24, (0, 0), ())
    assert not setup.check() and not setup.found.warnings

    distance, floor, *_ = setup.measure(validates=False).test
    assert floor.name == f"{distance.name}_floor" and distance.value > 0 and floor.value > 1e-3
    with pytest.raises(SettingsError, match="^data.train_on_all: utility"):
        degan.settings.build(plain | {"conditional": True, "run": {"metrics": ["utility"]}})
