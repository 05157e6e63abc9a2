"""Mutants of the data of sites: the declaration, DICOM, the hold-out, growth and initial weights."""

from tests.mutants.mutant import Mutant

DECLARED, FORMATS, GROWTH, HOLDOUT = (
    f"tests/degan/data/test_{name}.py::" for name in ("declared", "formats", "growth", "holdout")
)
SPLITTER = "degan/data/train_test.py"

MUTANTS = (
    Mutant(
        "a site sends the names of its folders",
        "degan/training/init/class_digest.py",
        "{digest[:16]} (declare",
        "{names} (declare",
        DECLARED + "test_without_a_declaration_an_empty_folder_is_a_class_and_no_name_is_sent",
    ),
    Mutant(
        "DICOM is not rescaled",
        "degan/features/medical/dicom.py",
        "frame.astype(np.float64) * slope + intercept",
        "frame.astype(np.float64)",
        FORMATS + "test_the_grey_levels_of_dicom",
    ),
    Mutant(
        "the hold-out ignores patients",
        SPLITTER,
        '[("patient", samples.groups)]',
        '[("patient", samples.files)]',
        HOLDOUT + "test_no_patient_is_in_both_parts",
    ),
    Mutant(
        "earlier test images may be trained on",
        SPLITTER,
        "None if entry is None else entry.is_test",
        "None",
        GROWTH + "test_earlier_images_keep_their_part",
    ),
    Mutant(
        "a run without a history is read like a new one",
        "degan/data/folder/source.py",
        " or unrecorded_folders.own_history(root, formats, data)",
        "",
        GROWTH + "test_a_run_without_a_history_keeps_its_samples",
    ),
    Mutant(
        "the initial weights are not loaded",
        "degan/training/init/initial_weights.py",
        "module.load_state_dict(compatible, strict=False)",
        "pass",
        GROWTH + "test_a_new_run_starts_from_earlier_weights",
    ),
    Mutant(
        "a column that numbers the rows names the images",
        "degan/data/folder/conventions.py",
        '_VAGUE_FILE_HEADERS = ("id", "name")',
        "_VAGUE_FILE_HEADERS = ()",
        HOLDOUT + "test_lists_of_other_programs_give_each_image_its_label",
    ),
    Mutant(
        "a training image that returns may be tested",
        "degan/data/history.py",
        "entry or removed.get(content)",
        "entry",
        GROWTH + "test_images_that_return_keep_their_part",
    ),
)
