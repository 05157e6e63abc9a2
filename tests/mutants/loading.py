"""Mutants of parallel loading, and of the copies between the host and a device."""

from tests.mutants.mutant import Mutant

LOADER, COPIES = "tests/degan/training/test_loader.py::test_", "tests/degan/modes/test_on_device_copies.py::test_"

MUTANTS = (
    Mutant(
        "each batch has the same augmentation",
        "degan/training/loading/loader.py",
        "spawn_seed(self._seed, number, kind)",
        "spawn_seed(self._seed, kind)",
        LOADER + "each_generator_has_its_own_numbers_in_each_batch_and_worker_and_is_left_as_it_was",
    ),
    Mutant(
        "loader workers begin a resumed epoch again",
        "degan/data/shard.py",
        "range(max(0, number - epoch * batches), batches)",
        "range(batches)",
        LOADER + "any_number_of_loader_workers_gives_the_same_batches_also_after_a_resume",
    ),
    Mutant(
        "a part of the gradient on a device leaves again and again",
        "peers/rules/gradients.py",
        "self._remote.clear(part)",
        "pass",
        COPIES + "partial_exchange_ends_with_the_weights_of_the_cpu",
    ),
)
