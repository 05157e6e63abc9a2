"""Mutants of a script's loop."""

from tests.mutants.mutant import Mutant

WORKERS = "tests/degan/features/script/test_workers.py::"

MUTANTS = (
    Mutant(
        "each script begins with its own initial weights",
        "degan/features/script/learner.py",
        "    starts_alike = False\n",
        "",
        WORKERS + "test_two_workers_begin_alike_get_the_weighted_mean_and_export_it",
    ),
    Mutant(
        "a resumed script begins with a new optimiser",
        "degan/features/script/workload.py",
        "self.script.restored = [[",
        "_ = [[",
        WORKERS + "test_a_killed_run_resumes_bitwise",
    ),
    Mutant(
        "a frozen parameter of a script may change",
        "degan/features/script/learner.py",
        "        self.tensors.check_frozen(tensors)\n",
        "",
        "tests/degan/features/script/test_learner.py::test_a_frozen_parameter_that_changes_is_refused",
    ),
)
