"""Samples of wide images come in the data's units: a generator that returns its training images restores the files."""

import json
import shutil
from pathlib import Path

import imagecodecs
import nibabel
import numpy as np
import pytest
import torch
from PIL import Image

import degan
from degan.cli import export, generate
from degan.data.units import Units
from degan.datasets import load
from degan.metrics import utility
from degan.storage.artifacts.tiff import save_tiff
from degan.trained.saved import Saved
from tests.support.pictures import found_in, save, save_dicom

pytestmark = pytest.mark.slow
SIDE, COUNT = 8, 12
CT = {"Modality": "CT", "RescaleSlope": 1, "RescaleIntercept": -1024}


def levels(low: float, high: float, dtype: str, channels: tuple[int, ...] = ()) -> np.ndarray:
    """Images whose values span a range, which no flip or turn of an image changes as a set."""
    values = np.random.default_rng(0).uniform(low, high, (COUNT, SIDE, SIDE, *channels))
    values[:, 0, 0], values[:, 0, 1] = low, high
    return values.astype(dtype)


def write(root: Path, suffix: str, images: np.ndarray, **fields) -> None:
    root.mkdir(exist_ok=True)
    if suffix == "npz":
        np.savez(root / "all.npz", images=images)
        return
    for number, image in enumerate(images):
        path = root / f"{number}.{suffix}"
        if suffix == "dcm":
            save_dicom(path, image, **fields)
        elif suffix == "nii":
            nibabel.save(nibabel.Nifti1Image(image[..., None], np.eye(4)), path)
        else:
            save(path, image)


def train(folder: Path, data: dict, given=None) -> degan.Run:
    settings = {
        "mode": {"name": "local"},
        "peers": 1,
        "data": ({"name": "folder", "root": str(folder / "data")} if given is None else {}) | {"batch_size": 2} | data,
        "model": {"name": "mlp", "latent": 4, "hidden": 4, "image_size": SIDE},
        "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0},
    }
    return degan.train(settings, data=given, out=folder / "run", processes=False)


def copy_training_images(run: degan.Run, monkeypatch) -> None:
    source = load(Saved.load(run.folder, 0).settings.data, SIDE, "train")
    monkeypatch.setattr(Saved, "generate", lambda self, latents, labels: source.take(np.arange(len(latents)) % 4))


def assert_among(samples: np.ndarray, images: np.ndarray, window: tuple[float, float]) -> None:
    """Each sample has the values of an image, to the training's half grey level and the rounding."""
    expected = np.sort(images.astype(float).clip(min(window), max(window)).reshape(len(images), -1))
    tolerance = abs(window[1] - window[0]) / 510 * 1.001 + 0.5 * (samples.dtype.kind != "f")
    for sample in samples:
        assert np.abs(expected - np.sort(sample, axis=None)).max(axis=1).min() <= tolerance


INVERTED = {"PhotometricInterpretation": "MONOCHROME1", "WindowCenter": 2000.5, "WindowWidth": 2001}
CASES = {
    "png": ("png", levels(100, 4000, "uint16"), {}, {}, "uint16", (0, 4095)),
    "window": ("png", levels(0, 60000, "uint16"), {}, {"window": [1000, 3000]}, "uint16", (1000, 3000)),
    "tiff": ("tif", levels(-70000, 900, "int32"), {}, {}, "int32", (-70000, 900)),
    "floats": ("tif", levels(-2.5, 7, "float32"), {}, {}, "float32", (-2.5, 7)),
    "array": ("npz", levels(-1000, 400, "int16"), {}, {}, "int16", (-1000, 400)),
    "colour": ("npz", levels(0, 50000, "uint16", (3,)), {}, {}, "uint16", (0, 65535)),
    "nifti": ("nii", levels(-1000, 2000, "int16"), {}, {"window": [-160, 240]}, "int16", (-160, 240)),
    "ct": ("dcm", levels(0, 3000, "uint16"), CT | {"WindowCenter": 40.5, "WindowWidth": 401}, {}, "int16", (-160, 240)),
    "ct in a window": ("dcm", levels(0, 3000, "uint16"), CT, {"window": [-160, 240]}, "int16", (-160, 240)),
    "inverted": ("dcm", levels(0, 4000, "uint16"), INVERTED, {}, "uint16", (3000, 1000)),
}


