"""Local tensors, sync points that change nothing, and the recipe for unequal classes."""

from tests.mutants.mutant import Mutant

LOCAL = "tests/degan/modes/test_keep_local.py"
UNEQUAL = "tests/degan/modes/test_unequal_classes.py"
QUIET = f"{LOCAL}::test_drawing_and_checkpointing_change_nothing"

MUTANTS = (
    Mutant(
        "local running statistics are shared",
        "degan/training/learner/flat.py",
        "[path for path in statistics if path not in local], values",
        "statistics, values",
        f"{LOCAL}::test_local_tensors_are_in_nothing_that_a_runner_can_send",
    ),
    Mutant(
        "a resumed exchange forgets the peers' parts in flight",
        "peers/exchange/exchange.py",
        'self._restored = in_flight.from_state("in_flight", arrays, values["in_flight"])',
        "self._restored = []",
        QUIET,
    ),
    Mutant(
        "a worker trains on with the mean statistics of a sync point",
        "degan/core/runtime/partial_exchange/runner.py",
        "            self._learner.load_statistics(self._own)\n",
        "            pass\n",
        QUIET,
    ),
    Mutant(
        "an answer begins with the model that was shown",
        "degan/core/runtime/rounds/shared_vectors.py",
        "        self.release()\n",
        "",
        f"{LOCAL}::test_evaluating_leaves_the_personal_layers_of_a_users_algorithm",
    ),
    Mutant(
        "every class is calibrated on the batch of the first",
        "degan/models/class_statistics.py",
        "_labels_for_mix(row) for row in mix",
        "_labels_for_mix(mix[0]) for row in mix",
        f"{UNEQUAL}::test_each_class_is_drawn_as_its_site_has_trained_it",
    ),
    Mutant(
        "the encoder leaves its noise out of the whitening",
        "degan/training/gan/encoder.py",
        "+ self._noise[rows, None] * noise",
        "+ 0 * noise",
        f"{UNEQUAL}::test_the_latents_of_a_class_are_standard_normal",
    ),
    Mutant(
        "a site judges fakes of any class",
        "degan/modes/multi_discriminator.py",
        "np.flatnonzero(pool_labels == label)",
        "np.flatnonzero(pool_labels >= 0)",
        f"{UNEQUAL}::test_with_own_classes_a_site_judges_only_what_it_holds",
    ),
)
