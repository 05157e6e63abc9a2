"""Mutants of a script's loop."""

from tests.mutants.mutant import Mutant

SCRIPT = "tests/degan/features/script/"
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
        "degan/features/script/rounds.py",
        "self._tensors.check_frozen(is_thorough=is_check_due)",
        "pass",
        "tests/degan/features/script/test_workers.py::test_a_frozen_parameter_that_changes_later_ends_the_run",
    ),
    Mutant(
        "a break in the last round loses the final model",
        "degan/features/script/loop.py",
        "not is_raising(line) and (self.index == self._total - 1 or self._has_saved())",
        "False",
        SCRIPT + "test_iterations.py::test_a_break_finishes_only_the_last_round",
    ),
    Mutant(
        "an exception in the last round finishes it",
        "degan/features/script/loop.py",
        "not is_raising(line) and ",
        "",
        SCRIPT + "test_iterations.py::test_an_exception_in_the_last_round_does_not_finish_it",
    ),
    Mutant(
        "the EMA of a local tensor is sent",
        "degan/features/script/tensors.py",
        "if not local.isdisjoint(sources)",
        "if False",
        SCRIPT
        + "test_averages.py::test_the_ema_of_a_frozen_or_local_layer_is_not_sent_and_the_organiser_loads_the_rest",
    ),
    Mutant(
        "a late site keeps the weights of its discarded pass",
        "degan/features/script/rounds.py",
        "assign(tensors[name], values)",
        "pass",
        SCRIPT + "test_idioms.py::test_a_late_site_with_fewer_batches_sends_only_a_pass_at_the_runs_rates",
    ),
    Mutant(
        "a late site assumes one scheduler step per pass for good",
        "degan/features/script/schedules.py",
        "Fraction(1) if one.pace is None else one.pace",
        "Fraction(1)",
        SCRIPT + "test_schedules.py::test_the_rates_are_those_of_a_site_that_was_always_there",
    ),
    Mutant(
        "a script's EMA is copied back after each step",
        "degan/features/script/learner.py",
        "elif checks or not self._split.is_plain:",
        "elif self.fetch(will_change=True) or checks:",
        SCRIPT
        + "test_single_steps.py::test_a_step_on_a_device_moves_only_its_part_and_ends_with_the_weights_of_the_cpu",
    ),
    Mutant(
        "a rate of 0 counts as no training",
        "degan/features/script/idle.py",
        " or not mark.fits(tensors[name])",
        "",
        SCRIPT + "test_idle.py::test_honest_training_is_left_alone",
    ),
    Mutant(
        "a refreshed best copy counts as a trained replacement",
        "degan/features/script/replacements.py",
        "self._has_gradients and ",
        "",
        SCRIPT + "test_idle.py::test_honest_training_is_left_alone",
    ),
    Mutant(
        "a round dilutes an EMA that one worker updates",
        "degan/core/runtime/trained_averages.py",
        " / np.float32(share)",
        "",
        SCRIPT + "test_single_steps.py::test_an_ema_that_only_one_worker_updates_is_that_workers",
    ),
    Mutant(
        "a joiner ignores its helper's schedules",
        "degan/features/script/schedules.py",
        "if not is_known and theirs.position is not None",
        "if False and theirs.position is not None",
        SCRIPT + "test_schedules.py::test_an_uneven_schedule_goes_to_the_helpers_position",
    ),
    Mutant(
        "sites do not compare their labels",
        "degan/features/script/workload.py",
        " | script.labels",
        "",
        SCRIPT + "test_idioms.py::test_a_site_that_means_something_else_is_told_what_differs",
    ),
)
