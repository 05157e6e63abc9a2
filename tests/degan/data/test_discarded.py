"""Every reader announces a crop, and a channel that it drops."""

import imagecodecs
import nibabel
import numpy as np
import pytest
from PIL import Image

from degan.data.custom.source import build_data_set
from degan.data.discarded import EXTRA_CHANNEL, GREYED, NARROWED
from degan.data.proportions import FITTED
from degan.settings.schema.data import Data
from tests.support.pictures import found_in, save_dicom

COUNT = 12
CROPPED = FITTED["crop"]


def noise(*shape: int, dtype: str = "uint8") -> np.ndarray:
    return np.random.default_rng(0).integers(0, np.iinfo(dtype).max, (COUNT, *shape), dtype)


def announced(warnings) -> set[str]:
    return {loss for loss in (CROPPED, EXTRA_CHANNEL, GREYED, NARROWED) if any(loss in one for one in warnings)}


def by_pillow(path, values):
    Image.fromarray(values).save(path)


def as_cmyk(path, values):
    Image.frombytes("CMYK", values.shape[:2], values.tobytes()).save(path)


def as_nifti(path, values):
    colours = values.view([(band, "u1") for band in "RGBA"]) if values.ndim == 3 else values[..., None]
    nibabel.save(nibabel.Nifti1Image(colours, np.eye(4)), path)


ARRAYS = [
    (noise(8, 8), {}, set()),
    (noise(8, 8, 3), {}, set()),
    (noise(8, 24), {}, {CROPPED}),
    (noise(9, 8, 4), {}, {CROPPED, EXTRA_CHANNEL}),
    (noise(8, 8, 3), {"channels": 1}, {GREYED}),
    (noise(8, 8, 4, dtype="uint16"), {}, {EXTRA_CHANNEL}),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "write", "images", "settings", "expected"),
    [
        *(("png", by_pillow, *case) for case in ARRAYS[:-1]),
        ("png", by_pillow, noise(8, 8, 2), {}, {EXTRA_CHANNEL}),
        ("png", by_pillow, noise(8, 8, dtype="uint16"), {}, set()),
        ("png", imagecodecs.imwrite, noise(8, 8, 3, dtype="uint16"), {}, {NARROWED}),
        ("tif", imagecodecs.imwrite, noise(8, 8, 3, dtype="uint16"), {}, {NARROWED}),
        ("tif", as_cmyk, noise(8, 8, 4), {}, set()),
        ("dcm", save_dicom, noise(8, 16), {}, {CROPPED}),
        ("dcm", lambda path, values: save_dicom(path, values, PixelSpacing=[2, 1]), noise(8, 16), {}, set()),
        ("dcm", lambda path, values: save_dicom(path, values, PixelSpacing=[2, 1]), noise(8, 8), {}, {CROPPED}),
        ("nii", as_nifti, noise(8, 16), {}, {CROPPED}),
        ("nii", as_nifti, noise(8, 8, 4), {}, {EXTRA_CHANNEL}),
    ],
)
def test_a_folder(suffix, write, images, settings, expected, tmp_path):
    for number, image in enumerate(images):
        write(tmp_path / f"{number}.{suffix}", image)
    assert announced(found_in(tmp_path, **settings).warnings) == expected


@pytest.mark.parametrize(("images", "settings", "expected"), ARRAYS)
def test_an_archive_and_a_custom_dataset(images, settings, expected, tmp_path):
    np.savez(tmp_path / "all.npz", images=images)
    assert announced(found_in(tmp_path, **settings).warnings) == expected
    assert announced(build_data_set([list(images)], Data(name="own", size=8, **settings)).warnings) == expected
    assert announced(build_data_set([list(images)], Data(name="own", **settings)).warnings) == expected - {CROPPED}


def test_the_warning_counts_the_images_and_the_largest_loss(tmp_path):
    for number, image in enumerate(noise(32, 96)):
        by_pillow(tmp_path / f"{number}.png", image[:, : (96, 40, 32)[min(number, 2)]])
    (warning,) = found_in(tmp_path).warnings
    assert warning.startswith("2 of 12 images") and "67% at 96 x 32" in warning
