"""Mutants of distillation: the loss of the pictures, the pool, the student, the bundles and their exchange."""

from tests.mutants.mutant import Mutant

LOSSES, MAKERS, POOL = (
    "degan/features/one_shot/losses.py",
    "degan/features/one_shot/makers.py",
    "degan/features/one_shot/pool.py",
)
STUDENT, BUNDLES = "degan/features/one_shot/student.py", "degan/core/runtime/final_exchange/bundles.py"
OF_LOSSES = "tests/degan/features/one_shot/test_losses.py::"
OF_STAGES = "tests/degan/features/one_shot/test_stages.py::"
OF_MODE = "tests/degan/modes/test_one_shot.py::"
END, OF_END = "degan/core/runtime/final_exchange/runner.py", "tests/degan/modes/test_on_end.py::"

MUTANTS = (
    Mutant(
        "one diagonal is counted twice",
        LOSSES,
        "images[..., 1:, :-1] - images[..., :-1, 1:]",
        "images[..., 1:, 1:] - images[..., :-1, :-1]",
        f"{OF_LOSSES}test_the_variation_of_pictures",
    ),
    Mutant(
        "the variance of a batch is the unbiased one",
        LOSSES,
        "norm**2 / ctx.count",
        "norm**2 / (ctx.count - 1)",
        f"{OF_LOSSES}test_the_kept_statistics_are_those_of_every_layer",
    ),
    Mutant(
        "every batch begins with the same noise",
        MAKERS,
        "spawn_seed(self._seed, purpose, number)",
        "spawn_seed(self._seed, purpose, 0)",
        f"{OF_STAGES}test_a_batch_is_a_function_of_its_number",
    ),
    Mutant(
        "a masked batch has the classes of all",
        MAKERS,
        "first.classes if is_masked else self._known_classes",
        "self._known_classes",
        f"{OF_STAGES}test_a_masked_batch_has_the_classes_of_its_teacher",
    ),
    Mutant(
        "a batch is written behind everything that is there",
        POOL,
        "file.seek(len(self.lines) * array.nbytes)",
        "file.seek(0, 2)",
        f"{OF_STAGES}test_a_pool_that_was_cut_off_goes_on_with_its_batch",
    ),
    Mutant(
        "a student forgets its momentum",
        STUDENT,
        'self._optimiser.state[parameter]["momentum_buffer"] = tensors[f"momentum.{number}"].to(self._device)',
        "pass",
        f"{OF_STAGES}test_stages_that_end_anywhere_go_on_to_the_same_bits",
    ),
    Mutant(
        "a worker keeps its own weights as they were before the codec",
        BUNDLES,
        "self._as_bundle(rounded or parts)",
        "self._as_bundle(parts)",
        f"{OF_MODE}test_every_student_has_the_same_bundles_and_becomes_the_same",
    ),
    Mutant(
        "a student waits for dead workers until the deadline",
        BUNDLES,
        "(is_overdue or are_gone) and arrived >= quorum",
        "is_overdue and arrived >= quorum",
        f"{OF_MODE}test_a_worker_that_dies_while_it_teaches_is_not_awaited_for_ever",
    ),
    Mutant(
        "at the end a worker with few samples counts as much as the others",
        BUNDLES,
        "sum(self._read(worker).counts)",
        "1.0",
        f"{OF_END}test_parallel_sgd_is_the_mean_of_workers_that_trained_alone",
    ),
    Mutant(
        "an algorithm has no data at its end",
        END,
        "run.steps + 1, self.context.shard.next_batch",
        "run.steps + 1, None",
        f"{OF_END}test_a_killed_worker_finds_what_was_given_and_ends_as_if_nothing_had_been",
    ),
    Mutant(
        "a person's algorithm that comes back has only what it gave",
        END,
        "        self.driver.start(arrays)\n        return step",
        "        self.driver.start(arrays)\n        return self._settings.run.steps if self.bundles.is_kept else step",
        f"{OF_END}test_a_killed_worker_finds_what_was_given_and_ends_as_if_nothing_had_been",
    ),
)
