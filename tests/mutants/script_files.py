"""Mutants of a script's files."""

from tests.mutants.mutant import Mutant

FILES = "tests/degan/features/script/test_worker_files.py::"
MENDING = "tests/degan/features/script/test_mending.py::"
RELOADS = FILES + "test_each_worker_reloads_its_own_checkpoints_and_none_is_lost"

MUTANTS = (
    Mutant(
        "every worker writes in place",
        "degan/features/script/files/view.py",
        "if access is Access.REPLACE and not self._may_destroy(place):",
        "if False:",
        RELOADS,
    ),
    Mutant(
        "a worker removes another worker's checkpoint",
        "degan/features/script/files/view.py",
        "        if self._may_remove(place, takes_signal):\n",
        "        if True:\n",
        FILES + "test_a_worker_that_clears_old_checkpoints_spares_those_of_another",
    ),
    Mutant(
        "reading an earlier version allows a worker to overwrite a later one",
        "degan/features/script/files/view.py",
        "stamp is not None and self._stamps.get(place) == stamp",
        "place in self._stamps",
        FILES + "test_a_worker_overwrites_only_the_version_that_it_has_read",
    ),
    Mutant(
        "a lock is taken on the worker's own version",
        "degan/features/script/files/view.py",
        "                self._recent.append(place)\n",
        "",
        FILES + "test_a_lock_excludes_the_other_workers",
    ),
    Mutant(
        "a site is not told that it reads another site's cache",
        "degan/features/script/files/view.py",
        "elif root != self.writers.root:",
        "elif False:",
        FILES + "test_a_site_is_told_that_it_reads_another_sites_file",
    ),
    Mutant(
        "save_joint saves the site's own model",
        "degan/features/script/files/joint.py",
        "if loop is None or not has_peers:",
        "if True:",
        "tests/degan/features/script/test_save_joint.py::test_each_round_is_saved_and_the_training_is_unchanged",
    ),
    Mutant(
        "a mended archive keeps its old checksums",
        "degan/features/script/files/mending.py",
        "    containers.renew_checksums(file, (one.start for one in regions))\n",
        "",
        MENDING + "test_a_mended_file_is_what_the_script_would_save_from_the_joint_weights",
    ),
    Mutant(
        "a target network's untrained tensors become the joint ones",
        "degan/features/script/files/matching.py",
        "self._without_coincidences(self._match_records())",
        "self._match_records()",
        MENDING + "test_a_target_network_and_an_optimiser_beside_the_model_are_unchanged",
    ),
)
