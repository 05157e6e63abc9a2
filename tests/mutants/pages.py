"""Mutants of the pages: assessment, folds, matrix, comparison, list of runs."""

from tests.mutants.mutant import Mutant

FIRST, COMPARE = "tests/degan/reports/test_first_screen.py::", "tests/degan/reports/test_compare.py::"
DASHBOARD = "tests/launch/dashboard/test_dashboard.py::"

MUTANTS = (
    Mutant(
        "a run that has become worse is not told so",
        "degan/reports/assessment.py",
        "if has_trend and near_best[-1] is not last:",
        "if False:",
        FIRST + "test_the_assessment_of_a_curve",
    ),
    Mutant(
        "a fault does not unfold the network",
        "degan/reports/sections/network.py",
        "is_open=any(faults.fault_sentences(run))",
        "is_open=False",
        FIRST + "test_a_lost_worker_unfolds_the_network_and_a_slow_one_does_not",
    ),
    Mutant(
        "two folders of pictures share an axis",
        "degan/reports/pages/compare_data.py",
        "if name not in USER_DATASETS or not isinstance(block, dict):",
        "if True:",
        COMPARE + "test_runs_on_different_data_share_no_axis",
    ),
    Mutant(
        "a killed run stays running in the list",
        "launch/dashboard/run_cache.py",
        "if row.is_running or row.stamp != before:",
        "if row.stamp != before:",
        DASHBOARD + "test_a_run_whose_workers_are_killed_is_no_longer_running",
    ),
)
