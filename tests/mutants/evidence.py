"""What a user could publish: the verdict and its baseline, the study's table, the arena, and who was trained on."""

from tests.mutants.mutant import Mutant

ALONE, JUDGE = "degan/features/verdict/alone_training.py", "degan/features/verdict/baseline.py"
COMPARISON, PERSONAL = "degan/metrics/comparison.py", "degan/features/verdict/personal.py"
UTILITY, TABLE = "degan/metrics/utility_evaluator.py", "degan/features/study/reports/study_table.py"

T = "tests/degan/test_evidence.py::test_"
WARM = f"{T}alone_starts_from_the_runs_initial_weights"
DIRECTION = f"{T}each_choice_and_the_verdict_follow_the_metrics_direction"
AT_SITES = f"{T}each_model_is_tested_at_each_site"
ABSENT = f"{T}alone_trains_for_the_whole_study_at_a_site_that_was_absent"
GAN = f"{T}a_generators_classifier_learns_from_the_sites_images_and_1200_samples"
MEAN = f"{T}the_studys_mean_counts_each_site_with_the_studys_model_once"
TUNING = f"{T}the_arena_tunes_on_validation_data_and_reports_the_test_data"
MOVED = f"{T}a_resume_refuses_images_that_have_changed_sets"
PATIENTS = f"{T}the_membership_test_counts_each_patient_once"
LEFT_OUT = f"{T}a_case_without_a_value_with_either_model_is_left_out_of_both_means"
P = "tests/degan/features/verdict/test_personal.py::test_"

