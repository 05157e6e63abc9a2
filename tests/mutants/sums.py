"""The sum over all sites, and what is computed from it."""

from tests.mutants.mutant import Mutant

SUMS = "tests/degan/core/runtime/test_sums.py"
CLASSIFIER = "tests/degan/test_pretrained_classifier.py"

MUTANTS = (
    Mutant(
        "a worker adds up the terms that have come",
        "degan/core/runtime/sums.py",
        "        if not self._terms.keys() >= set(workers):\n            return None\n",
        "        workers = sorted(self._terms)\n",
        f"{SUMS}::test_without_a_term_of_the_same_experiment_there_is_no_total",
    ),
    Mutant(
        "each site decides by itself which sites are absent",
        "degan/core/runtime/sums.py",
        "not self._contributors.are_agreed(workers, self._incarnations)",
        "False",
        f"{SUMS}::test_sites_that_differ_on_who_is_absent_wait_until_they_agree",
    ),
    Mutant(
        "the second moment is computed in float32",
        "degan/models/discriminant.py",
        "rows = rows.astype(np.float64)",
        "rows = rows.astype(np.float32)",
        "tests/degan/models/test_discriminant.py::test_any_split_gives_the_pooled_classifier",
    ),
    Mutant(
        "the workers meet, and each keeps its own sums",
        "degan/core/runtime/meeting.py",
        "self._sum.gather(start, self.lease.check)",
        "pass",
        f"{CLASSIFIER}::test_a_run_gives_the_pooled_classifier_and_computes_each_feature_once",
    ),
)
