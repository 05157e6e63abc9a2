"""Metrics of the whole part, the validation part, and the best round."""

from tests.mutants.mutant import Mutant

WHOLE, EVALUATOR = "degan/metrics/whole_part.py", "degan/metrics/task_evaluator.py"
CHOICE, VALIDATION = "degan/storage/runs/choice.py", "degan/data/validation.py"
NEIGHBOURS, LIKENESS = "degan/metrics/kid_precision_recall.py", "degan/storage/runs/likeness.py"

N = "tests/degan/metrics/test_kid_precision_recall.py::test_"
F = "tests/degan/metrics/test_likeness_figures.py::test_"
R = "tests/degan/reports/test_likeness.py::test_"
W = "tests/degan/metrics/test_whole_part.py::test_"
B = "tests/degan/test_best_round.py::test_"
V = "tests/degan/data/test_validation.py::test_"
ALL_CASES = f"{W}a_metric_is_that_of_all_cases_whatever_the_batches_and_the_order"
NAN = f"{W}a_case_whose_value_is_nan_is_left_out_and_counted"
UNCHANGED = f"{W}user_code_changes_no_weight_no_buffer_and_no_random_stream"
COMMON = f"{B}all_workers_keep_the_round_that_is_best_on_all_validation_cases"
ABSENT = f"{B}a_round_does_not_win_because_a_hard_site_is_absent"

MUTANTS = (
    Mutant(
        "batches of one case pass for a mean over cases",
        WHOLE,
        "if self._holds_for_pairs(key, values, batches)}",
        "if len(values)}",
        f"{W}a_root_is_no_mean_over_cases_that_all_differ_in_size",
    ),
    Mutant(
        "a case with NaN counts as zero",
        "degan/metrics/rows.py",
        "kept = values[~np.isnan(values)]",
        "kept = np.nan_to_num(values)",
        NAN,
    ),
    Mutant(
        "a mean of batches is not marked",
        EVALUATOR,
        'details["mean_of_batches"] = True',
        "pass",
        f"{W}a_set_that_does_not_fit_gives_a_mean_of_batches_and_says_so",
    ),
    Mutant(
        "a metric object remembers the evaluation before",
        "degan/metrics/custom.py",
        "            metric.reset()\n",
        "            pass\n",
        f"{W}the_objects_of_other_libraries_work_as_they_are",
    ),
    Mutant(
        "a resample runs the model on all cases at once",
        "degan/metrics/passes.py",
        "            self.calls.append(call)\n",
        "            pass\n",
        f"{W}the_model_sees_no_more_than_a_batch_also_when_the_cases_are_resampled",
    ),
    Mutant(
        "a metric draws from numpy's stream of the training",
        EVALUATOR,
        "            stack.enter_context(libraries_seeded(seed))\n",
        "",
        UNCHANGED,
    ),
    Mutant(
        "the validation figure is of the test cases",
        EVALUATOR,
        "cases = self.valid if cases is None else cases",
        "cases = self.valid and self.test if cases is None else cases",
        COMMON,
    ),
    Mutant(
        "the best round counts each site alike",
        "degan/core/job/best_round.py",
        "cases = sum(self._workload.found.valid)",
        "cases = 1",
        COMMON,
    ),
    Mutant(
        "a round wins because a hard site is absent",
        CHOICE,
        "weighted_mean([one for _, one in pairs])",
        "weighted_mean(old)",
        ABSENT,
    ),
    Mutant("the patience lasts one round longer", CHOICE, "stale >= patience", "stale > patience", ABSENT),
    Mutant(
        "the validation part is held out by image",
        VALIDATION,
        "range(len(train)) if train.groups is None or train.people is not None else train.groups.tolist()",
        "range(len(train))",
        f"{V}a_share_is_held_out_by_patient_and_the_test_part_stays",
    ),
    Mutant(
        "the validation part is also trained on",
        VALIDATION,
        "train_subset = train.subset(np.flatnonzero(~is_valid))",
        "train_subset = train",
        f"{V}a_share_is_held_out_by_patient_and_the_test_part_stays",
    ),
    Mutant(
        "a warm start validates on what it was trained on",
        VALIDATION,
        "history.load_for_run(data) or history.load_for_ancestor(data)",
        "history.load_for_run(data)",
        f"{V}a_warm_start_validates_on_nothing_that_was_trained_on",
    ),
    Mutant(
        "cached DINOv2 features serve another network",
        "degan/metrics/dinov2_metrics.py",
        "{self._network.key} ",
        "",
        "tests/degan/metrics/test_drawn_caches.py::test_a_used_cache_gives_the_results_of_an_empty_one",
    ),
    Mutant(
        "the key of the FID's reference covers only the last batch",
        "degan/metrics/full_fid.py",
        "[key.encode(), train",
        "[network.sha256.encode(), train",
        "tests/degan/metrics/test_drawn_caches.py::test_a_used_cache_gives_the_results_of_an_empty_one",
    ),
    Mutant(
        "proximity counts a repeated training image",
        NEIGHBOURS,
        " & ~is_repeated",
        "",
        f"{N}repeated_real_samples_have_no_proximity",
    ),
    Mutant(
        "proximity swaps the samples and the real images",
        "degan/metrics/dinov2_metrics.py",
        "proximity(some, reference)",
        "proximity(reference, some)",
        f"{F}samples_and_real_images_are_compared_in_equal_numbers_with_one_reference",
    ),
    Mutant(
        "a low proximity is not far from real images",
        LIKENESS,
        "proximity.value < FAR_SHARE * proximity.real",
        "proximity.value < 0",
        f"{R}the_proximity_comes_first_and_alone_makes_samples_far",
    ),
    Mutant(
        "a run without proximity loses its other figures",
        LIKENESS,
        "in (metrics.DISTANCE, metrics.PRECISION, metrics.RECALL)",
        "in metrics.LIKENESS",
        f"{R}runs_with_and_without_proximity_are_compared",
    ),
)
