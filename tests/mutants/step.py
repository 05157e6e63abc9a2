"""Mutants of the computation of a step of a GAN, of the shown network, and of the order of the values."""

from tests.mutants.mutant import Mutant

LOSSES, GUARD = "degan/training/gan/losses.py", "degan/training/learner/guard.py"
NETWORKS, CLASSIFIER = "degan/training/learner/gradient_learner.py", "degan/training/tasks/task_learner.py"
OPTIMISERS = "degan/training/optim/optimisers.py"
CLASSIFIED = "tests/degan/training/test_classifier.py::test_"
STEP = "tests/degan/training/test_step.py::test_training_is_that_of_plain_torch"
RESUMED = "tests/degan/storage/artifacts/test_checkpoints.py::test_training_goes_on_bit_for_bit"
AVERAGE = "tests/degan/training/test_step.py::test_the_average_takes_what_its_decay_leaves_of_a_step"
SEEDS = (
    "tests/degan/storage/artifacts/test_shown_network.py::test_every_worker_draws_latents_and_mixing_weights_of_its_own"
)
ORDER = "tests/degan/training/test_pair_order.py::test_"
LOCAL = "tests/degan/modes/test_local.py::test_"
FLAT, OWN = "degan/training/learner/flat.py", "tests/degan/training/test_own_networks.py::test_"
RATES = "optimiser.generator_lr, DISCRIMINATOR: optimiser.discriminator_lr}"
SWAPPED = "optimiser.discriminator_lr, DISCRIMINATOR: optimiser.generator_lr}"
ADVERSARIAL, GAN_LOSSES = "degan/training/gan/adversarial.py", "degan/training/gan/gan_losses.py"
CONTRACT, SPECTRAL = "tests/degan/training/test_gan_contract.py::test_", "tests/degan/models/test_spectral.py::test_"

