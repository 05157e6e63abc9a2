"""Mutants of the recipes and of the plan."""

from tests.mutants.mutant import Mutant

PLAN = "tests/degan/planning/test_plan.py::"
TABLES = "tests/degan/settings/test_recipes.py::"
BY_STEP = "tests/degan/training/test_by_step.py::"
STORED = "tests/degan/migrations/test_settings.py::"

MUTANTS = (
    Mutant(
        "a stored run gets today's values for the settings that it lacks",
        "degan/settings/fitting.py",
        "for key in keys})",
        "for key in ()})",
        STORED + "test_a_stored_run_keeps_its_values_and_digests",
    ),
    Mutant(
        "a model flag selects the stages",
        "degan/settings/recipes.py",
        "not settings.mode.traits.uses_peer_discriminators)",
        'value_of(given, "model.noise", True))',
        TABLES + "test_each_setting_changes_only_itself_and_its_documented_followers",
    ),
    Mutant(
        "a shared discriminator does not give way to several steps",
        "degan/settings/concessions.py",
        "settings.discriminator_steps > 1 or (alternates",
        "(alternates",
        "tests/degan/settings/test_concessions.py::test_a_concession_is_announced_and_equals_giving_its_values",
    ),
    Mutant(
        "a plan with passes by the clock counts them as local steps",
        "degan/planning/length.py",
        "pass_s / draft.step.batch_s if pass_s else batches_per_step(draft.settings)",
        "batches_per_step(draft.settings)",
        PLAN + "test_photos_on_a_home_link_train_by_the_clock_if_the_hosts_are_unequal_or_fast",
    ),
    Mutant(
        "the optimisers never hear of their decay",
        "degan/training/learner/gradient_learner.py",
        "decay_after = self._optimiser.decay_after",
        "decay_after = 0",
        BY_STEP + "test_adam_with_a_decay_equals_torchs_adam_with_that_schedule",
    ),
    Mutant(
        "the class gain fades below one",
        "degan/training/gan/gan_pair.py",
        "max(1 / model.class_gain, fade(",
        "max(0, fade(",
        BY_STEP + "test_a_fading_class_gain_ends_as_a_gain_of_one_and_slows_no_other_weight",
    ),
    Mutant(
        "a shift repeats the border instead of mirroring it",
        "degan/training/gan/augment.py",
        "last - (last - positions.abs()).abs()",
        "positions.clamp(0, last)",
        "tests/degan/training/test_augment.py::test_a_shift_is_a_crop_of_each_image_with_mirrored_borders",
    ),
    Mutant(
        "a resume forgets the augmentation's probability",
        "degan/training/gan/gan_pair.py",
        "component.load(moments)",
        "component.load({})",
        BY_STEP + "test_a_restored_worker_continues_bitwise",
    ),
    Mutant(
        "a resume takes the stored length",
        "degan/settings/fitting.py",
        " if key not in recipes.LENGTH_KEYS",
        "",
        TABLES + "test_the_users_limit_replaces_the_planned_one_also_at_a_resume",
    ),
    Mutant(
        "evaluations overrun the planned time",
        "degan/planning/length.py",
        "    draft = _affordable(draft, start_s, least)\n",
        "",
        PLAN + "test_a_run_keeps_its_time_and_trains_for_three_quarters_of_it",
    ),
    Mutant(
        "a thumbnail decides the size",
        "degan/planning/data_survey.py",
        "statistics.median(map",
        "min(map",
        "tests/degan/planning/test_survey.py::" + "test_the_typical_image_decides_and_the_plan_shows_what_was_read",
    ),
    Mutant(
        "a local critic takes one step",
        "degan/core/runtime/training.py",
        "self._batch = self._train_discriminator_ahead(self._batch)",
        "pass",
        "tests/degan/training/test_gan_contract.py::"
        + "test_a_local_critic_takes_the_steps_of_the_plain_loop_in_an_exchange_of_gradients",
    ),
    Mutant(
        "a worker does not flip",
        "degan/core/job/setup.py",
        ", settings.data.flip)",
        ")",
        "tests/benchmarks/test_gan_speed.py::" + "test_the_team_has_the_weights_of_real_workers",
    ),
)
