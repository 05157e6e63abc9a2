"""Mutants of a script's files."""

from tests.mutants.mutant import Mutant

FILES = "tests/degan/features/script/test_worker_files.py::"
RELOADS = FILES + "test_each_worker_reloads_its_own_checkpoints_and_none_is_lost"

MUTANTS = (
    Mutant(
        "the workers of a script share the current folder",
        "degan/features/script/files/guard.py",
        "    os.chdir(own.files)\n",
        "",
        FILES + "test_downloads_and_caches_are_built_by_each_worker_and_kept_once",
    ),
    Mutant(
        "every worker writes an absolute path in place",
        "degan/features/script/files/layout.py",
        "return self.owner(place) in (worker, None)",
        "return True",
        RELOADS,
    ),
    Mutant(
        "different files of two workers count as one",
        "degan/features/script/files/publishing.py",
        "return filecmp.cmp(one, other, shallow=False)",
        "return True",
        RELOADS,
    ),
    Mutant(
        "a worker removes another worker's checkpoint",
        "degan/features/script/files/view.py",
        "if path != place or not self.is_others(place):",
        "if True:",
        RELOADS,
    ),
    Mutant(
        "save_joint saves the site's own model",
        "degan/features/script/files/joint.py",
        "if loop is None or not has_peers:",
        "if True:",
        "tests/degan/features/script/test_save_joint.py::test_each_round_is_saved_and_the_training_is_unchanged",
    ),
)
