"""Mutants of the data that trains and evaluates: shards, parts, references, the shown average, checkpoints."""

from tests.mutants.mutant import Mutant

SETUP, EVALUATE, SAVED, CHECKPOINTS = (
    "degan/core/job/setup.py",
    "degan/metrics/evaluate.py",
    "degan/trained/saved.py",
    "degan/storage/artifacts/checkpoints.py",
)
MEASURES = "degan/metrics/measures.py"
SHARED_OUT = "tests/degan/data/test_training_data.py::test_the_workers_share_out_the_training_part"
REFERENCE = "tests/degan/metrics/test_evaluator.py::test_samples_and_the_floor_are_measured_against_the_test_part"
ODD = "tests/degan/metrics/test_odd_test_parts.py"
GENERATED = "tests/degan/storage/artifacts/test_saved.py::test_generated_images_are_the_averages_of_that_checkpoint"

MUTANTS = (
    Mutant(
        "every worker trains on shard 0", SETUP, "Shard(source, parts[worker],", "Shard(source, parts[0],", SHARED_OUT
    ),
    Mutant("workers train on the test part", SETUP, 'only else "train")', 'only else "test")', SHARED_OUT),
    Mutant(
        "workers with the same data train in the same order",
        SETUP,
        "parts[worker], order_seed, worker, settings",
        "parts[worker], order_seed, 0, settings",
        "tests/degan/data/test_training_data.py::test_with_own_data_a_worker_has_all_it_finds_and_knows_only_itself",
    ),
    Mutant(
        "own data is cut all the same",
        "degan/data/sharding.py",
        "return [np.arange(len(labels))] * workers",
        "return np.array_split(np.arange(len(labels)), workers)",
        "tests/degan/data/test_training_data.py::test_with_own_data_a_worker_has_all_it_finds_and_knows_only_itself",
    ),
    Mutant(
        "every epoch has the same order",
        "degan/data/shard.py",
        "[self._seed, self._worker, epoch, _RNG_STREAM]",
        "[self._seed, self._worker, 0, _RNG_STREAM]",
        "tests/degan/data/test_training_data.py::test_every_epoch_every_worker_and_every_seed_has_an_order_of_its_own",
    ),
    Mutant(
        "labels are not those of their digits",
        "degan/data/digits.py",
        "labels[chosen]",
        "labels[: len(chosen)]",
        "tests/degan/data/test_parts.py::test_the_digits_parts_are_the_bundled_ones_with_their_labels",
    ),
    Mutant(
        "what a folder holds out is trained on as well",
        "degan/data/folder/parts.py",
        "if part == is_test]",
        "if part or not is_test]",
        "tests/degan/data/test_parts.py::test_of_an_undivided_folder_the_smallest_hashes_of_each_class_are_held_out",
    ),
    Mutant(
        "FID against training samples",
        EVALUATE,
        "against(reals.reference)",
        "against(reals.real)",
        REFERENCE,
    ),
    Mutant(
        "measures of neighbours take the first test samples",
        MEASURES,
        "np.arange(count) * len(real) // count",
        "np.arange(count)",
        f"{ODD}::test_measures_of_neighbours_see_all_of_a_sorted_test_part",
    ),
    Mutant(
        "equal samples are apart by a rounding",
        "degan/metrics/kid_precision_recall.py",
        "ROUNDING_TOLERANCE = 1e-13",
        "ROUNDING_TOLERANCE = 0",
        f"{ODD}::test_a_sample_that_is_there_many_times_is_near_its_equals",
    ),
    Mutant(
        "a conditional generator is measured without its last classes",
        EVALUATE,
        "size = classes * max(1, size // classes)",
        "size = size",
        f"{ODD}::test_a_conditional_generator_is_asked_for_all_classes_alike",
    ),
    Mutant(
        "the classifier learns from the test part",
        EVALUATE,
        "classifier.load_or_train(train)",
        "classifier.load_or_train(test)",
        "tests/degan/metrics/test_evaluator.py::test_the_classifier_learns_from_the_training_part_and_only_that",
    ),
    Mutant(
        "generate shows the raw generator",
        SAVED,
        'strip_prefix("ema.",',
        'strip_prefix("generator.",',
        GENERATED,
    ),
    Mutant(
        "a rest of a few latents is a draw of its own",
        SAVED,
        "count < _BATCH_SIZE + 16",
        "count <= _BATCH_SIZE",
        "tests/degan/storage/artifacts/test_samples.py::test_batches_are_one_draw_of_all_latents",
    ),
    Mutant(
        "pictures that were moved before an interrupt stay",
        "degan/storage/artifacts/samples.py",
        "            _undo_moves(Path(staging), path, names())\n",
        "",
        "tests/degan/storage/artifacts/test_samples.py::test_an_interrupt_while_pictures_are_moved_takes_all_back",
    ),
    Mutant(
        "only the owner of a file of tensors reads it",
        "degan/utils/cache.py",
        "    path.chmod(mode)\n",
        "",
        "tests/degan/data/test_files.py::test_files_are_readable_as_the_umask_has_it",
    ),
    Mutant(
        "the best checkpoint is the worst",
        "degan/storage/runs/ranking.py",
        "return min(scores,",
        "return max(scores,",
        GENERATED,
    ),
    Mutant(
        "the best of the steps that are lived again stays",
        CHECKPOINTS,
        "if later > step]",
        "if later > step and later != self.best_step()]",
        "tests/degan/storage/artifacts/test_checkpoints.py::test_with_the_best_forgotten_the_best_of_the_others_stays",
    ),
    Mutant(
        "a trained patient's new image enters the fold",
        "degan/data/folds.py",
        "~np.isin(patients, patients[pool.is_among(trained - tested)])",
        "~pool.is_among(trained - tested)",
        "tests/degan/data/test_drawn_folds.py::test_a_patient_stays_in_one_split_while_the_data_changes",
    ),
    Mutant(
        "a fold has the new image of a patient of the initial weights",
        "degan/data/folds.py",
        "~np.isin(patients, patients[pool.is_among(seen)])",
        "~pool.is_among(seen)",
        "tests/degan/data/test_drawn_folds.py::test_a_patient_stays_in_one_split_while_the_data_changes",
    ),
    Mutant(
        "a validation patient enters the fold when the data grows",
        "degan/data/folds.py",
        "trained = before.used",
        "trained = before.trained",
        "tests/degan/data/test_drawn_folds.py::test_a_patient_stays_in_one_split_while_the_data_changes",
    ),
    Mutant(
        "a tested patient who returns is trained on",
        "degan/data/folds.py",
        "(*before.entries, *before.removed)",
        "before.entries",
        "tests/degan/data/test_drawn_folds.py::test_a_patient_stays_in_one_split_while_the_data_changes",
    ),
)