MUTANTS = (
    Mutant(
        "the personal model is chosen on the test part",
        JUDGE,
        "self.shard, evaluator.valid) if",
        "self.shard, evaluator.test) if",
        f"{P}the_personal_model_is_the_candidate_that_fits_the_validation_data",
    ),
    Mutant(
        "any lead keeps the lone model",
        PERSONAL,
        "1.0 if name == ALONE or difference.doubt else",
        "0.0 if name == ALONE else 1.0 if difference.doubt else",
        "tests/degan/features/verdict/test_personal_choice.py::test_a_candidate_needs_a_margin_to_replace_the_joint_model",
    ),
    Mutant(
        "a personal model outlives further training",
        "degan/trained/saved.py",
        " or not own_models.is_current(worker_dir, checkpoint)",
        "",
        f"{P}a_personal_model_is_never_that_of_an_earlier_end_and_stays_on_its_host",
    ),
    Mutant(
        "the baseline ignores init_from",
        ALONE,
        "initial_weights.load(learner, self.settings, self.worker, shard.source.class_names)",
        "pass",
        WARM,
    ),
    Mutant("the initial weights are no candidate for the baseline's best", ALONE, "best.offer(0)", "pass", WARM),
    Mutant("the baseline is taken at its end", ALONE, "        best.restore_best()\n", "", DIRECTION),
    Mutant(
        "the baseline is taken at its best on the test data",
        ALONE,
        "validate_at, self.evaluator.validate)",
        "validate_at, lambda model: self.evaluator.evaluate(model)[0])",
        DIRECTION,
    ),
    Mutant(
        "the baseline's best is always its lowest figure", ALONE, "else score([metric])", "else metric.value", DIRECTION
    ),
    Mutant(
        "an absent site's baseline trains for the rounds that it took part in",
        ALONE,
        "round(step * batches_a_step(",
        "round((steps_trained or step) * batches_a_step(",
        ABSENT,
    ),
    Mutant("the verdict forgets that lower is better", COMPARISON, "        better=kind.better,\n", "", DIRECTION),
    Mutant(
        "the best round is always the highest",
        "degan/core/job/best_round.py",
        "metric=kind.word, better=kind.better",
        "metric=kind.word",
        DIRECTION,
    ),
    Mutant(
        "the interval of a mean counts images",
        COMPARISON,
        "first.values[None], second.values[None], patients, workers\n",
        "first.values[None], second.values[None], None, workers\n",
        f"{T}the_interval_of_a_mean_is_the_t_interval_of_the_patients",
    ),
    Mutant(
        "the bootstrap resamples images",
        COMPARISON,
        "_as_whole_set(second), patients,",
        "_as_whole_set(second), np.arange(len(patients)),",
        f"{T}the_interval_of_any_other_metric_is_a_paired_bootstrap_of_the_patients",
    ),
    Mutant(
        "the interval of an accuracy counts images",
        JUDGE,
        "compare_accuracies(alone, together, cases.patients, ",
        "compare_accuracies(alone, together, cases.numbers, ",
        f"{T}the_interval_of_an_accuracy_is_the_t_interval_of_the_patients",
    ),
    Mutant(
        "an interval has 90%",
        "degan/metrics/difference_intervals.py",
        "1 - (1 - CONFIDENCE) / (2 * comparisons)",
        "1 - (1 - CONFIDENCE) / comparisons",
        f"{T}the_interval_of_a_mean_is_the_t_interval_of_the_patients",
    ),
    Mutant(
        "many images make up for too few patients",
        "degan/metrics/difference_intervals.py",
        "_few_patients_caveat(observations)",
        "_few_patients_caveat(count)",
        f"{T}five_patients_prove_nothing_however_many_images_they_have",
    ),
    Mutant(
        "a case is left out of one side's mean only",
        COMPARISON,
        "~np.isnan(first.values + second.values)",
        "~np.isnan(first.values)",
        LEFT_OUT,
    ),
    Mutant(
        "every site's column has the worker's own test data",
        JUDGE,
        "self.settings.at_site(worker)",
        "self.settings",
        AT_SITES,
    ),
    Mutant(
        "across sites, the lone and the joint model are swapped",
        JUDGE,
        "for rows in pair]",
        "for rows in pair[::-1]]",
        AT_SITES,
    ),
    Mutant(
        "evaluate tests every worker at the first site",
        "degan/cli/checkpoint_metrics.py",
        "site_settings = settings.at_site(worker)",
        "site_settings = settings.at_site(0)",
        AT_SITES,
    ),
    Mutant(
        "a GAN's together omits the site's real images",
        UTILITY,
        "self._trained(both, seed)",
        "self._trained(generated, seed)",
        GAN,
    ),
    Mutant(
        "a GAN's together has as few samples as the site has images",
        UTILITY,
        "max(self._samples_per_class(generator), real_per_class)",
        "real_per_class",
        GAN,
    ),
    Mutant(
        "a GAN's three baselines have one seed",
        JUDGE,
        "evaluator.alone(self.shard, seed)",
        "evaluator.alone(self.shard, 0)",
        GAN,
    ),
    Mutant(
        "the study's mean is a median", TABLE, "statistics.fmean(one.alone for", "statistics.median(one.alone for", MEAN
    ),
    Mutant(
        "the study's mean counts a site with another model",
        TABLE,
        "site.report.verdict for site in counted if",
        "site.report.verdict for site in study.sites if",
        MEAN,
    ),
    Mutant(
        "a claim holds with two of three seeds",
        "degan/features/arena/claims.py",
        "HOLDS if ahead == len(ours)",
        "HOLDS if 2 * ahead > len(ours)",
        f"{T}a_claim_holds_only_with_every_seed",
    ),
    Mutant(
        "the arena tunes on the test data",
        "degan/features/arena/standings.py",
        "if result.failure or measure not in result.points[-1].valid:",
        "if result.points:",
        TUNING,
    ),
    Mutant(
        "a resume accepts images that changed sets",
        "degan/data/history.py",
        "not (matches.altered or moved)",
        "not matches.altered",
        MOVED,
    ),
    Mutant(
        "a resume accepts test images in the training set",
        "degan/data/history.py",
        "old.is_test != new.is_test",
        "old.is_test < new.is_test",
        MOVED,
    ),
    Mutant(
        "the membership test counts images",
        "degan/trained/synthetic/membership.py",
        "reals.patients or [",
        "[",
        PATIENTS,
    ),
    Mutant(
        "the membership test does not know the held-out patients",
        "degan/trained/synthetic/reals.py",
        "Cases(test, held_out).patients",
        "held_out",
        PATIENTS,
    ),
    Mutant(
        "another thread runs while all objects are listed",
        "degan/utils/heap.py",
        "compress(everything, is_wanted)",
        "everything",
        "tests/degan/core/job/test_inherited_threads.py",
    ),
)
