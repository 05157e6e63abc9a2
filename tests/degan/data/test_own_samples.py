"""Samples of an own dataset: pictures as the reader of folders has them, arrays and tensors as people have them."""

import io

import numpy as np
import pytest
import torch
from PIL import Image, ImageCms

from degan.data.custom.source import build_data_set
from degan.errors import DataError
from tests.support.pictures import everything, found_in, taken

SIDE = 16
RANDOM = np.random.default_rng(3)
GREY = RANDOM.integers(0, 256, (SIDE, SIDE), dtype=np.uint8)
RGB = RANDOM.integers(0, 256, (SIDE, SIDE, 3), dtype=np.uint8)
RGBA = RANDOM.integers(0, 256, (SIDE, SIDE, 4), dtype=np.uint8)
WIDE = RANDOM.integers(0, 4000, (SIDE, SIDE), dtype=np.uint16)


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def lab() -> Image.Image:
    change = ImageCms.buildTransform(ImageCms.createProfile("sRGB"), ImageCms.createProfile("LAB"), "RGB", "LAB")
    return ImageCms.applyTransform(Image.fromarray(RGB), change)


def with_clear_colour() -> Image.Image:
    picture = Image.fromarray(RGB).quantize(8)
    picture.info["transparency"] = 3
    return picture


# Each mode of Pillow, and a format that keeps it in a file; modes without one are left to the next test.
STORED = {
    "1": (Image.fromarray(GREY).convert("1"), "png"),
    "L": (Image.fromarray(GREY), "png"),
    "LA": (Image.fromarray(RGBA).convert("LA"), "png"),
    "P": (Image.fromarray(RGB).quantize(8), "png"),
    "P with a clear colour": (with_clear_colour(), "png"),
    "RGB": (Image.fromarray(RGB), "png"),
    "RGBA": (Image.fromarray(RGBA), "png"),
    "CMYK": (Image.fromarray(RGB).convert("CMYK"), "tif"),
    "YCbCr": (Image.fromarray(RGB).convert("YCbCr"), "tif"),
    "LAB": (lab(), "tif"),
    "I": (Image.fromarray(WIDE.astype(np.int32)), "tif"),
    "I;16": (Image.fromarray(WIDE), "png"),
    "I;16B": (Image.frombytes("I;16B", (SIDE, SIDE), WIDE.astype(">u2").tobytes()), "tif"),
    "F": (Image.fromarray(WIDE.astype(np.float32) / 4000), "tif"),
}


def own(*samples) -> np.ndarray:
    """The samples as the networks see them, behind two others that are held out."""
    return everything(build_data_set([list(samples), list(samples[:1])]).read("train"))


@pytest.mark.slow
@pytest.mark.parametrize("name", STORED)
def test_a_picture_is_what_the_reader_of_folders_makes_of_its_file(tmp_path, name):
    picture, suffix = STORED[name]
    for part in ("train", "test"):
        (tmp_path / part / "a").mkdir(parents=True)
        picture.save(tmp_path / part / "a" / f"0.{suffix}")
    with Image.open(tmp_path / "train" / "a" / f"0.{suffix}") as opened:
        assert opened.mode == name.split()[0]
        expected = taken(tmp_path, size=SIDE)
        assert (own(opened) == expected).all()
    # The picture in memory, which no file has changed.
    assert np.abs(own(picture) - expected).max() < 0.05 and expected.std() > 0.2


@pytest.mark.slow
def test_a_folder_and_a_dataset_of_all_modes_are_the_same(tmp_path):
    files = []
    for number, (image, suffix) in enumerate(STORED.values()):
        for part in ("train", "test"):
            (tmp_path / part / "a").mkdir(parents=True, exist_ok=True)
            image.save(tmp_path / part / "a" / f"{number:02}.{suffix}")
        files.append(tmp_path / "train" / "a" / f"{number:02}.{suffix}")
    images = [Image.open(io.BytesIO(file.read_bytes())) for file in files]
    data_set = build_data_set([images, images])
    assert (everything(data_set.read("train")) == taken(tmp_path, size=SIDE)).all()
    assert (data_set.record("own").channels, data_set.record("own").scales) == (3, found_in(tmp_path).scales)


@pytest.mark.parametrize("mode", ["La", "RGBa", "PA", "RGBX", "HSV", "I;16L", "I;16N"])
def test_modes_without_a_file(mode):
    first = Image.fromarray(RGBA)
    if mode.startswith("I"):
        picture, same = Image.frombytes(mode, (SIDE, SIDE), WIDE.tobytes()), Image.fromarray(WIDE)
    elif mode == "PA":
        picture = first.convert("PA")
        same = picture.convert("RGBA")
    elif mode in ("HSV", "RGBX"):
        picture, same = Image.fromarray(RGB).convert(mode), Image.fromarray(RGB)
    else:
        same = first.convert(mode.upper())
        picture = same.convert(mode)
    assert np.abs(own(picture) - own(same)).max() < 0.1


def test_a_photograph_is_turned_as_in_a_folder():
    exif = Image.Exif()
    exif[0x0112] = 6
    picture = Image.fromarray(GREY[:8])
    picture.info["exif"] = exif.tobytes()
    assert own(picture).shape == (1, 1, SIDE, 8)
    assert own(picture)[0, 0] == pytest.approx(np.rot90(GREY[:8], -1) / 127.5 - 1, abs=1e-6)


