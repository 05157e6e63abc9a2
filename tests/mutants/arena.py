"""Mutants of the arena: a simulation that is not the real run, or a comparison that is not fair."""

from tests.mutants.mutant import Mutant

ARENA, TESTS = "degan/features/arena", "tests/degan/features/arena"
WORLD = "tests/degan/features/arena/test_world.py::test_"
FAIR = "tests/degan/features/arena/test_command.py::test_equal_work_the_best_rate_and_only_changed_runs_again"

MUTANTS = (
    Mutant(
        "simulated workers share an optimiser",
        "degan/features/arena/world/workers.py",
        "            self.learner.reset_optimisers()\n",
        "",
        f"{WORLD}the_weights_are_those_of_real_workers",
    ),
    Mutant(
        "a simulated death is noticed at once",
        "degan/features/arena/world/workers.py",
        " + self.settings.bus.lease_s",
        "",
        f"{WORLD}a_death_costs_a_lease_and_a_trace_changes_a_speed",
    ),
    Mutant("the arena takes the worst rate", f"{ARENA}/tuning.py", "min(self.costs", "max(self.costs", FAIR),
    Mutant(
        "a copy with other defaults meets no control",
        f"{ARENA}/contest.py",
        "choice.with_values(variants.control_settings(ours, theirs))",
        "choice",
        f"{TESTS}/test_fairness.py::test_a_renamed_copy_with_other_defaults_earns_no_claim",
    ),
    Mutant(
        "a second gradient is no work",
        f"{ARENA}/world/workers.py",
        "        training.on_repeat = worker.compute\n",
        "",
        f"{TESTS}/test_fairness.py::test_the_batches_are_those_really_used",
    ),
    Mutant(
        "the averaged model is a sum",
        f"{ARENA}/scores.py",
        "total / count if",
        "total if",
        f"{TESTS}/test_measures.py::test_a_baseline_scores_as_an_independent_implementation",
    ),
    Mutant(
        "simulated workers share the lists of their class",
        f"{ARENA}/world/workers.py",
        "            self._custom.renew()\n",
        "",
        f"{TESTS}/test_custom_code.py::test_each_worker_has_its_own_state_or_the_arena_names_it",
    ),
    Mutant(
        "a stored run outlives a file that its code reads",
        f"{ARENA}/provenance.py",
        "            files.add(path)\n",
        "",
        f"{TESTS}/test_custom_code.py::test_a_stored_run_is_reused_only_while_all_that_it_depends_on_is_the_same",
    ),
    Mutant(
        "a tuned setting overrides the block that a control borrows",
        f"{ARENA}/tuning.py",
        " if not key.startswith(blocks)",
        "",
        f"{TESTS}/test_fairness.py::test_a_subclass_with_another_block_of_settings_earns_no_claim",
    ),
    Mutant(
        "a codec rounds integers",
        "degan/training/learner/codecs.py",
        "Octets() if holds_integers(vector) else codec",
        "codec",
        "tests/degan/core/runtime/test_contract_additions.py::test_real_and_simulated_workers_get_the_same_right_values",
    ),
)
