"""Mutants of predictions and model files: the preprocessing of training, and what a file says of itself."""

from tests.mutants.mutant import Mutant

TESTS = "tests/degan/prediction/"

MUTANTS = (
    Mutant(
        "a model forgets the ranges of its training",
        "degan/data/preprocessing.py",
        "scales = dict(history.scales) if history else",
        "scales = {} if history else",
        TESTS + "test_predict.py::test_one_file_alone_is_scaled_and_turned_as_in_training",
    ),
    Mutant(
        "new DICOM files are read as they are stored",
        "degan/prediction/samples.py",
        "Reading(self._steps.reading or LATEST,",
        "Reading(FIRST,",
        TESTS + "test_predict.py::test_one_file_alone_is_scaled_and_turned_as_in_training",
    ),
    Mutant(
        "a formula reaches the spreadsheet",
        "degan/prediction/output.py",
        "[_quote(escape_cell(name)), cells",
        "[_quote(name), cells",
        TESTS + "test_predict.py::test_cells_stay_text",
    ),
)
