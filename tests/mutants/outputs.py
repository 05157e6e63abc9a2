"""Mutants of a GAN's outputs: units, latents, FID, the common generator, and what counts as a finding."""

from tests.mutants.mutant import Mutant

UNITS, LATENTS = "tests/degan/trained/synthetic/test_units.py::", "tests/degan/trained/synthetic/test_latents.py::"
AVERAGE = "tests/degan/core/runtime/test_final_average.py::"
COPIES = "tests/degan/trained/synthetic/test_generate.py::test_near_copies_are_a_finding_beyond_the_false_alarms"

MUTANTS = (
    Mutant(
        "MONOCHROME1 stays inverted",
        "degan/data/units.py",
        "window[::-1] if True in inverted else window",
        "window",
        UNITS + "test_every_output_has_the_values_of_the_files[inverted]",
    ),
    Mutant(
        "signed values are written as unsigned",
        "degan/storage/artifacts/tiff.py",
        "image[..., 0],",
        "image[..., 0].astype(np.uint16),",
        UNITS + "test_values_beyond_the_window_are_clipped_and_pillow_reads_signed_ones",
    ),
    Mutant(
        "an archive drops its fourth channel silently",
        "degan/data/npz.py",
        "[EXTRA_CHANNEL] if stored_channels == 4",
        "[EXTRA_CHANNEL] if False",
        "tests/degan/data/test_discarded.py::test_an_archive_and_a_custom_dataset",
    ),
    Mutant(
        "a draw ignores the truncation",
        "degan/trained/synthetic/drawing.py",
        "self._truncated(inputs) | {",
        "inputs | {",
        LATENTS + "test_truncation_scales_the_latents[0.5]",
    ),
    Mutant(
        "a path jumps between the members of a mixture",
        "degan/trained/synthetic/drawing.py",
        "self.renderer.with_members(self._truncated(inputs)) | inputs",
        "inputs",
        LATENTS + "test_a_path_stays_with_one_member_of_a_mixture",
    ),
    Mutant(
        "a loop jumps between classes",
        "degan/trained/synthetic/interpolation.py",
        "fractions if is_blended else",
        "fractions if False else",
        "tests/degan/trained/synthetic/test_seeds.py::test_a_loop_passes_its_samples_and_has_no_jump",
    ),
    Mutant(
        "the full FID is to the test set",
        "degan/cli/checkpoint_metrics.py",
        'train = load(settings.data, settings.image_size, "train")',
        'train = load(settings.data, settings.image_size, "test")',
        "tests/degan/metrics/test_inception.py::"
        "test_the_full_fid_is_torch_fidelitys_of_the_generated_and_the_training_folder",
    ),
    Mutant(
        "each worker keeps its own EMA",
        "degan/core/job/hand_over.py",
        "        self._agree_on_average(step)\n",
        "",
        AVERAGE + "test_all_workers_have_one_generator[parameters]",
    ),
    Mutant(
        "an EMA need not fit its sketch",
        "degan/core/runtime/final_average.py",
        "if np.array_equal(sketch_of(self._settings, post.vectors), sketch):",
        "if True:",
        AVERAGE + "test_the_others_choose_again_if_the_chosen_worker_does_not_deliver",
    ),
    Mutant(
        "each worker has its own 5% of false claims",
        "degan/metrics/difference_intervals.py",
        "(2 * comparisons)",
        "2",
        "tests/degan/features/verdict/test_equal_shards.py::test_one_run_in_twenty_has_a_false_claim",
    ),
    Mutant(
        "any flagged sample is a finding",
        "degan/storage/runs/false_alarms.py",
        "held_out) <= LEVEL",
        "held_out) < 1",
        COPIES,
    ),
    Mutant(
        "one exact copy is a false alarm",
        "degan/metrics/copies.py",
        "self.certain > 0 or ",
        "",
        COPIES,
    ),
)
