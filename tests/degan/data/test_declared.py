"""A study declares its data, and sites with different data then agree."""

import numpy as np
import pytest

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.core.runtime.connect import agreed_values
from degan.datasets import load, prepare
from degan.errors import DataError, SettingsError, UsageError
from tests.support.pictures import everything, found_in, make, save, save_dicom

CLASSES = ("normal", "pneumonia", "pleural effusion")
RAMP = np.linspace(0, 1, 16).reshape(4, 4)


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


def settings(root, mode="local", **data):
    block = {"name": "folder", "root": root and str(root), "batch_size": 4, "split": {"kind": "own"}, **data}
    model = {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 4}
    return degan.settings.build({"name": "a", "peers": 2, "data": block, "model": model, "mode": {"name": mode}})


def agreed_at(root, **data):
    setup = build_setup(settings(root, **data), 0)
    return agreed_values(setup.settings, setup.learner, setup.facts)


def site(root, values, *classes, suffix="png"):
    for name in classes:
        for number in range(3):
            save(root / name / f"{number}.{suffix}", values)
    return root


def test_a_site_maps_its_labels_onto_the_classes(tmp_path):
    counts = {"Pleural_Effusion": 2, "Pneumonie": 3, "Lungenentzündung": 4, "Tumor": 5, "unklar": 6}
    root = make(tmp_path / "set", *(f"{name}/{n}.png" for name, count in counts.items() for n in range(count)))
    label_map = {"pneumonie": "pneumonia", "Lungenentzündung": "pneumonia", "unklar": None, "Erguß": "normal"}
    found = found_in(root, classes=CLASSES, label_map=label_map)
    assert (found.classes, found.train, found.test) == (CLASSES, (0, 6, 1), (0, 1, 1))
    assert sorted(count for count, _ in found.left_out.values()) == [5, 6]
    assert "Tumor (5)" in found.warnings[0] and "Erguß" in found.warnings[1] and len(found.warnings) == 2


def test_a_sign_is_part_of_a_label(tmp_path):
    root = make(tmp_path / "set", *(f"{name}/{n}.png" for name in ("her2", "her2-") for n in range(2)))
    assert found_in(root, classes=("HER2-", "HER2")).train == (1, 1)


def test_a_site_with_none_of_the_classes_is_told_of_the_map(tmp_path):
    with pytest.raises(DataError, match="data.label_map"):
        found_in(make(tmp_path, "0/1.png", "0/2.png"), classes=CLASSES)


@pytest.mark.parametrize(
    ("data", "key"),
    [
        ({"classes": ["a"], "label_map": {"a": "b"}}, "data.label_map"),
        ({"name": "digits", "classes": ["a"]}, "data.classes"),
        ({"name": "digits", "group_by": "patient"}, "data.group_by"),
        ({"size": 8}, "data.size"),
    ],
)
def test_a_declaration_without_effect_is_refused(data, key):
    with pytest.raises(SettingsError, match=f"^{key}"):
        settings("x", **data)


@pytest.mark.slow
def test_grey_and_colour_and_all_bit_depths_agree_and_look_alike(tmp_path):
    grey = (255 * RAMP).round().astype(np.uint8)
    roots = [
        site(tmp_path / "grey", grey, "normal", "pneumonia"),
        site(tmp_path / "colour", np.dstack([grey] * 3), "Normal"),
        site(tmp_path / "12", (4095 * RAMP).astype(np.uint16), "pneumonia"),
        site(tmp_path / "16", (65535 * RAMP).astype(np.uint16), *CLASSES),
    ]
    declared = {"classes": CLASSES, "channels": 1}
    first = agreed_at(roots[0], **declared)
    for number, root in enumerate(roots):
        assert agreed_at(root, batch_size=2 + number, **declared) == first
        samples = everything(load(settings(root, **declared).data, 4, "train"))
        np.testing.assert_allclose(samples[0, 0], 2 * RAMP - 1, atol=0.005)


@pytest.mark.slow
@pytest.mark.parametrize("window", [(-1024, 3071), (-1000, 400)])
def test_ct_of_two_scanners_agrees(tmp_path, window):
    roots, (low, high) = [], window
    for padding, bone in ((-1024, 3071), (-2048, 1800)):
        units = np.full((4, 4), 50, np.int32)
        units[0, :2] = padding, bone
        roots.append(site(tmp_path / str(bone), units, "a", suffix="tif"))
    for number in range(3):
        stored = np.full((4, 4), 1074, np.uint16)
        save_dicom(tmp_path / "dicom" / "a" / f"{number}.dcm", stored, RescaleSlope=1, RescaleIntercept=-1024)
    roots.append(tmp_path / "dicom")
    for root in roots:
        assert agreed_at(root, window=window) == agreed_at(roots[0], window=window)
        value = everything(load(settings(root, window=window).data, 4, "train"))[0, 0, 2, 2]
        assert value == pytest.approx(2 * (50 - low) / (high - low) - 1, abs=0.005)


