"""Orientation, spacing, the range of CT, and the types of images, in DICOM and NIfTI alike."""

import itertools
import shutil

import nibabel
import numpy as np
import pytest
from pydicom import Dataset, uid

from degan.data import readiness
from degan.datasets import dataset, load
from degan.errors import DataError
from degan.settings.schema.data import Own
from degan.storage.artifacts.rebuilding import load_settings
from tests.degan.data.test_check import aged
from tests.degan.data.test_formats import NIFTI, RAMP, in_both_parts, levels
from tests.degan.data.test_growth import Site
from tests.degan.data.test_recorded import recorded
from tests.support.pictures import everything, folder_of, found_in, labels_of, make, save_dicom, taken

# A patient, by the voxels' distances to the right, to anterior and to superior.
BODY = np.random.default_rng(0).integers(0, 256, (4, 4, 4), dtype=np.uint8)
# Its slices as radiologists see them.
SHOWN = {
    "axial": np.stack([BODY[::-1, ::-1, z].T for z in range(4)]),
    "coronal": np.stack([BODY[::-1, y, ::-1].T for y in (3, 2, 1, 0)]),
    "sagittal": np.stack([BODY[x, ::-1, ::-1].T for x in (3, 2, 1, 0)]),
}
NORMALS = {"sagittal": 0, "coronal": 1, "axial": 2}
STORAGES = [
    np.array([axes, signs]).T
    for axes in itertools.permutations(range(3))
    for signs in itertools.product((1, -1), repeat=3)
]
SLICE = {"SOPClassUID": uid.CTImageStorage, "Modality": "CT", "ImageType": ["ORIGINAL", "PRIMARY", "AXIAL"]}
LOCALISER = SLICE | {"ImageType": ["ORIGINAL", "PRIMARY", "LOCALIZER"]}
SCREEN = SLICE | {"ImageType": ["DERIVED", "SECONDARY", "SCREEN SAVE"]}
CAPTURE = {"SOPClassUID": uid.SecondaryCaptureImageStorage, "Modality": "CT", "ImageType": ["DERIVED", "SECONDARY"]}
XRAY = {"SOPClassUID": uid.ComputedRadiographyImageStorage, "Modality": "CR"}


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def root(tmp_path):
    return tmp_path / "set"


def item(**fields):
    made = Dataset()
    made.update(fields)
    return made


def scan(plane, storage, thickness=3.0):
    """The patient, acquired in a plane, and stored with these axes and signs."""
    spacing = np.ones(4)
    spacing[NORMALS[plane]] = thickness
    return nibabel.Nifti1Image(BODY, np.diag(spacing)).as_reoriented(storage)


def as_dicom(image):
    """The frames along the last axis of a NIfTI image, and their directions and spacing (PS3.3 C.7.6.2.1.1)."""
    steps = np.diag([-1, -1, 1]) @ image.affine[:3, :2]
    lengths = np.linalg.norm(steps, axis=0)
    directions = (steps / lengths).T.ravel().round(6).tolist()
    return np.ascontiguousarray(np.asarray(image.dataobj).T), directions, lengths[::-1].round(6).tolist()


def shown(root, **settings):
    return levels(taken(root, **settings))[:, 0]


def unordered(slices):
    return sorted(np.asarray(slices, dtype=int).tolist())


