"""Mutants of the guesses about a folder, and of what keeps trained images out of the test part."""

from tests.mutants.mutant import Mutant

GUESSES, OVERLAP = (f"tests/degan/data/test_{name}.py::" for name in ("guesses", "overlap"))
MASKS, PARTS, PATIENTS = (f"degan/data/folder/{name}.py" for name in ("masks", "parts", "patients"))

MUTANTS = (
    Mutant(
        "a class of photos is taken for masks",
        MASKS,
        "image_patterns.append(pattern)",
        "pass",
        GUESSES + "test_ordinary_images_with_the_names_of_masks_are_samples",
    ),
    Mutant(
        "an ID that all files share is a patient",
        PATIENTS,
        "if len(values) == 1))",
        "if len(values) == 0))",
        GUESSES + "test_an_id_that_names_no_patient_gives_way_to_the_study",
    ),
    Mutant(
        "copies are held out apart",
        "degan/data/train_test.py",
        "yield unit, samples.joined(groups)",
        "yield unit, groups",
        OVERLAP + "test_copies_are_held_out_together",
    ),
    Mutant(
        "a warm start forgets the runs before the last one",
        "degan/data/history.py",
        "digests.union(self.inherited, ",
        "digests.union(",
        OVERLAP + "test_what_any_earlier_run_of_a_chain_has_trained_on_is_not_held_out",
    ),
    Mutant(
        "a warm start knows trained images by their files alone",
        "degan/data/train_test.py",
        "if pixels in known)",
        "if False)",
        OVERLAP + "test_a_second_export_of_trained_images_is_not_held_out",
    ),
)
