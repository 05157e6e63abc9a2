"""DICOM, NIfTI and .npz, on made-up files with known values and on those that pydicom and nibabel ship."""

import shutil
import sys
from pathlib import Path

import imagecodecs
import nibabel
import numpy as np
import pydicom
import pytest

from degan.data.folder.reading import Reading
from degan.datasets import load
from degan.errors import DataError
from degan.features.medical import dicom
from tests.support.pictures import everything, folder_of, found_in, labels_of, make, save_dicom, taken

DICOM = Path(pydicom.__file__).parent / "data" / "test_files"
NIFTI = Path(nibabel.__file__).parent / "tests" / "data"
RAMP = np.linspace(0, 1, 16).reshape(4, 4)


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def root(tmp_path):
    return tmp_path / "set"


def levels(samples):
    """Samples as grey levels from 0 to 255."""
    return ((samples + 1) * 127.5).round()


def in_both_parts(root, write, name="1.dcm"):
    for part in ("train", "test"):
        (root / part).mkdir(parents=True)
        write(root / part / name)
    return root


def shipped(root, file, name=None):
    return in_both_parts(root, lambda path: shutil.copy(file, path), name or file.name)


@pytest.mark.parametrize(
    ("stored", "fields", "settings", "expected"),
    [
        (4095 * RAMP, {"BitsStored": 12}, {}, RAMP),
        (65535 * RAMP, {}, {}, RAMP),
        (4095 * RAMP, {"BitsStored": 12, "PhotometricInterpretation": "MONOCHROME1"}, {}, 1 - RAMP),
        (4095 * RAMP, {"Modality": "CT", "RescaleSlope": 1, "RescaleIntercept": -1024}, {}, RAMP),
        (3000 * RAMP, {"WindowCenter": [750.5, 40], "WindowWidth": [1501, 400]}, {}, (2 * RAMP).clip(0, 1)),
        (3000 * RAMP, {"WindowCenter": "", "WindowWidth": "", "BitsStored": 12}, {}, RAMP * 3000 / 4095),
        (
            3000 * RAMP,
            {"WindowCenter": 1500, "WindowWidth": 3000, "VOILUTFunction": "SIGMOID"},
            {},
            1 / (1 + np.exp(-4 * (RAMP - 0.5))),
        ),
        (
            1500 * RAMP,
            {"RescaleSlope": 2, "RescaleIntercept": -1000, "WindowCenter": 40, "WindowWidth": 80},
            {"window": (-1000, 500)},
            (2 * RAMP).clip(0, 1),
        ),
    ],
    ids=["12 bits", "16 bits", "MONOCHROME1", "CT", "window", "empty window", "sigmoid", "declared window"],
)
def test_the_grey_levels_of_dicom(root, stored, fields, settings, expected):
    in_both_parts(root, lambda path: save_dicom(path, stored.round().astype(np.uint16), **fields))
    np.testing.assert_allclose(levels(taken(root, **settings))[0, 0], 255 * expected, atol=0.6)


@pytest.mark.parametrize(
    ("kind", "low", "high", "fields"),
    [
        (np.int8, -128, 127, {}),
        (np.int16, -512, 511, {"BitsStored": 10, "HighBit": 9}),
        (np.int16, -2048, 2047, {"BitsStored": 12, "HighBit": 11}),
        (np.int16, -2048, 2047, {"BitsStored": 12, "HighBit": 11, "RescaleSlope": 2.5, "RescaleIntercept": 100}),
        (np.int16, -300, 1200, {}),
        (np.int16, -32768, 32767, {}),
        (np.int16, -1024, 3071, {"Modality": "CT"}),
    ],
)
def test_signed_pixels_without_a_window(root, kind, low, high, fields):
    stored = (low + (high - low) * RAMP).round().astype(kind)
    in_both_parts(root, lambda path: save_dicom(path, stored, **fields))
    np.testing.assert_allclose(levels(taken(root))[0, 0], 255 * RAMP, atol=0.6)


CURVE = np.sqrt(np.linspace(0, 1, 4096))