MUTANTS = (
    Mutant(
        "a joiner begins its own warm start",
        "degan/core/runtime/peer_runner.py",
        " | (counters.keys() & {BATCHES})",
        "",
        "tests/degan/modes/test_unequal_classes.py::test_a_joiner_ends_the_warm_start_with_the_others",
    ),
    Mutant(
        "D's labels are swapped",
        GAN_LOSSES,
        "= gan.score_real(), gan.score_fake()",
        "= gan.score_fake(), gan.score_real()",
        STEP,
    ),
    Mutant("D is not frozen in G's pass", FLAT, "        self.freeze(True)\n", "", STEP),
    Mutant(
        "the critic's steps share a batch",
        "degan/core/runtime/training.py",
        "            (batch,) = self._batches(1)\n",
        "",
        f"{CONTRACT}wgan_gp_with_five_critic_steps_on_patches_is_the_plain_loop",
    ),
    Mutant(
        "a custom loss's step begins again at a resume",
        ADVERSARIAL,
        "frechet or self.settings.loss == OWN",
        "frechet",
        f"{CONTRACT}a_loss_with_state_and_a_lazy_term_resumes_bitwise",
    ),
    Mutant(
        "a paired model ignores its loss",
        "degan/training/gan/paired.py",
        "inputs, loss)",
        "inputs, loss.detach())",
        f"{CONTRACT}pix2pix_is_the_plain_loop",
    ),
    Mutant(
        "the scales of a discriminator are summed",
        "degan/models/logits.py",
        "in logits]).mean(dim=0)",
        "in logits]).sum(dim=0)",
        f"{CONTRACT}each_scale_has_the_same_weight_in_losses_and_penalties",
    ),
    Mutant(
        "the EMA averages singular vectors",
        FLAT,
        "layer.iterate(start, max(1, math.ceil(weight * spectral.ITERATIONS)))",
        "pass",
        f"{SPECTRAL}the_vectors_of_the_ema_follow_its_weights",
    ),
    Mutant(
        "workers keep averaged singular vectors",
        NETWORKS,
        "spectral.refit(self._flats.get(AVERAGE, self._first).spectral_layers)",
        "pass",
        f"{SPECTRAL}an_average_of_workers_has_norm_one",
    ),
    Mutant("the rates are swapped", ADVERSARIAL, RATES, SWAPPED, STEP),
    Mutant(
        "a loaded count of steps is lost",
        "degan/training/learner/gradient_learner.py",
        "self._optimisers[name].steps = int(counters[name])",
        "pass",
        RESUMED,
    ),
    Mutant(
        "a schedule leaves the user's optimiser alone",
        "degan/training/tasks/custom_optimiser.py",
        "group[LR_KEY] = rate * lr_factor",
        "group[LR_KEY] = rate",
        "tests/degan/training/test_task.py::test_a_schedule_scales_the_rate_of_each_group",
    ),
    Mutant(
        "the state of the user's optimiser is not resumed",
        "degan/storage/artifacts/learner_state.py",
        "custom.restore(state)",
        "pass",
        "tests/degan/training/test_task.py::test_a_checkpoint_of_another_optimiser_is_refused",
    ),
    Mutant(
        "a frozen parameter that has changed is lost",
        "degan/training/learner/frozen.py",
        " if self._checksums.get(name) == _checksum(one)",
        "",
        "tests/degan/training/test_task.py::test_a_frozen_parameter_that_the_loss_changes_is_in_the_checkpoint",
    ),
    Mutant(
        "every metric is taken for a mean over cases",
        "degan/metrics/whole_part.py",
        "return value == mean or abs(",
        "return True or abs(",
        "tests/degan/metrics/test_whole_part.py::test_a_metric_is_that_of_all_cases_whatever_the_batches_and_the_order",
    ),
    Mutant("R1 without its half", ADVERSARIAL, "loss + 0.5 * weight", "loss + weight", STEP),
    Mutant(
        "the penalty draws a weight a value, and not one a sample",
        LOSSES,
        "weights_shape = (real.shape[0],) + (1,) * (real.dim() - 1)",
        "weights_shape = real.shape",
        STEP,
    ),
    Mutant(
        "the average leaves running statistics out",
        "degan/training/learner/flat.py",
        "        self.load_statistics(self.statistics().lerp_(other.statistics(), weight))\n",
        "",
        f"{AVERAGE} {STEP}",
    ),
    Mutant(
        "a saved run shows the generator itself",
        "degan/trained/saved.py",
        'strip_prefix("ema.",',
        'strip_prefix("generator.",',
        "tests/degan/storage/artifacts/test_shown_network.py::test_a_run_measures_draws_and_saves_the_average",
    ),
    Mutant(
        "all workers draw the same latents",
        ADVERSARIAL,
        'spawn_seed(self.settings.seed, "latents", worker)',
        'spawn_seed(self.settings.seed, "latents")',
        SEEDS,
    ),
    Mutant(
        "a settled exchange keeps its own statistics",
        "degan/core/runtime/partial_exchange/runner.py",
        "self._learner.load_statistics(self._mean_statistics)",
        "self._learner.load_statistics(own)",
        "tests/degan/training/test_step.py::test_a_synchronous_exchange_is_plain_torch_on_the_mean",
    ),
    Mutant(
        "D's statistics travel before G's",
        NETWORKS,
        "flat.statistics_size for name, flat in shared.items()}",
        "flat.statistics_size for name, flat in reversed(shared.items())}",
        f"{ORDER}a_model_is_weights_statistics_and_moments_of_generator_and_discriminator",
    ),
    Mutant(
        "a state of before the first step leaves moments",
        NETWORKS,
        "if name in counters and f",
        "if counters.get(name) and f",
        f"{ORDER}a_state_of_before_the_first_step_leaves_no_moments_of_ours",
    ),
    Mutant(
        "statistics that are not finite stay",
        GUARD,
        "            return True\n        self._learner.restore(before)\n",
        "            return True\n",
        f"{LOCAL}statistics_are_kept_apart_and_set_back_each_in_its_place",
    ),
    Mutant(
        "the gate reaches nothing",
        "degan/core/runtime/connect.py",
        '        "norm_gate": bus.norm_gate,\n',
        "",
        "tests/degan/training/test_guard.py::test_the_gate_changes_nothing_without_an_attacker_and_leaves_an_attacker_out",
    ),
    # --- two settings together ---
    Mutant(
        "optimisers that are made anew forget the schedule",
        NETWORKS,
        "rate = self._lr_factor * self._rates",
        "rate = self._rates",
        "tests/degan/training/test_step.py::test_optimisers_that_are_made_anew_keep_the_share_of_the_schedule",
    ),
    Mutant(
        "the gradient from the feedbacks is not clipped",
        "degan/core/runtime/split_step.py",
        "        pair.clip(pair.generator)\n",
        "",
        "tests/degan/training/test_step.py::test_each_way_to_a_gradient_obeys_the_clip",
    ),
    Mutant(
        "the objects of a mode are not wrapped as their learner is",
        NETWORKS,
        "            wrapper(part)\n",
        "            pass\n",
        "tests/degan/training/test_gan_apart.py::test_an_injected_fault_reaches_the_pieces_of_a_step",
    ),
    # --- a person's networks ---
    Mutant(
        "a replaced parameter is left alone",
        FLAT,
        "        outputs = function(self.module, *arguments)\n        self.rebind_parameters()\n",
        "        outputs = function(self.module, *arguments)\n",
        "tests/degan/training/test_flat.py::test_a_parameter_that_forward_replaces_is_trained_as_in_plain_torch",
    ),
    Mutant(
        "a callback draws from the numbers of the training",
        NETWORKS,
        "with seeded(seed, self.device), libraries_seeded(seed), ",
        "with libraries_seeded(seed), ",
        f"{OWN}a_callback_leaves_no_trace_in_the_training",
    ),
    Mutant(
        "a layer in eval() trains after an evaluation",
        "degan/models/evaluating.py",
        "            module.training = is_training\n",
        "            pass\n",
        f"{OWN}a_frozen_part_stays_and_the_average_has_all_that_the_generator_has",
    ),
    Mutant(
        "of a step on a GPU the statistics are not looked at",
        GUARD,
        " & torch.as_tensor(self._learner.snapshot()).isfinite().all()",
        "",
        "tests/degan/training/test_far.py::test_statistics_that_overflow_far_away_are_set_back",
    ),
    # --- the classifier ---
    Mutant(
        "a classifier forgets to clear its gradient",
        CLASSIFIER,
        "        flat.clear_gradient()\n        try:",
        "        try:",
        f"{CLASSIFIED}training_is_that_of_plain_torch",
    ),
    Mutant(
        "a classifier is measured in its training mode",
        NETWORKS,
        "with evaluating(self._first.module):",
        "if True:",
        f"{CLASSIFIED}logits_are_of_the_evaluation_mode_and_training_goes_on",
    ),
    Mutant(
        "accuracy is the share of what is wrong",
        "degan/metrics/task_evaluator.py",
        "predicted == labels",
        "predicted != labels",
        "tests/degan/metrics/test_accuracy.py::test_the_metrics_by_hand",
    ),
    Mutant(
        "labels come in the order of the data set",
        "degan/data/base.py",
        "self.labels[np.asarray(indices, dtype=np.int64)]",
        "self.labels[: len(indices)]",
        "tests/degan/data/test_data.py::test_a_batch_has_the_labels_of_its_samples",
    ),
    Mutant(
        "a projected GAN augments only the reals",
        "degan/training/gan/gan_pair.py",
        "features(self._augmented(fake))",
        "features(fake)",
        "tests/degan/training/test_drawn_gans.py::test_every_step_equals_plain_autograd_also_after_a_resume",
    ),
    Mutant(
        "the sampling cache stays while one tensor is unchanged",
        "degan/training/gan/gan_pair.py",
        "not all(map(torch.equal",
        "not any(map(torch.equal",
        "tests/degan/training/test_drawn_gans.py::test_samples_follow_every_change_of_the_ema_and_the_mixture",
    ),
    Mutant(
        "an accumulated step replays other latents",
        "degan/training/gan/adversarial.py",
        "        on_host(lambda: self._latent_rng.set_state(self._pending_latents))\n",
        "",
        "tests/degan/training/test_drawn_gans.py::test_every_step_equals_plain_autograd_also_after_a_resume",
    ),
    Mutant(
        "cached projections are keyed by one channel",
        "degan/models/projection.py",
        "image.tobytes()",
        "image[0].tobytes()",
        "tests/degan/training/test_drawn_gans.py::test_every_step_equals_plain_autograd_also_after_a_resume",
    ),
    Mutant(
        "a restored worker samples from the mixture of another",
        "degan/training/gan/gan_pair.py",
        "            self._sampling_cache = None\n            self._means",
        "            self._means",
        "tests/degan/training/test_drawn_gans.py::test_samples_follow_every_change_of_the_ema_and_the_mixture",
    ),
)
