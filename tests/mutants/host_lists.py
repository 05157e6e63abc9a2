"""Mutants of a run whose hosts change: the values that a new host takes, folders, shards and old results."""

from tests.mutants.mutant import Mutant

LISTS = "tests/simulator/test_host_lists.py::"
DRAWN = LISTS + "test_a_run_outlives_any_change_of_its_hosts"

MUTANTS = (
    Mutant(
        "a new host keeps the rates of its own fit",
        "degan/core/runtime/run_values.py",
        "keys += settings.fitted or ()",
        "pass",
        DRAWN,
    ),
    Mutant(
        "each host keeps its own end of an extension",
        "degan/core/runtime/run_values.py",
        "keys += extending.LIMITS",
        "pass",
        LISTS + "test_hosts_with_unequal_clocks_and_a_new_one_agree_on_the_end_of_an_extension",
    ),
    Mutant(
        "a renumbered host leaves its folder behind",
        "degan/worker/renumbering.py",
        "return nodes.index(node)",
        "return self.number",
        "tests/degan/worker/test_renumbering.py",
    ),
    Mutant(
        "a resume begins again beside checkpoints",
        "degan/core/job/loop.py",
        "home.why_not_new(idle, self._workload.worker)",
        '""',
        LISTS + "test_nobody_trains_if_a_host_with_checkpoints_has_the_number_of_an_empty_one",
    ),
    Mutant(
        "a newcomer only claims to draw the missing shard",
        "degan/core/job/coverage.py",
        "self._workload.use_part(shard, more)",
        "pass",
        LISTS + "test_a_newcomer_takes_the_runs_rates_and_the_shard_of_a_lost_host",
    ),
    Mutant(
        "the shortest clock sets the end of an extension",
        "degan/core/runtime/run_values.py",
        "return settings.run.minutes or 0.0",
        "return 0.0",
        LISTS + "test_an_extension_counts_from_the_longest_clock_and_needs_resume_on_every_host",
    ),
    Mutant(
        "the downloads of new hosts use up the minutes",
        "degan/core/job/budget.py",
        "self._began_s += wait_s - self._start_wait_s",
        "pass",
        LISTS + "test_the_downloads_of_new_hosts_use_up_no_minutes",
    ),
    Mutant(
        "a restarted worker that has finished is listed as dead",
        "launch/local/fleet.py",
        "self.was_restarted = True",
        "pass",
        "tests/launch/status/test_progress.py::test_a_restarted_worker_has_the_state_of_its_last_process",
    ),
)
