"""Mutants that a first, small use hides: most need a second use, a second block, or worker numbers with gaps."""

from tests.mutants.mutant import Mutant

MUTANTS = (
    Mutant(
        "a turn is compared with a position, not with a worker's number",
        "degan/core/runtime/rounds/selection.py",
        "workers[index] > turn",
        "index > turn",
        "tests/degan/core/runtime/test_selection.py"
        "::test_balanced_sampling_is_the_published_queues_where_these_find_someone",
    ),
    Mutant(
        "the label 1.000 is the label 1",
        "degan/data/folder/tables.py",
        "[.,]0{1,2}",
        "[.,]0+",
        "tests/degan/data/test_holdout.py::test_a_label_with_a_group_of_thousands_is_not_its_first_digit",
    ),
    Mutant(
        "the fine head gives the generator no gradient",
        "degan/models/projected.py",
        "parts.append(images)",
        "parts.append(images.detach())",
        "tests/degan/models/test_projected.py::test_the_fine_head_weighs_as_much_as_the_projected_heads_together",
    ),
    Mutant(
        "a second command copies the metrics again",
        "launch/hosts/copies.py",
        "read_bytes().splitlines(True)",
        "read_bytes().splitlines()",
        "tests/launch/hosts/test_host_fleet.py::test_each_later_command_copies_only_the_new_metrics",
    ),
    Mutant(
        "a returning host continues its oldest worker",
        "launch/placement.py",
        "lambda one: -one.steps[-1]",
        "lambda one: one.steps[-1]",
        "tests/launch/test_placement.py::test_a_host_that_has_left_several_times_continues_its_newest_worker",
    ),
    Mutant(
        "every round has the same dither",
        "peers/codecs/quantised.py",
        "SFC64(checksum(as_bytes(values)))",
        "SFC64(values.size)",
        "tests/peers/codecs/test_codecs.py::test_stochastic_rounding_of_one_position_is_unbiased_over_the_rounds",
    ),
    Mutant(
        "a gradient is borrowed without a bound",
        "peers/exchange/gradients.py",
        "may_borrow=self._lag == 0",
        "may_borrow=not self._lag",
        "tests/peers/exchange/test_unbounded.py"
        "::test_a_slow_sender_publishes_each_gradient_although_the_caller_reuses_its_array",
    ),
    Mutant(
        "each slice divides the whole vector",
        "peers/exchange/gradients.py",
        "values[span] /=",
        "values[:] /=",
        "tests/peers/exchange/test_renumbered.py::test_workers_with_gaps_and_tiny_blocks_compute_bitwise_the_same",
    ),
    Mutant(
        "the weights' digest covers only the last block",
        "peers/membership/digests.py",
        "digest.update(np.asc",
        "digest = hashlib.sha256(np.asc",
        "tests/peers/membership/test_digests.py::test_the_digest_of_any_blocks_is_that_of_all_values",
    ),
    Mutant(
        "calm rounds never clear the count of divergences",
        "peers/vectors/divergence.py",
        "(self._resets if self._calm_rounds < CALM_ROUNDS else 0)",
        "self._resets",
        "tests/peers/vectors/test_divergence.py::test_divergences_that_are_far_apart_do_not_add_up",
    ),
    Mutant(
        "only the first pool thread's failure is raised",
        "peers/vectors/pool.py",
        "for future in started:",
        "for future in started[:1]:",
        "tests/peers/vectors/test_pool.py::test_a_failure_of_any_thread_is_raised_and_the_pool_works_again",
    ),
    Mutant(
        "the dashboard allows inline scripts",
        "launch/dashboard/server.py",
        "script-src 'self'",
        "script-src 'self' 'unsafe-inline'",
        "tests/launch/dashboard/test_dashboard.py"
        "::test_a_page_may_load_nothing_from_elsewhere_and_run_no_inline_script",
    ),
)