# --- orientation and spacing ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("plane", SHOWN)
def test_a_scan_is_shown_alike_in_every_format_position_and_number_of_slices(tmp_path, plane):
    for number, storage in enumerate(STORAGES):
        image, across = scan(plane, storage), storage[NORMALS[plane], 0]
        if across != 2 and number % 5:
            continue
        whole = in_both_parts(tmp_path / f"{number}/volume", image.to_filename, "1.nii")
        np.testing.assert_array_equal(shown(whole), SHOWN[plane])

        first = SHOWN[plane][0 if (storage[NORMALS[plane], 1] > 0) == (plane == "axial") else -1]
        one = image.slicer[tuple(slice(1) if axis == across else slice(None) for axis in range(3))]
        np.testing.assert_array_equal(
            shown(in_both_parts(tmp_path / f"{number}/one", one.to_filename, "1.nii")), [first]
        )
        if across != 2:
            continue

        frames, directions, _ = as_dicom(image)
        group = item(PlaneOrientationSequence=[item(ImageOrientationPatient=directions)])
        detector = item(ImageOrientationPatient=directions)
        files = {
            "single": (frames[0], {"ImageOrientationPatient": directions}),
            "multi": (frames, {"ImageOrientationPatient": directions}),
            "shared": (frames, {"SharedFunctionalGroupsSequence": [group]}),
            "each": (frames, {"PerFrameFunctionalGroupsSequence": [group] * 4}),
            "spect": (frames, {"ImageType": ["A", "B", "RECON TOMO"], "DetectorInformationSequence": [detector]}),
        }
        for name, (values, fields) in files.items():
            for part in ("train", "test"):
                save_dicom(tmp_path / f"{number}/{name}/{part}/1.dcm", values, **fields)
            expected = [first] if name == "single" else SHOWN[plane]
            assert unordered(shown(tmp_path / f"{number}/{name}")) == unordered(expected), (name, directions)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_an_oblique_scan_is_turned_as_nibabel_turns_it(tmp_path, seed):
    random = np.random.default_rng(seed)
    tilt = nibabel.affines.from_matvec(nibabel.eulerangles.euler2mat(*random.uniform(-0.4, 0.4, 3)))
    image = nibabel.Nifti1Image(BODY, tilt @ scan("axial", STORAGES[random.integers(8) + 16 * (seed % 2)]).affine)
    expected = np.asarray(nibabel.as_closest_canonical(image).dataobj)[::-1, ::-1].T
    np.testing.assert_array_equal(shown(in_both_parts(tmp_path / "nifti", image.to_filename, "1.nii")), expected)

    frames, directions, _ = as_dicom(image)
    in_both_parts(tmp_path / "dicom", lambda path: save_dicom(path, frames, ImageOrientationPatient=directions))
    assert unordered(shown(tmp_path / "dicom")) == unordered(expected)


def test_a_real_volume_gives_the_canonical_axial_slices(root):
    image = nibabel.load(NIFTI / "anatomical.nii")
    values = np.asarray(nibabel.as_closest_canonical(image).dataobj)[::-1, ::-1].T[:, 4:-4]
    in_both_parts(root, lambda path: shutil.copy(NIFTI / "anatomical.nii", path), "1.nii")
    np.testing.assert_allclose(shown(root, size=33, window=(0, 25500)), values.clip(0, 25500) / 100, atol=0.51)


@pytest.mark.parametrize("plane", [None, *SHOWN])
def test_thin_slices_are_axial_unless_the_plane_is_set(root, plane):
    in_both_parts(root, scan("sagittal", STORAGES[29], thickness=1).to_filename, "1.nii")
    np.testing.assert_array_equal(shown(root, plane=plane), SHOWN[plane or "axial"])


def test_the_cache_keeps_the_planes_apart(root):
    in_both_parts(root, nibabel.Nifti1Image(BODY[:, :3, :2], np.eye(4)).to_filename, "1.nii")
    aged(root)
    assert [found_in(root, plane=plane).train for plane in SHOWN] == [(2,), (3,), (4,)]


def test_a_few_thin_slices_stay_in_their_plane(root):
    slab = np.kron(BODY[2:], np.ones((1, 2, 2), np.uint8))
    in_both_parts(root, nibabel.Nifti1Image(slab, np.eye(4)).to_filename, "1.nii")
    np.testing.assert_array_equal(shown(root, size=8)[:, ::2, ::2], SHOWN["sagittal"][:2])


def ball(*spacing):
    """A ball of 32 mm in a box of 64 x 96 (x 64) mm."""
    axes = [np.arange(step / 2, side, step) - side / 2 for step, side in zip(spacing, (64, 96, 64), strict=False)]
    return (255 * (sum(axis**2 for axis in np.meshgrid(*axes, indexing="ij")) < 16**2)).astype(np.uint8)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "fields"),
    [
        (ball(2, 1), {"PixelSpacing": [2, 1]}),
        (ball(1, 2), {"PixelSpacing": [1, 2], "ImagerPixelSpacing": [1, 1]}),
        (ball(2, 1), {"PixelSpacing": [2, 1], "ImageOrientationPatient": [0, 1, 0, 1, 0, 0]}),
        (ball(2, 1), {"ImagerPixelSpacing": [0.2, 0.1]}),
        (ball(1, 2), {"PixelAspectRatio": [1, 2]}),
        (ball(2, 1), {"SharedFunctionalGroupsSequence": [item(PixelMeasuresSequence=[item(PixelSpacing=[2, 1])])]}),
        (ball(1, 1), {"PixelSpacing": [0, 1], "ImageOrientationPatient": [0] * 6}),
        (ball(1, 1), {"PixelSpacing": 2, "ImageOrientationPatient": ""}),
    ],
)
def test_a_disc_in_dicom_is_a_disc(root, values, fields):
    in_both_parts(root, lambda path: save_dicom(path, values, **fields))
    (image,) = shown(root, size=32) > 127
    assert (image.any(0).sum(), image.any(1).sum()) == (16, 16) and sorted(found_in(root).sizes[0]) == [64, 96]


