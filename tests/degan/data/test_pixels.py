"""The values of pictures: every range is mapped by one rule over the whole data set, or the odd is told."""

import numpy as np
import pytest
from PIL import Image, ImageOps

from degan.data.pixels import FLOATS, INTEGERS, choose_scale
from degan.datasets import load
from degan.errors import DataError
from tests.support.pictures import folder_of, found_in, make, save, taken

RAMP = np.linspace(0, 1, 16).reshape(4, 4)


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def both_parts(root, *arrays, suffix="tif"):
    """The arrays as pictures of the training part; the first also as the test part."""
    for number, values in enumerate(arrays):
        save(root / "train" / "a" / f"{number}.{suffix}", values)
    save(root / "test" / "a" / f"0.{suffix}", arrays[0])
    return root


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "rule"),
    [
        (RAMP.astype(np.float32), "floats, 0 to 1"),
        ((2 * RAMP - 1).astype(np.float32), "floats, -1 to 1"),
        ((255 * RAMP).astype(np.float32), "floats, 0 to 255"),
        ((50 * RAMP - 20).astype(np.float32), "floats, -20 to 30"),
        ((1e6 * RAMP).astype(np.float32), "floats, 0 to 1e+06"),
        ((255 * RAMP).astype(np.uint16), "integers, 0 to 255"),
        ((4095 * RAMP).astype(np.uint16), "integers, 0 to 4095"),
        ((65535 * RAMP).astype(np.uint16), "integers, 0 to 65535"),
        ((65535 * RAMP).astype(np.int32), "integers, 0 to 65535"),
        ((2**30 * RAMP).astype(np.int32), "integers, 0 to 1.07374e+09"),
        ((4000 * RAMP - 1000).astype(np.int32), "integers, -1000 to 3000"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_ramp_of_any_range_is_a_ramp_from_black_to_white(tmp_path, values, rule):
    root = both_parts(tmp_path / "data", values)
    for part in ("train", "test"):
        assert np.abs(taken(root, part)[0, 0] - (2 * RAMP - 1)).max() < 0.012
    found = found_in(root)
    assert found.values.startswith(rule + " becomes -1 to 1") and found.channels == 1
    kind, _, scale = rule.partition(", ")
    assert found.scales == {kind: scale}
    assert any(rule in line for line in found.lines())


def test_the_scale_is_that_of_all_pictures_of_both_parts(tmp_path):
    dark, light = (1000 * RAMP).astype(np.uint16), (4000 * RAMP).astype(np.uint16)
    root = both_parts(tmp_path / "data", dark, light)
    seen = taken(root)
    assert seen[0].max() == pytest.approx(2 * 1000 / 4095 - 1, abs=0.01)
    assert seen[1].max() == pytest.approx(2 * 4000 / 4095 - 1, abs=0.01)
    save(root / "test" / "a" / "1.tif", (60000 * RAMP).astype(np.uint16))
    assert taken(root)[1].max() == pytest.approx(2 * 4000 / 65535 - 1, abs=0.01)


@pytest.mark.parametrize(
    ("kind", "low", "high", "expected"),
    [
        (FLOATS, 0, 1, (0, 1)),
        (FLOATS, 0.25, 0.5, (0, 1)),
        (FLOATS, -0.5, 0.5, (-1, 1)),
        (FLOATS, 0, 1.5, (0, 255)),
        (FLOATS, -2, 1, (-2, 1)),
        (INTEGERS, 0, 1, (0, 1)),
        (INTEGERS, 7, 200, (0, 255)),
        (INTEGERS, 0, 256, (0, 4095)),
        (INTEGERS, 0, 4096, (0, 65535)),
        (INTEGERS, 0, 65536, (0, 65536)),
        (INTEGERS, -1, 200, (-1, 200)),
    ],
)
def test_the_rule(kind, low, high, expected):
    scale = choose_scale(kind, low, high)
    assert (scale.low, scale.high) == expected


@pytest.mark.parametrize("odd", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_stops(tmp_path, odd):
    values = RAMP.astype(np.float32)
    values[2, 2] = odd
    root = both_parts(tmp_path / "data", RAMP.astype(np.float32), values)
    with pytest.raises(DataError, match="train/a/1.tif .*not finite"):
        found_in(root)


def test_mixed_kinds_are_counted_and_mixed_ranges_told(tmp_path):
    root = both_parts(tmp_path / "data", RAMP.astype(np.float32), (255 * RAMP).astype(np.float32))
    save(root / "train" / "a" / "x.png", (255 * RAMP).astype(np.uint8))
    found = found_in(root)
    assert found.values == "8 bits, 0 to 255 becomes -1 to 1 (1 images); floats, 0 to 255 becomes -1 to 1 (3 images)"
    _, text = found.warnings
    assert "floats of mixed ranges: all are scaled by 0 to 255, but 2 of 3 images hold values of a smaller" in text


@pytest.mark.parametrize("kind", [np.uint8, np.uint16, np.float32])
def test_a_data_set_of_constant_pictures_is_told(tmp_path, kind):
    arrays = [np.full((4, 4), shade, kind) for shade in (0, 50, 200)]
    root = both_parts(tmp_path / "data", *arrays)
    assert "are constant" in found_in(root).warnings[-1]
    save(root / "test" / "a" / "0.tif", (200 * RAMP).astype(kind))
    assert not any("constant" in text for text in found_in(root).warnings)


def test_eight_bits_that_hold_labels_are_told(tmp_path):
    root = both_parts(tmp_path / "data", (3 * RAMP).astype(np.uint8), suffix="png")
    _, text = found_in(root).warnings
    assert "from 0 to 3 of 0 to 255" in text and "masks" in text


def test_usual_pictures_bring_no_warning(tmp_path):
    make(tmp_path, *[f"{name}/{number}.png" for name in "ab" for number in range(4)])
    assert found_in(tmp_path).warnings == ()


def test_channels_and_sizes_are_those_of_the_files(tmp_path):
    for part in ("train", "test"):
        for size in ((9, 5), (30, 20)):
            (tmp_path / part / "a").mkdir(parents=True, exist_ok=True)
            Image.effect_noise(size, 90).save(tmp_path / part / "a" / f"{size[0]}.png")
    found = found_in(tmp_path)
    assert (found.channels, found.sizes) == (1, ((9, 5), (30, 20)))
    assert "data: 1 channel, 9 x 5 to 30 x 20 pixels" in found.lines()
    Image.effect_noise((8, 8), 90).convert("CMYK").save(tmp_path / "train" / "a" / "x.jpg")
    assert found_in(tmp_path).channels == 3


@pytest.mark.parametrize("orientation", range(1, 9))
def test_a_photograph_is_turned_as_pillow_turns_it(tmp_path, orientation):
    stored = Image.effect_noise((40, 40), 90)
    exif = Image.Exif()
    exif[0x0112] = orientation
    for part in ("train", "test"):
        (tmp_path / part / "a").mkdir(parents=True)
        stored.save(tmp_path / part / "a" / "1.webp", lossless=True, exif=exif)
    with Image.open(tmp_path / "train" / "a" / "1.webp") as image:
        expected = np.asarray(ImageOps.exif_transpose(image).convert("L"))
    assert np.abs((taken(tmp_path, size=40)[0, 0] + 1) * 127.5 - expected).max() < 1e-3


def test_an_exif_with_a_damaged_tag_neither_stops_nor_is_ignored(tmp_path):
    exif = Image.Exif()
    exif[0x0112], exif[0x010E], exif[0x829A] = 6, "hello", 1.5
    # The description becomes a number in the form of a text, which Pillow reads and cannot write.
    damaged = exif.tobytes().replace(b"\x01\x0e\x00\x02", b"\x01\x53\x00\x02")
    stored = Image.effect_noise((40, 40), 90)
    for part in ("train", "test"):
        (tmp_path / part / "a").mkdir(parents=True)
        stored.save(tmp_path / part / "a" / "1.png", exif=damaged)
    with Image.open(tmp_path / "train" / "a" / "1.png") as image, pytest.raises(Exception, match="not an integer"):
        ImageOps.exif_transpose(image)
    expected = np.asarray(stored.transpose(Image.Transpose.ROTATE_270))
    assert np.abs((taken(tmp_path, size=40)[0, 0] + 1) * 127.5 - expected).max() < 1e-3


@pytest.mark.filterwarnings("ignore:Corrupt EXIF")
def test_an_exif_that_cannot_be_read_is_none(tmp_path):
    stored = Image.effect_noise((40, 40), 90)
    for part in ("train", "test"):
        (tmp_path / part / "a").mkdir(parents=True)
        stored.save(tmp_path / part / "a" / "1.jpg", exif=b"Exif\0\0MM\0*\0\0\0\x08\xff\xff")
    assert taken(tmp_path, size=40).std() > 0.2


def test_pictures_that_have_no_room_in_memory_are_decoded_anew(tmp_path, monkeypatch):
    make(tmp_path, *[f"{name}/{number}.png" for name in "ab" for number in range(4)], size=9)
    expected = taken(tmp_path, size=8)
    monkeypatch.setattr("degan.utils.memory.free_bytes", lambda: 6 * 64)
    assert (taken(tmp_path, size=8) == expected).all()
    source = load(folder_of(tmp_path), 8, "train")
    assert source._pixels is None and source.take([]).shape == (0, 1, 8, 8)
