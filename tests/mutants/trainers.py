"""Mutants of the callbacks for Trainers."""

from tests.mutants.mutant import Mutant

FOLDER = "degan/features/script/"
TRAINERS = "tests/degan/features/script/test_trainers.py::"
KILLED = TRAINERS + "test_one_worker_that_is_killed_in_each_pass_ends_as_the_trainer_without_degan"
LATE = TRAINERS + "test_a_late_site_trains_at_the_rates_that_it_would_have_had_from_the_start"

MUTANTS = (
    Mutant(
        "a site sends its last weights, and not its EMA",
        FOLDER + "lightning_hooks.py",
        "replace_weights(trainer, loop.evidence.tensors()) if is_replaced else {}",
        "{}",
        KILLED + "[ema]",
    ),
    Mutant(
        "an EMA behind degan's callback lacks the last step",
        FOLDER + "lightning_hooks.py",
        "trainer.callbacks = [*trainer.callbacks[:place], *after]",
        "pass",
        KILLED + "[ema-after-degan-by-steps]",
    ),
    Mutant(
        "a round counts the steps of both optimisers",
        FOLDER + "lightning_progress.py",
        "total.ready if self._counts_batches else",
        "total.ready if False else",
        KILLED + "[gan-by-steps]",
    ),
    Mutant(
        "a Lightning round counts batches",
        FOLDER + "lightning_progress.py",
        "total.ready if self._counts_batches else",
        "total.ready if True else",
        TRAINERS + "test_lightning_resumes_within_an_epoch_with_its_steps_and_rates[accumulating]",
    ),
    Mutant(
        "a resumed EarlyStopping misses the end of an epoch",
        FOLDER + "lightning_hooks.py",
        "progress.end_epoch(self)",
        "pass",
        TRAINERS + "test_the_state_of_lightnings_callbacks_resumes[epochs]",
    ),
    Mutant(
        "Lightning prefetches its first epoch in a public order",
        FOLDER + "lightning_hooks.py",
        "progress.iterate_again()",
        "pass",
        TRAINERS + "test_under_a_secure_sum_the_first_epoch_has_a_secret_order_also_with_prefetching",
    ),
    Mutant(
        "a resumed Hugging Face Trainer repeats its epoch's batches",
        FOLDER + "huggingface_hooks.py",
        "position.steps * args.gradient_accumulation_steps",
        "0",
        KILLED + "[huggingface-by-steps]",
    ),
    Mutant(
        "a late Trainer guesses the pace of its schedulers",
        FOLDER + "passes.py",
        "self.loop.schedules.expect(scheduler, pace, is_assumed)",
        "pass",
        LATE + "[huggingface-by-steps]",
    ),
    Mutant(
        "the sites' vocabularies are not compared",
        FOLDER + "huggingface_labels.py",
        'labels["vocabulary"] = vocabulary',
        "pass",
        TRAINERS + "test_sites_whose_indices_mean_different_things_are_refused[tokenizer]",
    ),
    Mutant(
        "a resume under a secure sum repeats the order of its epoch",
        FOLDER + "samplers.py",
        " is None or is_secret:",
        " is None:",
        "tests/degan/features/script/test_samplers.py",
    ),
)