@pytest.mark.slow
def test_without_a_declaration_an_empty_folder_is_a_class_and_no_name_is_sent(tmp_path):
    grey = np.zeros((4, 4), np.uint8)
    full, lacking = site(tmp_path / "a", grey, "Doe", "ill", "rare"), site(tmp_path / "b", grey, "Doe", "rare")
    different = {key: value for key, value in agreed_at(lacking).items() if agreed_at(full)[key] != value}
    assert list(different) == ["data (classes)"] and "data.classes" in different["data (classes)"]
    (lacking / "ill").mkdir()
    assert agreed_at(lacking) == agreed_at(full) and "Doe" not in str(agreed_at(full))


def test_workers_that_judge_each_others_batches_agree_on_their_size():
    assert "data.batch_size" in degan.settings.between_workers(settings("x", "multi_discriminator"))
    assert "data.batch_size" in degan.settings.between_workers(settings("x", split={"kind": "iid"}))


def test_a_site_with_one_training_image_trains_batch_norm(tmp_path):
    root = make(tmp_path / "set", "normal/1.png", "normal/2.png", size=32)
    plain = {"name": "folder", "root": str(root), "split": {"kind": "own"}, "classes": CLASSES}
    networks = {"classifier": {"name": "resnet", "norm": "batch", "image_size": 8}, "mode": {"name": "local"}}
    setup = build_setup(degan.settings.build({"name": "a", "data": plain, **networks}), 0)
    gradient, _ = setup.learner.gradients((0, setup.learner.size), setup.shard.next_batch())
    assert len(setup.shard) == 1 and np.isfinite(gradient).all() and np.abs(gradient).max() > 0


# --- custom datasets ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "image",
    [
        lambda side: np.full((side, 2 * side, 3), 191, np.uint8),
        lambda side: np.full((side, side), 500, np.int16),
        lambda side: np.full((1, side, side), 500.0),
    ],
    ids=["colour", "integers", "floats"],
)
@pytest.mark.parametrize("labels", [(2, 0), ("Pleural-Effusion", "normal", "other")])
def test_a_custom_dataset_is_mapped_too(image, labels):
    user_code.give({"dataset": [(image(6 + n), label) for n in range(10) for label in labels]})
    data = settings(None, name="own", classes=CLASSES, channels=1, size=4, window=[-1000, 1000]).data
    found, samples = prepare(data), everything(load(data, 4, "train"))
    assert found.classes == CLASSES and np.add(found.train, found.test).tolist() == [10, 0, 10]
    assert samples.shape[1:] == (1, 4, 4) and np.allclose(samples, 0.5, atol=0.005)


def test_the_root_reaches_a_custom_dataset(tmp_path):
    asked, items = [], [(np.zeros((4, 4), np.uint8), n % 2) for n in range(4)]
    for function, expected in (
        (lambda root="trial": asked.append(root) or items, ["/site"]),
        (lambda root: asked.append(root) or items, ["/site"]),
        (lambda data_dir, part: asked.append(f"{data_dir}/{part}") or items, ["/site/train", "/site/test"]),
    ):
        user_code.give({"dataset": function})
        assert prepare(settings("/site", name="own").data).root == "/site" and asked[:2] == expected
        asked.clear()
    with pytest.raises(UsageError, match="--root"):
        prepare(settings(None, name="own").data)
    user_code.give({"dataset": lambda: items})
    assert any("--root" in line for line in prepare(settings("/site", name="own").data).warnings)


def test_the_root_of_a_built_in_dataset_does_not_reach_a_custom_one(tmp_path):
    (tmp_path / "my.py").write_text("def dataset(root='mine'): ...")
    (tmp_path / "e.yaml").write_text("name: e\ndata: {name: mnist, root: data}\nmodel: {name: mlp}")
    assert degan.settings.load(tmp_path / "e.yaml", code=str(tmp_path / "my.py")).data.root is None
    assert degan.settings.load(tmp_path / "e.yaml", ["data.root=x"], code=str(tmp_path / "my.py")).data.root == "x"
    (tmp_path / "e.yaml").write_text("name: e\ndata: {root: data}\nmodel: {name: mlp}")
    assert degan.settings.load(tmp_path / "e.yaml", code=str(tmp_path / "my.py")).data.root == "data"


def test_a_site_with_one_image_of_each_class_has_two_test_images(tmp_path):
    root = make(tmp_path / "set", *(f"{name}/1.png" for name in "abcde"))
    assert sum(prepare(settings(root).data).test) == 2
