"""Mutants of DICOM and NIfTI: ranges, geometry, the types of images, and the rules of stored runs."""

from tests.mutants.mutant import Mutant

FORMATS = "tests/degan/data/test_formats.py::"
TESTS = "tests/degan/features/medical/test_medical.py::"
CHECK = "degan/data/folder/check.py"
MEDICAL = "degan/data/folder/header_rules.py"
DICOM, GEOMETRY, NIFTI = (f"degan/features/medical/{name}.py" for name in ("dicom", "geometry", "nifti"))

MUTANTS = (
    Mutant(
        "signed pixels have the range of unsigned ones",
        DICOM,
        'lowest = -(2 ** (bits - 1)) if dataset.get("PixelRepresentation") else 0',
        "lowest = 0",
        FORMATS + "test_signed_pixels_without_a_window",
    ),
    Mutant(
        "a VOI LUT repeats its first 256 entries",
        DICOM,
        "(frame - first).clip(0, count - 1)",
        "(frame - first).clip(0, count - 1) % 256",
        FORMATS + "test_a_voi_lut_of_any_form",
    ),
    Mutant(
        "a site ignores the window of its CT",
        MEDICAL,
        "len(windows) > 1 or is_uncompared",
        "len(windows) > 1 or isinstance(data.split, Own)",
        TESTS + "test_a_site_takes_the_window_that_its_files_share",
    ),
    Mutant(
        "a transposed slice keeps the aspect of its pixels",
        GEOMETRY,
        "1 / aspect if is_transposed else aspect",
        "aspect",
        TESTS + "test_a_disc_in_dicom_is_a_disc",
    ),
    Mutant(
        "NIfTI has the axes of DICOM",
        NIFTI,
        "* (-1, -1, 1)",
        "* (1, 1, 1)",
        TESTS + "test_an_oblique_scan_is_turned_as_nibabel_turns_it",
    ),
    Mutant(
        "converted radiographs are left out beside others",
        MEDICAL,
        "if main != ACQUIRED:",
        "if True:",
        TESTS + "test_converted_images_are_samples",
    ),
    Mutant(
        "all reading rules share a cache",
        CHECK,
        "{reading}:",
        "",
        TESTS + "test_the_cache_keeps_the_planes_apart",
    ),
)
