"""Every mode of Pillow becomes its colour, and what is transparent becomes white."""

import io
import struct
import zlib

import numpy as np
import pytest
from PIL import Image

from degan.data import pixels
from degan.data.custom import sample
from degan.data.folder import source
from degan.datasets import load
from tests.support.pictures import folder_of, found_in

LEVEL = 100
SCALES = {pixels.INTEGERS: pixels.Scale(0, 255), pixels.FLOATS: pixels.Scale(0, 255)}
# The value of a grey pixel in the modes to which Pillow does not convert from greyscale, or only approximately.
VALUES = {"1": 0, "LAB": (108, 128, 128), "La": (LEVEL, 255), "RGBa": (LEVEL, LEVEL, LEVEL, 255)}


def grey(mode):
    if mode in VALUES or mode.startswith("I;"):
        return Image.new(mode, (4, 4), VALUES.get(mode, LEVEL))
    return Image.new("L", (4, 4), LEVEL).convert(mode)


def stored(image, **options):
    image.save(file := io.BytesIO(), **options)
    return file


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("mode", Image.MODES)
def test_an_opaque_image_keeps_its_colour(mode, channels):
    found = pixels.to_pixels(grey(mode), channels, SCALES, 2)
    assert found.shape == (channels, 2, 2)
    np.testing.assert_allclose(found, 0 if mode == "1" else LEVEL, atol=1)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("mode", ["LA", "La", "P", "PA", "RGBA", "RGBa"])
def test_alpha_blends_with_white(mode, channels):
    rgba = Image.fromarray(np.array([[(0, 0, 0, alpha) for alpha in (0, 102, 255)]], np.uint8))
    image = rgba.convert("LA").convert(mode) if mode == "La" else rgba.convert(mode)
    if mode == "PA":
        image.putalpha(rgba.getchannel("A"))
    np.testing.assert_allclose(pixels.to_pixels(image, channels, {})[:, 0], [[255, 153, 0]] * channels, atol=1)
    np.testing.assert_allclose(sample.read(image).numbers[0, 0], [255, 153, 0], atol=1)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize(
    ("mode", "kind"), [*((mode, "PNG") for mode in ("1", "L", "I;16", "P", "RGB")), ("L", "GIF"), ("P", "GIF")]
)
def test_a_transparent_colour_becomes_white(mode, kind, channels):
    values = np.array([[0, LEVEL], [LEVEL, 0]], np.uint16 if mode == "I;16" else np.uint8)
    image = Image.fromarray(values).convert(mode)
    file = stored(image, format=kind, transparency=(0, 0, 0) if mode == "RGB" else 0)
    expected = np.where(values == 0, 255, 255 if mode == "1" else LEVEL)
    np.testing.assert_array_equal(pixels.decode(file, (channels, 2, 2), SCALES), [expected] * channels)


@pytest.mark.parametrize(("bits", "row"), [(2, b"\x60"), (4, b"\x5a")])
def test_a_transparent_grey_of_few_bits_becomes_white(bits, row):
    def chunk(name, content):
        return struct.pack(">I", len(content)) + name + content + struct.pack(">I", zlib.crc32(name + content))

    header = chunk(b"IHDR", struct.pack(">IIBBBBB", 2, 2, bits, 0, 0, 0, 0))
    body = chunk(b"tRNS", struct.pack(">H", (2**bits - 1) // 3)) + chunk(b"IDAT", zlib.compress(2 * (b"\0" + row)))
    file = io.BytesIO(b"\x89PNG\r\n\x1a\n" + header + body + chunk(b"IEND", b""))
    np.testing.assert_array_equal(pixels.decode(file, (1, 2, 2), {}), [[[255, 170]] * 2])


def test_a_folder_of_sprites_is_white_and_shares_no_cache_with_black_ones(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    (root := tmp_path / "sprites").mkdir()
    for number in range(4):
        sprite = Image.new("RGBA", (4, 4))
        sprite.putpixel((1, 1), (200, 9 * number, 0, 255))
        sprite.putpixel((2, 2), (200, 0, 0, 128))
        sprite.quantize(4).save(root / f"{number}.png")
    train = load(folder_of(root), 4, "train")
    assert train.compact([0])[0, :, 0, 0].tolist() == [255] * 3
    assert "transparent pixels become white" in found_in(root).warnings[0]

    key, digest = train.digest(), found_in(root).digest
    monkeypatch.setattr(source, "EXTRA_CHANNEL", "")
    assert train.digest() != key and found_in(root).digest == digest
