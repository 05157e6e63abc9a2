"""Mutants that show only at an edge: beyond a limit, when the last worker leaves, or when a background job is late."""

from tests.mutants.mutant import Mutant

NEWEST = "tests/wiring/test_newest_kept.py::"
EXTENDED = f"{NEWEST}test_a_run_that_is_extended_often_keeps_its_latest_ends"
CHECKPOINTS, COMMIT = "degan/storage/artifacts/checkpoints.py", "tests/degan/storage/artifacts/test_pending_commit.py"
PLACEMENT, MARKED = "launch/placement.py", "tests/launch/test_placement.py::test_checkpoints_are_marked_if_"
BY_HAND = "tests/degan/worker/test_renumbering.py::test_a_host_keeps_its_state_under_its_new_number"
PARAMETERS, JOBS = "peers/exchange/parameters.py", "tests/peers/exchange/test_pending_jobs.py"

MUTANTS = (
    Mutant(
        "an extended run keeps its oldest ends",
        "degan/core/job/best_round.py",
        "finals[-self._settings.run.keep_checkpoints :]",
        "finals[: self._settings.run.keep_checkpoints]",
        EXTENDED,
    ),
    Mutant("the oldest checkpoints stay", CHECKPOINTS, "not in interim][:-keep]", "not in interim][keep:]", EXTENDED),
    Mutant(
        "a host offers its oldest checkpoints",
        "launch/hosts/export.py",
        "some[-newest:]",
        "some[: newest or None]",
        f"{NEWEST}test_a_host_offers_its_newest_checkpoints",
    ),
    Mutant(
        "a history forgets its latest incarnations",
        "peers/membership/sides.py",
        "[-MAX_INCARNATIONS:]",
        "[:MAX_INCARNATIONS]",
        f"{NEWEST}test_a_history_remembers_the_incarnations_that_it_has_met_last",
    ),
    Mutant(
        "a state lists its oldest rounds",
        "peers/averaging.py",
        "[-SAVED:]",
        "[:SAVED]",
        f"{NEWEST}test_a_state_of_averaging_lists_the_rounds_that_were_saved_last",
    ),
    Mutant("the last host leaves unnoticed", PLACEMENT, "return now < before or any(", "return any(", BY_HAND),
    Mutant("hosts swap their numbers unnoticed", PLACEMENT, " or any(old != new for old, new in numbers)", "", BY_HAND),
    Mutant(
        "a replaced worker leaves unnoticed",
        PLACEMENT,
        "if self.leaving or any(",
        "if any(",
        f"{MARKED}a_worker_leaves_and_another_takes_its_number",
    ),
    Mutant(
        "a former worker returns unnoticed",
        PLACEMENT,
        " or any(one.home.startswith(FORMER) for one in self.saved.values())",
        "",
        f"{MARKED}a_former_worker_returns_under_its_number",
    ),
    Mutant(
        "the last rank leaves unnoticed",
        "launch/cluster/task.py",
        "placement.regroups(before, settings.places, numbers)",
        "is_renumbered",
        "tests/launch/test_placement.py::test_a_rank_with_its_own_disk_marks_its_checkpoints_if_the_last_one_leaves",
    ),
    Mutant(
        "a checkpoint lacks the latest mean",
        PARAMETERS,
        "self._await_shared()\n        arrays, offences",
        "arrays, offences",
        JOBS,
    ),
    Mutant(
        "an offer lacks the latest mean",
        PARAMETERS,
        "self._await_shared()\n        self._newest = round",
        "self._newest = round",
        JOBS,
    ),
    Mutant("a mean overtakes the previous one", PARAMETERS, "self._await_shared()\n        due =", "due =", JOBS),
    Mutant("a save overtakes a commit", CHECKPOINTS, "self.wait()\n        # A process", "# A process", COMMIT),
    Mutant(
        "a list overtakes a commit",
        CHECKPOINTS,
        "self.wait()\n        return self._listed",
        "return self._listed",
        COMMIT,
    ),
    Mutant(
        "a manifest is read before its commit", CHECKPOINTS, "self.wait()\n        return dict(", "return dict(", COMMIT
    ),
    Mutant("a load overtakes a commit", CHECKPOINTS, "self.wait()\n        return read(", "return read(", COMMIT),
    Mutant(
        "annotations are evaluated",
        "degan/utils/signatures.py",
        "Format.FORWARDREF",
        "Format.VALUE",
        "tests/degan/test_deferred_annotations.py::test_a_task_trains_and_is_evaluated",
    ),
    Mutant(
        "an exporter evaluates annotations",
        "degan/trained/export_formats.py",
        "make_inspectable(module.forward)",
        "pass",
        "tests/degan/test_deferred_annotations.py::test_a_network_with_a_decorator_is_written",
    ),
)