@pytest.mark.parametrize("case", CASES)
def test_every_output_has_the_values_of_the_files(case, tmp_path, monkeypatch, capsys):
    suffix, images, fields, data, dtype, window = CASES[case]
    write(tmp_path / "data", suffix, images, **fields)
    run = train(tmp_path, data)
    assert export.main([str(run.folder), "--out", str(tmp_path / "g.safetensors")]) == 0
    copy_training_images(run, monkeypatch)
    monkeypatch.setattr(utility, "STEPS", 1)
    # These samples are copies on purpose, and a dataset would drop them.
    monkeypatch.setattr("degan.metrics.copies.CopyCheck._scores", lambda self, images, _: torch.ones(1, len(images)))
    for source, out, *more in (
        (run.folder, "a.npz"),
        (tmp_path / "g.safetensors", "b/"),
        (run.folder, "c/", "--dataset"),
    ):
        assert generate.main([str(source), "--count", "3", "--out", f"{tmp_path}/{out}", *more]) == 0

    arrays = dict(np.load(tmp_path / "a.npz"))
    assert arrays["images"].dtype == dtype and tuple(arrays["window"]) == window
    assert_among(arrays["images"], images.astype(float) + fields.get("RescaleIntercept", 0), window)
    for folder in "bc":
        files = sorted((tmp_path / folder).rglob("0*"))
        stored = np.stack([imagecodecs.imread(file) for file in files])
        assert stored.dtype == dtype and np.array_equal(stored.reshape(arrays["images"].shape), arrays["images"])
    assert np.array_equal(run.generate(3)["images"], arrays["images"])
    card = (tmp_path / "c" / "README.md").read_text()
    assert f'"*/*{files[0].suffix}"' in card
    for text in card, (tmp_path / "g.safetensors.md").read_text(), capsys.readouterr().out:
        assert "window {} to {}".format(*window) in text


@pytest.mark.parametrize(
    ("images", "data", "dtype", "window"),
    [
        (levels(0, 4000, "uint16"), {}, "uint16", (0, 4095)),
        (torch.from_numpy(levels(-900, 900, "int16"))[:, None], {"window": [-500, 500]}, "float32", (-500, 500)),
    ],
)
def test_a_custom_dataset_has_units(images, data, dtype, window, tmp_path, monkeypatch):
    run = train(tmp_path, data, list(images))
    copy_training_images(run, monkeypatch)
    arrays = run.generate(3, keep_copies=True)
    assert arrays["images"].dtype == dtype
    assert_among(arrays["images"], np.asarray(images), window)


@pytest.mark.parametrize(
    ("images", "data"),
    [(levels(0, 255, "uint8"), {"window": [0, 4000]}), (levels(0, 1, "float32"), {}), (levels(0, 255, "int64"), {})],
)
def test_8_bit_images_in_any_type_stay_bytes(images, data, tmp_path, caplog):
    write(tmp_path / "data", "npz", images)
    arrays = train(tmp_path, data).generate(2)
    assert list(arrays) == ["images", "latents", "batch_ids"]
    assert arrays["images"].dtype == np.uint8 and "8 bits," not in caplog.text


def test_files_with_several_windows_give_bytes_and_say_why(tmp_path, capsys):
    for number, image in enumerate(levels(0, 4000, "uint16")):
        save_dicom(tmp_path / "data" / f"{number}.dcm", image, WindowCenter=1000 + number, WindowWidth=900)
    assert generate.main([str(train(tmp_path, {}).folder), "--out", str(tmp_path / "a.npz")]) == 0
    assert np.load(tmp_path / "a.npz")["images"].dtype == np.uint8 and "data.window" in capsys.readouterr().err


def test_bytes_on_request_in_a_grid_and_without_records(tmp_path):
    write(tmp_path / "data", "png", levels(0, 4000, "uint16"))
    run = train(tmp_path, {})
    wide, narrow = run.generate(4)["images"], run.generate(4, as_8_bits=True)["images"]
    assert narrow.dtype == np.uint8 and np.abs(wide / 4095 * 255 - narrow).max() < 0.54
    for out, *more in ("a.png",), ("again/a.npz",), ("b/", "--8-bit"):
        assert generate.main([str(run.folder), "--count", "40", "--out", f"{tmp_path}/{out}", *more]) == 0
    assert all(imagecodecs.imread(tmp_path / name).dtype == np.uint8 for name in ("a.png", "b/000000.png"))
    assert not any("window" in warning for warning in found_in(tmp_path / "again").warnings)

    bare = tmp_path / "bare"
    shutil.copytree(run.folder / "w0" / "checkpoints", bare / "w0" / "checkpoints")
    shutil.copy(run.folder / "experiment.yaml", bare)
    assert np.array_equal(degan.Run(bare).generate(4)["images"], narrow)
    assert json.dumps(run.network().description["units"]) == '{"window": [0.0, 4095.0], "dtype": "uint16"}'


def test_values_beyond_the_window_are_clipped_and_pillow_reads_signed_ones(tmp_path):
    restored = Units((-1024, 3071), "int16").restore(np.array([-3, -1, np.nan, 0, 1, np.inf], np.float32))
    assert restored.tolist() == [-1024, -1024, -1024, 1024, 3071, 3071]
    save_tiff(tmp_path / "a.tif", restored.reshape(2, 3, 1))
    with Image.open(tmp_path / "a.tif") as image:
        assert np.asarray(image).tolist() == restored.reshape(2, 3).tolist()