@pytest.mark.slow
@pytest.mark.parametrize("plane", [None, *SHOWN])
@pytest.mark.parametrize("spacing", [(4, 1, 1), (1, 2, 1), (1, 2, 2)])
def test_a_ball_in_nifti_is_a_disc(root, spacing, plane):
    in_both_parts(root, nibabel.Nifti1Image(ball(*spacing), np.diag([*spacing, 1])).to_filename, "1.nii")
    image = max(shown(root, size=32, plane=plane) > 127, key=np.sum)
    assert (image.any(0).sum(), image.any(1).sum()) == (16, 16)


def test_a_two_dimensional_nifti_file_needs_no_third_direction(root):
    image = nibabel.Nifti1Image(BODY[:, :, 0], None)
    image.header.set_sform(np.diag([1, 1, 0, 1]), code=1)
    np.testing.assert_array_equal(shown(in_both_parts(root, image.to_filename, "1.nii")), SHOWN["axial"][:1])


def test_mixed_planes_are_told_and_the_setting_selects_one(root):
    for number in range(6):
        directions = [1, 0, 0, 0, 1, 0] if number < 4 else [1, 0, 0, 0, 0, -1]
        save_dicom(root / f"{number}.dcm", BODY[0] + number, ImageOrientationPatient=directions)
    assert "(4 axial, 2 coronal); data.plane" in found_in(root).warnings[0]
    found = found_in(root, plane="axial")
    assert (found.train, found.test, found.warnings) == ((3,), (1,), ())
    assert found.left_out == {"image of another plane than data.plane": (2, "4.dcm")}
    with pytest.raises(DataError, match="data.plane"):
        found_in(root, plane="sagittal")


# --- values ---------------------------------------------------------------------------------------

UNITS = (1500 * RAMP - 1000).round().astype(np.int16)
LUNG, SOFT = {"WindowCenter": -600, "WindowWidth": 1500}, {"WindowCenter": 40, "WindowWidth": 400}


def scaled(low, high):
    return 255 * ((UNITS - low) / (high - low)).clip(0, 1)


@pytest.mark.slow
def test_sites_map_ct_alike_whatever_their_files_ask_for(tmp_path):
    window = -200, 300
    table = item(LUTDescriptor=[2, 0, 16])
    table.add_new("LUTData", "US", [0, 65535])
    writers = {
        "lung.dcm": lambda path: save_dicom(path, UNITS, **SLICE, **LUNG),
        "sigmoid.dcm": lambda path: save_dicom(path, UNITS, **SLICE, **SOFT, VOILUTFunction="SIGMOID"),
        "table.dcm": lambda path: save_dicom(path, UNITS, **SLICE, VOILUTSequence=[table]),
        "plain.dcm": lambda path: save_dicom(path, (UNITS + 1024).astype(np.uint16), **SLICE, RescaleIntercept=-1024),
        "volume.nii": nibabel.Nifti1Image(UNITS.T, np.diag([-1, -1, 1, 1])).to_filename,
    }
    for name, write in writers.items():
        site = in_both_parts(tmp_path / name, write, name)
        expected = scaled(*window)
        np.testing.assert_allclose(shown(site, split=Own(), window=window)[0], expected, atol=0.51, err_msg=name)
    assert not of_values(tmp_path / "lung.dcm", split=Own(), window=window)


def test_a_site_takes_the_window_that_its_files_share(root):
    in_both_parts(root, lambda path: save_dicom(path, UNITS, **SLICE, **SOFT))
    np.testing.assert_array_equal(shown(root, split=Own()), shown(root))
    assert not of_values(root, split=Own())


def of_values(root, **settings):
    """The warnings, except that `in_both_parts` has written one file twice."""
    return [text for text in found_in(root, **settings).warnings if "are copies" not in text]