# --- arrays and tensors -----------------------------------------------------------------------------

EXPECTED = RGB.transpose(2, 0, 1) / 127.5 - 1


@pytest.mark.parametrize(
    ("array", "expected", "values"),
    [
        (RGB, EXPECTED, "8 bits, 0 to 255"),
        (RGB / 255, EXPECTED, "floats, 0 to 1"),
        ((RGB / 255).astype(np.float16), EXPECTED, "floats, 0 to 1"),
        (RGB.astype(np.float32), EXPECTED, "floats, 0 to 255"),
        (RGB / 127.5 - 1, EXPECTED, "floats, -1 to 1"),
        (RGB.astype(np.uint16) * 257, EXPECTED, "integers, 0 to 65535"),
        (RGB.astype(np.int64), EXPECTED, "integers, 0 to 255"),
        (RGB > 99, np.where(RGB > 99, 1, -1).transpose(2, 0, 1), "8 bits"),
        (GREY, GREY[None] / 127.5 - 1, "8 bits"),
        (GREY[..., None], GREY[None] / 127.5 - 1, "8 bits"),
        (GREY[..., None] / 255, GREY[None] / 127.5 - 1, "floats, 0 to 1"),
        (GREY > 99, np.where(GREY > 99, 1, -1)[None], "8 bits"),
        (GREY.astype(np.int32), GREY[None] / 127.5 - 1, "integers, 0 to 255"),
        # As they are: channels first, and floats without channels.
        (RGB.transpose(2, 0, 1), EXPECTED, "8 bits"),
        (RGB.transpose(2, 0, 1) / 255, RGB.transpose(2, 0, 1) / 255, "0 to 1"),
        (GREY / 255, GREY[None] / 255, "0 to 1"),
        (torch.from_numpy(RGB.transpose(2, 0, 1)), EXPECTED, "8 bits"),
        (torch.from_numpy(RGB.transpose(2, 0, 1) / 255), RGB.transpose(2, 0, 1) / 255, "0 to 1"),
        (torch.from_numpy(GREY).bfloat16(), GREY[None], "0 to 255"),
        (torch.from_numpy(GREY > 99), (GREY > 99)[None], "0 to 1"),
        (torch.from_numpy(GREY), GREY[None] / 127.5 - 1, "8 bits"),
        (torch.from_numpy(GREY).long(), GREY[None], "0 to 255"),
    ],
)
def test_arrays_have_their_channels_last_or_first_and_a_usual_range(array, expected, values):
    data_set = build_data_set([[array], [array]])
    assert np.abs(everything(data_set.read("train"))[0] - expected).max() < 0.01 * max(1, np.abs(expected).max())
    assert data_set.record("own").values.startswith(values)


def test_transparent_arrays_lie_on_white_whatever_their_type():
    for array in (RGBA, RGBA / 255, RGBA.astype(np.uint16) * 257):
        assert np.abs(own(array) - own(Image.fromarray(RGBA))).max() < 0.01


def test_the_range_is_that_of_both_parts():
    data_set = build_data_set([[WIDE[..., None] // 20], [WIDE[..., None]]])
    assert data_set.record("own").values == "integers, 0 to 4095 becomes -1 to 1"
    assert everything(data_set.read("train")).max() < -0.8


@pytest.mark.parametrize(
    ("given", "line"),
    [
        (torch.zeros(28, 28, 3), r"28 x 28 x 3.*permute\(2, 0, 1\)"),
        (
            np.zeros((3, 28, 3)),
            "it is 3 x 28 x 3; expected channels x height x width, or 1, 3 or 4 channels at the end",
        ),
        (np.zeros((28, 28, 2)), "it is 28 x 28 x 2; expected channels x height x width, or 1, 3 or 4"),
        (np.zeros((28, 28), complex), "a complex is not a tensor, array or image"),
        ("a.png", "a str is not a tensor, array or image; open the file with PIL.Image.open"),
        (np.full((9, 9, 1), np.inf), "sample 0 has values that are not finite"),
        (Image.fromarray(np.full((9, 9), np.nan, np.float32)), "sample 0 has values that are not finite"),
    ],
)
def test_what_is_no_sample_or_could_be_two_is_refused(given, line):
    with pytest.raises(DataError, match=line):
        build_data_set([[given], [given]])


@pytest.mark.parametrize(
    ("arrays", "line"),
    [
        ([GREY // 128], "the images have values from 0 to 1"),
        ([RGB / 254], "the images have values from 0 to 1"),
        ([GREY / 255], "the values are from 0 to 1"),
        ([GREY, RGB], "some images are greyscale and some are colour; all get 3 channels"),
    ],
)
def test_odd_values_are_told(arrays, line):
    found, _ = build_data_set([arrays, arrays]).record("own").warnings
    assert found.startswith(line)


def test_a_transform_that_changes_the_kind_of_the_values_later_is_one_line():
    pictures = [Image.fromarray(GREY), Image.fromarray(GREY)]
    source = build_data_set([pictures, pictures]).read("train")
    for later, line in ((RGB, "sample 1 .*colour"), (WIDE, "sample 1 .*integers")):
        pictures[1] = Image.fromarray(later)
        with pytest.raises(DataError, match=line):
            source.take([1])
