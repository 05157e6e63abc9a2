"""Mutants of predictions and model files: the preprocessing of training, and what a file says of itself."""

from tests.mutants.mutant import Mutant

TESTS = "tests/degan/trained/prediction/"

MUTANTS = (
    Mutant(
        "a model forgets the ranges of its training",
        "degan/data/preprocessing.py",
        "scales = dict(history.scales) if history else",
        "scales = {} if history else",
        TESTS + "test_predict.py::test_one_file_alone_is_scaled_and_turned_as_in_training",
    ),
    Mutant(
        "another folder is evaluated with its own scaling",
        "degan/data/folder/source.py",
        "scales = self._common.scales_of(file)",
        "scales = self._common.scales",
        TESTS + "test_formats.py::test_the_test_part_of_another_folder_is_scaled_as_in_training",
    ),
    Mutant(
        "a model forgets the digest of its classes",
        "degan/trained/describing.py",
        'classes_digest="" if class_names else',
        'classes_digest="" if not class_names else',
        TESTS + "test_class_names.py::test_the_same_classes_are_recognised_and_others_refused",
    ),
    Mutant(
        "a formula reaches the spreadsheet",
        "degan/trained/prediction/output.py",
        "[_quote(escape_cell(name)), cells",
        "[_quote(name), cells",
        TESTS + "test_predict.py::test_cells_stay_text",
    ),
)