def test_one_dataset_keeps_its_one_window_and_has_one_range_for_several(root):
    in_both_parts(root, lambda path: save_dicom(path, UNITS, **SLICE, **SOFT))
    np.testing.assert_allclose(shown(root)[0], scaled(-160, 239), atol=0.51)
    assert not of_values(root)

    save_dicom(root / "train/2.dcm", UNITS, **SLICE, **LUNG)
    save_dicom(root / "train/3.dcm", UNITS, **SLICE | {"Modality": "MR"}, **SOFT)
    save_dicom(root / "train/4.dcm", UNITS, **SLICE, **SOFT, RescaleType="MGML")
    np.testing.assert_allclose(shown(root), [scaled(-1024, 3071)] * 2 + [scaled(-160, 239)] * 2, atol=0.51)
    assert "CT, -1024 to 3071 becomes -1 to 1 (3 images)" in found_in(root).values
    assert "data.window" in of_values(root)[0]


# --- types of images ------------------------------------------------------------------------------


def export(root, *types, patients=range(10)):
    """For each patient one file of each type, in one of two classes."""
    for patient, (number, fields) in itertools.product(patients, enumerate(types)):
        values = np.random.default_rng([patient, number]).integers(-200, 200, (4, 4), dtype=np.int16)
        save_dicom(root / "ab"[patient % 2] / f"{patient}-{number}", values, **{"PatientID": f"P{patient}"} | fields)
    return root


def types_in(root, **settings):
    """The numbers of the types that are samples."""
    return {int(path[-1]) for part in ("train", "test") for path in labels_of(folder_of(root, **settings), part)}


@pytest.mark.slow
def test_an_export_gives_its_slices_and_the_setting_takes_the_others(root):
    colour = CAPTURE | {"SOPClassUID": uid.MultiFrameTrueColorSecondaryCaptureImageStorage}
    segmentation = {"SOPClassUID": uid.SegmentationStorage, "Modality": "CT"}
    found = found_in(export(root, SLICE | SOFT, LOCALISER | LUNG, SCREEN, CAPTURE, colour, segmentation))
    assert {reason: count for reason, (count, _) in found.left_out.items()} == {
        "localiser": 10,
        "dose screen or other screen capture": 10,
        "secondary capture": 20,
        "DICOM file that is not an image": 10,
    }
    assert types_in(root) == {0} and not found.warnings and found.scales == {"CT": "-160 to 239"}
    for name, expected in (("localisers", {0, 1}), ("screens", {0, 2}), ("secondary_captures", {0, 3, 4})):
        assert types_in(root, extra_images=(name,)) == expected


def test_the_validation_part_has_no_localisers_either(root):
    for part, patients in (("train", range(4)), ("valid", range(4, 6)), ("test", range(6, 8))):
        export(root / part, SLICE, LOCALISER, CAPTURE, patients=patients)
    whole = dataset(folder_of(root))
    assert [one.file.path for one in whole.valid.records] == ["valid/a/4-0", "valid/b/5-0"]
    assert whole.left_out["localiser"][0] == 8


@pytest.mark.slow
def test_converted_images_are_samples(root):
    found = found_in(export(root, CAPTURE | {"Modality": "CR"}, SCREEN))
    assert types_in(root) == {0} and sum(found.train + found.test) == 10 and not found.warnings

    # Beside radiographs of other patients too, but not beside their own.
    found = found_in(export(root, XRAY, CAPTURE, patients=range(10, 20)))
    assert types_in(root) == {0} and sum(found.train + found.test) == 20
    assert found.left_out["secondary capture"][0] == 10 and "data.extra_images" in found.warnings[0]
    assert not found_in(root, extra_images=("secondary_captures",), window=(-200, 200)).warnings


@pytest.mark.slow
def test_captures_beside_slices_are_left_out_whoever_they_name(root):
    found = found_in(export(root, SLICE, CAPTURE | {"PatientID": "other"}))
    assert types_in(root) == {0} and "data.extra_images: [secondary_captures]" in found.warnings[0]


def test_captures_beside_ordinary_images_are_samples(root):
    make(export(root, CAPTURE, LOCALISER), "a/1.png", "b/1.png")
    found = found_in(root)
    assert sum(found.train + found.test) == 12 and list(found.left_out) == ["localiser"]


@pytest.mark.slow
def test_a_dataset_of_localisers_trains_with_a_warning(root):
    assert types_in(export(root, LOCALISER | SOFT, SCREEN)) == {0}
    assert "data.extra_images: [localisers]" in found_in(root).warnings[0]
    assert not found_in(root, extra_images=("localisers",)).warnings


