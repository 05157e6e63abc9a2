"""Bugs that show only if two features meet, and bugs in the demo and in promise P4."""

from tests.mutants.mutant import Mutant

PROGRESS = "tests/simulator/test_progress.py::"
P4 = f"{PROGRESS}test_a_dead_or_frozen_worker_blocks_the_others_only_until_its_lease_expires"
DEMO = "tests/test_readme.py::test_the_demo_learns_all_digits_from_parts_of_gradients_and_shows_the_exchange"

MUTANTS = (
    Mutant(
        "under a budget the second stage never starts",
        "degan/core/runtime/driver.py",
        "self.length.progress(self._settings.optimiser, step)",
        "(step - 1) / self._settings.run.steps",
        "tests/wiring/test_pairs.py",
    ),
    Mutant(
        "a cached Parquet file keeps its earlier column",
        "degan/data/archives/index.py",
        "PARQUET: options.image_column",
        "PARQUET: None",
        "tests/degan/data/test_archives.py::test_a_cached_listing_follows_a_change_of_the_columns",
    ),
    Mutant(
        "under a budget an interim checkpoint finishes the run",
        "degan/core/job/saving.py",
        "or (step >= self._mode.length.last",
        "or (step >= self._workload.settings.run.steps",
        "tests/wiring/test_interim.py",
    ),
    Mutant(
        "a fork loses the record of its samples",
        "degan/cli/forking.py",
        " history.FILE,",
        "",
        "tests/degan/data/test_growth.py::test_a_fork_keeps_the_parts_and_follows_grown_data",
    ),
    Mutant(
        "a node's worker takes the number of its new rank",
        "launch/cluster/task.py",
        "str(self._numbers[self.rank.number])",
        "str(self.rank.number)",
        "tests/launch/cluster/test_torchrun.py::test_nodes_that_get_other_ranks_keep_their_workers",
    ),
    Mutant(
        "a joiner never compares lineages",
        "peers/exchange/gradients.py",
        "None if values.get(LINEAGE) is None else int(values[LINEAGE])",
        "None",
        f"{PROGRESS}test_replicas_stay_equal_if_a_dying_workers_last_part_splits_a_joiner_from_the_others",
    ),
    Mutant(
        "the demo never ends its warm start",
        "config/experiments/digits-gradients.yaml",
        "warm_start: 100",
        "warm_start: 500",
        DEMO,
    ),
    Mutant(
        "the reconstruction replaces the adversarial loss",
        "degan/training/gan/adversarial.py",
        "else loss + samples.reconstruction",
        "else samples.reconstruction",
        DEMO,
    ),
    Mutant(
        "the generator helps the discriminator",
        "degan/training/gan/adversarial.py",
        "self._backward(GENERATOR, total,",
        "self._backward(GENERATOR, total - 2 * loss,",
        "tests/test_readme.py::test_the_demos_discriminators_alone_teach_all_digits",
    ),
    Mutant(
        "a lease lasts twice as long",
        "peers/membership/lease.py",
        "renew_lease(lease, self._lease_s,",
        "renew_lease(lease, 2 * self._lease_s,",
        P4,
    ),
    Mutant(
        "a silent host is awaited for two leases",
        "peers/session/reader.py",
        "self.last_answer > self._lease_s",
        "self.last_answer > 2 * self._lease_s",
        P4,
    ),
)
