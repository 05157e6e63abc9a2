"""Mutants of stops, checkpoints and forks."""

from tests.mutants.mutant import Mutant

CHECKPOINTS, LARGE = "degan/storage/artifacts/checkpoints.py", "tests/degan/storage/artifacts/test_large_checkpoints.py"
SCRIPT, SIMULATOR = "tests/degan/features/script/test_saving.py::", "tests/simulator/test_simulator.py::"
FORKED = SCRIPT + "test_a_longer_schedule_is_reported_at_a_resume_and_followed_in_a_fork"
RESUME = "tests/degan/core/job/test_resume.py::"
REPLICAS = "tests/degan/core/runtime/test_replicas.py::"

MUTANTS = (
    Mutant(
        "a resume goes back to a common step",
        "degan/core/job/loop.py",
        "takes_newest(settings) and not must_return",
        "False",
        "tests/simulator/test_resuming.py",
    ),
    Mutant(
        "a run takes another history's result",
        "degan/core/runtime/own_results.py",
        "not mark.names.isdisjoint(history.names)",
        "True",
        RESUME + "test_a_resumed_run_ignores_the_result_of_another_run_of_its_name",
    ),
    Mutant(
        "codebooks are averaged",
        "degan/core/runtime/partial_exchange/replicas.py",
        "mean[place] = chosen[name].reshape(-1)",
        "pass",
        REPLICAS + "test_the_final_codebook_of_a_stream_is_one_workers",
    ),
    Mutant(
        "rounding counts as a difference",
        "degan/core/runtime/partial_exchange/replicas.py",
        "= 1e-3, 1e-6",
        "= 0.0, 0.0",
        REPLICAS + "test_replicas_that_differ_by_rounding_are_left_alone",
    ),
    Mutant(
        "a trial step is saved",
        "degan/training/learner/gradient_learner.py",
        "return self._open_steps > 0",
        "return False",
        "tests/degan/core/job/test_saving.py",
    ),
    Mutant(
        "the copy of a pass's top follows the live tensors",
        "degan/core/job/saving.py",
        "self._copy = _copy_of(checkpoint)",
        "self._copy = checkpoint",
        SCRIPT + "test_a_worker_saves_if_the_signal_has_also_killed_its_data_loader",
    ),
    Mutant(
        "a commit saves later values",
        CHECKPOINTS,
        "json.loads(json.dumps(checkpoint.values))",
        "checkpoint.values",
        LARGE,
    ),
    Mutant("a resume reads all checkpoints", CHECKPOINTS, "skips_large=bool(intact)", "skips_large=False", LARGE),
    Mutant("a resume trusts the newest checkpoint", CHECKPOINTS, "skips_large=bool(intact)", "skips_large=True", LARGE),
    Mutant(
        "a fork keeps the saved rates",
        "degan/features/script/rounds.py",
        "self._declared_rates.apply()",
        "pass",
        FORKED,
    ),
    Mutant(
        "a fork keeps the name",
        "degan/cli/forking.py",
        'f"name={name}"',
        'f"name={before.name}"',
        "tests/degan/cli/test_fork.py",
    ),
    Mutant(
        "an error during a stop saves nothing",
        "degan/core/job/saving.py",
        "if self._stop.is_requested:",
        "if False:",
        SCRIPT + "test_a_worker_saves_if_the_signal_has_also_killed_its_data_loader",
    ),
    Mutant(
        "polls count as a transfer",
        "peers/bus/traffic.py",
        " if name != LISTING_FIELD",
        "",
        SIMULATOR + "test_polls_of_the_directory_do_not_keep_a_wait_from_timing_out",
    ),
    Mutant(
        "a neighbour without a round is awaited",
        "peers/neighbours/states.py",
        "peer.since + 1)",
        "0)",
        SIMULATOR + "test_nobody_waits_for_a_neighbour_that_joins_after_its_last_round",
    ),
)