def test_label_maps_are_masks_whatever_their_names_and_their_folder_is_no_class(root):
    for name, number in itertools.product(("drawn", "ill", "normal"), range(2)):
        image = nibabel.Nifti1Image(BODY + number + len(name), np.eye(4))
        image.header.set_intent("label" if name == "drawn" else "none")
        (root / name).mkdir(parents=True, exist_ok=True)
        image.to_filename(root / name / f"{number}.nii.gz")
    found = found_in(root)
    assert (found.classes, found.train, found.test) == (("ill", "normal"), (4, 4), (4, 4))
    assert found.left_out == {"mask by its header": (2, "drawn/0.nii.gz")}
    assert all(path.startswith(name) for path, name in labels_of(folder_of(root), "train").items())
    assert found_in(root, extra_images=("masks",)).classes == ("drawn", "ill", "normal")


# --- stored runs ----------------------------------------------------------------------------------


def test_a_stored_run_keeps_its_windows_and_its_plane(root):
    for part in ("train", "test"):
        save_dicom(root / part / "1.dcm", UNITS, **SLICE, **SOFT, PatientID=part)
        save_dicom(root / part / "2.dcm", UNITS, **LOCALISER, **LUNG, PatientID=part)
        scan("sagittal", STORAGES[0]).to_filename(root / part / "3.nii")
    names = {"1.dcm": 1, "2.dcm": 1, "3.nii": 4}
    samples = [(f"{part}/{name}", "all", part == "test") for part in ("train", "test") for name in names]
    data = recorded(root, samples, frames={path: names[path.partition("/")[2]] for path, _, _ in samples})

    # A new run on the same files fills the cache.
    aged(root)
    assert len(shown(root)) == 5
    expected = [scaled(-160, 239), scaled(-1350, 149), *SHOWN["axial"]]
    np.testing.assert_allclose(levels(everything(load(data, 4, "train")))[:, 0], expected, atol=0.51)


@pytest.mark.slow
def test_a_new_run_keeps_its_rules_and_its_range_of_ct(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    shutil.rmtree(site.root)
    for part in ("train", "test"):
        save_dicom(site.root / part / "1.dcm", UNITS, **SLICE, **SOFT, ImageOrientationPatient=[-1, 0, 0, 0, -1, 0])
    assert site.train()[0] == 0
    save_dicom(site.root / "train/2.dcm", UNITS, **SLICE, **LUNG)
    assert site.train(4)[0] == 0
    samples = levels(everything(load(load_settings(site.run).data, 4, "train")))[:, 0]
    np.testing.assert_allclose(samples, [scaled(-160, 239)[::-1, ::-1], scaled(-160, 239)], atol=0.51)


def test_ct_in_another_unit_does_not_get_the_hounsfield_range_silently(root):
    in_both_parts(root, lambda path: save_dicom(path, UNITS, **SLICE, RescaleType="Z_EFF"))
    (problem,) = found_in(root).unsettled
    assert problem.startswith("2 CT files") and "data.window" in problem
    np.testing.assert_allclose(shown(root, window=(0, 20))[0], scaled(0, 20), atol=0.51)
    assert not of_values(root, window=(0, 20))

    save_dicom(root / "train/2.dcm", UNITS, **SLICE, RescaleType="US")
    assert "share data.window" in of_values(root, window=(0, 20))[0]
    shutil.rmtree(root)
    in_both_parts(root, lambda path: save_dicom(path, UNITS, **SLICE, RescaleType="ug/cm3"))
    assert found_in(root).unsettled[0].startswith("2 CT files")


@pytest.mark.slow
def test_a_stored_run_keeps_the_hounsfield_range_of_another_unit(tmp_path, capsys, monkeypatch):
    site = Site(tmp_path, capsys)
    shutil.rmtree(site.root)
    in_both_parts(site.root, lambda path: save_dicom(path, UNITS, **SLICE, RescaleType="MGML"))
    with monkeypatch.context() as patch:
        patch.setattr(readiness, "check", lambda *arguments: None)
        assert site.train()[0] == 0
    site.as_unchecked()

    code, said = site.train(4)
    assert code == 0 and "RescaleType is not HU" in said
    samples = everything(load(load_settings(site.run).data, 4, "train"))
    np.testing.assert_allclose(levels(samples)[0, 0], scaled(-1024, 3071), atol=0.51)