def with_table(root, stored, descriptor, form, data):
    table = pydicom.Dataset()
    table.add_new("LUTDescriptor", "SS" if descriptor[1] < 0 else "US", descriptor)
    table.add_new("LUTData", form, data.tolist() if form == "US" else data.tobytes())
    return in_both_parts(root, lambda path: save_dicom(path, stored, VOILUTSequence=[table]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bits", "form", "data"),
    [
        (8, "US", (255 * CURVE).round().astype("<u2")),
        (8, "OW", (255 * CURVE).round().astype("<u2")),
        (8, "OW", (255 * CURVE).round().astype("u1")),
        (8, "US", (255 * CURVE).round().astype("u1").view("<u2")),
        (8, "OW", (65535 * CURVE).round().astype("<u2")),
        (16, "OW", (255 * CURVE).round().astype("<u2")),
        (12, "US", (4095 * CURVE).round().astype("<u2")),
        (16, "OW", (65535 * CURVE).round().astype("<u2")),
    ],
    ids=["in words", "in OW words", "packed", "packed US", "16 stated as 8", "8 stated as 16", "12 bits", "16 bits"],
)
@pytest.mark.parametrize("first", [100, -2048])
def test_a_voi_lut_of_any_form(root, bits, form, data, first):
    index = (4290 * RAMP - 90).round().astype(int)
    with_table(root, (index + first).astype(np.int16), [4096, first, bits], form, data)
    np.testing.assert_allclose(levels(taken(root))[0, 0], 255 * CURVE[index.clip(0, 4095)], atol=0.6)


def test_a_voi_lut_that_stays_below_white_is_applied_as_pydicom_does(root):
    with_table(root, (4095 * RAMP).astype(np.uint16), [4096, 0, 12], "US", (1500 * CURVE).astype(int))
    dataset = pydicom.dcmread(root / "train/1.dcm")
    shown = pydicom.pixels.apply_voi(dataset.pixel_array, dataset) / 4095
    np.testing.assert_allclose(levels(taken(root))[0, 0], 255 * shown, atol=0.6)


@pytest.fixture
def without_gpl(monkeypatch):
    """As in an installation without pylibjpeg-libjpeg."""
    for syntax in dicom.dicom_jpeg.DECODER_DEPENDENCIES:
        monkeypatch.delitem(pydicom.pixels.get_decoder(syntax)._available, "pylibjpeg", raising=False)


WAVES = np.outer(np.sin(np.arange(32) / 11), np.cos(np.arange(32) / 23))
ENCODERS = {
    "baseline": (50, 8, lambda values: imagecodecs.jpeg8_encode(values, level=100)),
    "extended": (51, 12, lambda values: imagecodecs.jpeg8_encode(values, level=100, bitspersample=12)),
    "P14": (57, 12, lambda values: imagecodecs.jpeg8_encode(values, lossless=True, predictor=6, bitspersample=12)),
    "SV1": (70, 12, lambda values: imagecodecs.jpeg8_encode(values, lossless=True, predictor=1, bitspersample=12)),
    "JPEG-LS": (80, 12, imagecodecs.jpegls_encode),
}


def compressed(root, name, end=None, is_signed=False):
    syntax, bits, encode = ENCODERS[name]
    values = ((2**bits - 1) * WAVES - is_signed * 2 ** (bits - 1)).round().astype(f"{'ui'[is_signed]}{1 + bits // 9}")
    dataset = pydicom.dcmread(save_dicom(root / "1.dcm", values, BitsStored=bits, HighBit=bits - 1))
    dataset.file_meta.TransferSyntaxUID = f"1.2.840.10008.1.2.4.{syntax}"
    dataset.PixelData = pydicom.encaps.encapsulate(
        [encode(values.view(f"u{values.itemsize}") % np.uint16(2**bits) if is_signed else values)[:end]]
    )
    return in_both_parts(root / "set", dataset.save_as)


@pytest.mark.parametrize("name", ENCODERS)
def test_every_jpeg_is_read_without_the_gpl_decoder(tmp_path, without_gpl, name):
    for end in (None, -2):
        samples = taken(compressed(tmp_path / str(end), name, end), size=32)
        np.testing.assert_allclose(levels(samples)[0, 0], 255 * WAVES, atol=1.6 if name == "baseline" else 0.6)
    with pytest.raises(DataError, match="1.dcm .*readable"):
        found_in(compressed(tmp_path / "cut", name, end=-40))


def test_signed_jpeg_ls_of_12_bits(root, without_gpl):
    # As pyjpegls encodes these values; imagecodecs writes 16 bits only.
    stream = "ffd8fff7000b0c0010001001011100ffda0008010100000000000000001f"
    stream += "fd81041084211111111103ff7fe040040820842108888888881fc0ffd900"
    values = np.array([-2048, 2047], np.int16).repeat(128).reshape(16, 16)
    dataset = pydicom.dcmread(save_dicom(root / "1.dcm", values, BitsStored=12, HighBit=11))
    dataset.file_meta.TransferSyntaxUID = pydicom.uid.JPEGLSLossless
    dataset.PixelData = pydicom.encaps.encapsulate([bytes.fromhex(stream)])
    np.testing.assert_array_equal(
        levels(taken(in_both_parts(root / "set", dataset.save_as), size=16))[0, 0], 255 * (values > 0)
    )


def test_signed_lossless_jpeg(root, without_gpl):
    samples = taken(compressed(root, "SV1", is_signed=True), size=32)
    np.testing.assert_allclose(levels(samples)[0, 0], 255 * WAVES, atol=0.6)


@pytest.mark.parametrize("name", ["jpeg_gdcm", "jls_lossy_line", "dcmtk_+eb+cr", "dcmtk_+eb+cy+n2", "jpeg_dcmtk"])
def test_colours_in_jpeg(without_gpl, name):
    ((image, _),) = dicom.images(DICOM / f"SC_rgb_{name}.dcm", {}, [0], Reading())
    expected = pydicom.dcmread(DICOM / "SC_rgb_rle.dcm").pixel_array
    np.testing.assert_allclose(image[5::10, 50], expected[5::10, 50], atol=8)


def test_without_a_jpeg_decoder_the_error_names_the_extra(root, without_gpl, monkeypatch):
    files = compressed(root, "SV1")
    monkeypatch.setitem(sys.modules, "imagecodecs", None)
    with pytest.raises(DataError, match=r"imagecodecs.*pip install .*imagecodecs"):
        found_in(files)


def test_an_enhanced_file_rescales_each_frame(root):
    def group(intercept):
        item, holder = pydicom.Dataset(), pydicom.Dataset()
        item.RescaleSlope, item.RescaleIntercept = 1, intercept
        holder.PixelValueTransformationSequence = [item]
        return holder

    frames = np.stack([1500 * RAMP, 1500 * RAMP + 500]).round().astype(np.uint16)
    groups = [group(-1000), group(-1500)]
    in_both_parts(root, lambda path: save_dicom(path, frames, PerFrameFunctionalGroupsSequence=groups))
    np.testing.assert_allclose(levels(taken(root, window=(-1000, 500)))[:, 0], [255 * RAMP] * 2, atol=0.6)


@pytest.mark.parametrize("kind", ["", "_RLE", "_jp2klossless", "_jpeg_ls_lossless", "_bigendian", "_implicit"])
def test_every_encoding_gives_what_pydicom_shows(root, kind):
    dataset = pydicom.dcmread(DICOM / "MR_small.dcm")
    shown = (pydicom.pixels.apply_voi_lut(dataset.pixel_array, dataset) + 2**15) / 257
    shipped(root, DICOM / f"MR_small{kind}.dcm")
    np.testing.assert_allclose(levels(taken(root, size=64))[0, 0], shown, atol=0.6)


@pytest.mark.parametrize(
    ("file", "name", "frames", "channels"),
    [
        ("CT_small.dcm", "IM000001", 1, 1),
        ("CT_small.dcm", "1.2.840.113619.2.55", 1, 1),
        ("CT_small.dcm", "SLICE.IMA", 1, 1),
        ("SC_rgb_rle_16bit_2frame.dcm", None, 2, 3),
        ("examples_palette.dcm", None, 1, 3),
        ("SC_rgb_jpeg_gdcm.dcm", None, 1, 3),
    ],
)
def test_files_as_archives_name_them(root, file, name, frames, channels):
    samples = taken(shipped(root, DICOM / file, name), size=16)
    assert samples.shape == (frames, channels, 16, 16) and samples.std() > 0.05


def test_reports_and_segmentations_are_counted_and_no_header_field_is_kept(root, tmp_path):
    shipped(root, DICOM / "CT_small.dcm")
    for name in ("test-SR.dcm", "liver_1frame.dcm", "dicomdirtests/DICOMDIR"):
        shutil.copy(DICOM / name, root / "train")
    found = found_in(root)
    assert found.train == (1,) and found.left_out["DICOM file that is not an image"][0] == 3
    kept = found.as_json().encode() + b"".join(file.read_bytes() for file in (tmp_path / "cache").rglob("*.msgpack"))
    assert b"1CT1" not in kept and b"CompressedSamples" not in kept


@pytest.mark.parametrize("cut", [0.01, 0.5, 0.99])
def test_a_training_file_that_was_cut_off_stops_before_the_first_step(root, cut):
    file = shipped(root, DICOM / "MR_small_implicit.dcm") / "train" / "MR_small_implicit.dcm"
    file.write_bytes(file.read_bytes()[: int(cut * file.stat().st_size)])
    with pytest.raises(DataError, match="train/MR_small_implicit.dcm .*readable.*--code"):
        found_in(root)


def test_without_the_extra_the_error_names_it(root, monkeypatch):
    shipped(root, DICOM / "CT_small.dcm")
    monkeypatch.setitem(sys.modules, "pydicom", None)
    dicom._pydicom.cache_clear()
    with pytest.raises(DataError, match=r"pip install .*pydicom.*nibabel"):
        found_in(root)


@pytest.mark.slow
def test_the_patients_of_headers_are_held_out_whole(root):
    for number in range(60):
        values = np.full((4, 4), number, np.uint8)
        save_dicom(root / "ab"[number % 2] / f"{number}.dcm", values, PatientID=f"P{number % 20}")
    train, test = ({int(path[2:-4]) % 20 for path in labels_of(folder_of(root), part)} for part in ("train", "test"))
    assert len(test) == 2 and not train & test
    assert "by patient (2 of 20)" in found_in(root).parts and "patient" not in found_in(root, group_by="none").parts


def test_the_folders_of_an_export_are_patients_and_no_classes(root):
    for number in range(12):
        path = root / f"Doe^Jane_{4700 + number // 2}" / "study" / f"IM{number}"
        save_dicom(path, np.full((4, 4), number, np.uint8), PatientID=str(4700 + number // 2))
    found = found_in(root)
    assert (found.classes, found.train, found.test) == (("all",), (10,), (2,))


def test_a_volume_gives_the_same_axial_slices_however_it_is_stored(tmp_path):
    volume = np.zeros((4, 4, 3), np.int16)
    volume[3, 3, 0], volume[0, 0, 1] = 4095, 4095  # right and anterior; left and posterior
    image = nibabel.Nifti1Image(volume, np.eye(4))
    expected = np.zeros((2, 1, 4, 4))
    expected[0, 0, 0, 0] = expected[1, 0, 3, 3] = 255
    for name, stored in (("a.nii", image), ("b.NII.GZ", image.as_reoriented([[2, -1], [0, 1], [1, -1]]))):
        root = in_both_parts(tmp_path / name, stored.to_filename, name)
        np.testing.assert_array_equal(levels(taken(root)), expected)
        assert found_in(root).left_out["blank slice"][0] == 2


def test_the_slices_of_a_volume_stay_in_one_part(root):
    root.mkdir()
    for name in ("anatomical.nii", "example4d.nii.gz", "functional.nii", "resampled_anat_moved.nii"):
        shutil.copy(NIFTI / name, root)
    train, test = (load(folder_of(root), 8, part) for part in ("train", "test"))
    assert len(test) and not {one.file for one in train.records} & {one.file for one in test.records}
    assert len(train) + len(test) >= 25 + 24 + 3 and np.isfinite(everything(train)).all()


@pytest.mark.parametrize(("shape", "slices", "channels"), [((8, 8), 1, 1), ((8, 8, 3), 1, 3), ((5, 8, 8), 5, 1)])
def test_an_archive_of_medmnist(root, shape, slices, channels):
    random, arrays = np.random.default_rng(0), {}
    for part, count in (("train", 6), ("val", 2), ("test", 3)):
        arrays[f"{part}_images"] = random.integers(0, 256, (count, *shape), np.uint8)
        arrays[f"{part}_labels"] = np.arange(count, dtype=np.uint8)[:, None] % 2
    root.mkdir()
    np.savez_compressed(root / "bloodmnist.npz", **arrays)
    for place in (root, root / "bloodmnist.npz"):
        found = found_in(place, classes=("normal", "ill", "rare"))
        assert (found.train, found.test) == ((3 * slices, 3 * slices, 0), (2 * slices, slices, 0))
        assert found.valid == (slices, slices, 0) and not found.left_out
    samples = levels(taken(root, "test", size=8)).transpose(0, 2, 3, 1)
    np.testing.assert_array_equal(samples, arrays["test_images"].reshape(-1, 8, 8, channels))
    assert taken(root, size=4, channels=3).shape == (6 * slices, 3, 4, 4)


@pytest.mark.parametrize(
    "arrays",
    [
        {"train_images": np.zeros((4, 8, 8), np.uint8), "train_labels": np.ones((4, 14))},
        {"weights": np.zeros(3)},
        {"images": np.array([None, 1])},
    ],
    ids=["several labels", "other arrays", "objects"],
)
def test_an_archive_that_cannot_be_read_names_the_way_by_code(tmp_path, arrays):
    np.savez(tmp_path / "set.npz", **arrays)
    with pytest.raises(DataError, match="--code"):
        found_in(tmp_path / "set.npz")


@pytest.mark.parametrize("parts", [("",), ("train/", "test/")])
def test_a_flat_folder_is_one_class(root, parts):
    found = found_in(make(root, *(f"{part}{number}.png" for part in parts for number in range(20))))
    assert found.classes == ("all",) and not found.warnings
    assert (found.train, found.test) == (((18,), (2,)) if len(parts) == 1 else ((20,), (20,)))


def test_folders_with_the_names_of_patients_or_subjects_are_no_classes(tmp_path):
    for number, name in enumerate(("Doe", "Roe", "Poe")):
        values = np.arange(32, dtype=np.uint16).reshape(2, 4, 4) + number
        save_dicom(tmp_path / f"pacs/{name} Jo/1.dcm", values, PatientID=f"7{number}", PatientName=f"{name.upper()}^JO")
        (tmp_path / f"bids/sub-{number}").mkdir(parents=True)
        nibabel.save(nibabel.Nifti1Image(values.T, np.eye(4)), tmp_path / f"bids/sub-{number}/sub-{number}_T1w.nii.gz")
    for found in (found_in(tmp_path / "pacs"), found_in(tmp_path / "bids")):
        assert (found.classes, found.train, found.test) == (("all",), (4,), (2,))


def test_the_labels_of_an_archive_are_not_guessed(tmp_path):
    file, labels = tmp_path / "set.npz", np.array([0] * 6 + [1] * 3)
    images = np.random.default_rng(0).integers(0, 256, (9, 4, 4), dtype=np.uint8)
    names = np.array(["Ödem".encode(), b"cat"])
    for arrays in ({"labels": labels, "class_names": np.array(["Ödem", "cat"])}, {"labels": names[labels]}):
        np.savez(file, images=images, **arrays)
        assert found_in(file, classes=("cat", "Ödem")).train == (2, 5)

    np.savez(file, images=images, labels=labels + 1, patient_id=labels)
    with pytest.raises(DataError, match="data.label_map"):
        found_in(file, classes=("cat", "dog"))
    assert "from patients" in found_in(file, label_map={1: "cat", 2: "dog"}).warnings[0]
