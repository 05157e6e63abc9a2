"""Mutants of precision, accumulation and the use of a device."""

from tests.mutants.mutant import Mutant

PASSES = "tests/degan/training/test_passes.py::"
FIRST_RUN = "tests/degan/test_first_run_on_device.py::"
CAPTURE = "tests/degan/training/test_capture.py::"

MUTANTS = (
    Mutant(
        "a recording keeps the weight of the reconstruction",
        "degan/training/gan/gan_pair.py",
        "(weight,) = scalars(lambda: [",
        "(weight,) = (lambda compute: compute())(lambda: [",
        f"{CAPTURE}test_200_replays_equal_eager_steps",
    ),
    Mutant(
        "a replay is not compared",
        "degan/training/device/capture.py",
        "if not torch.stack(agreements).all():",
        "if False:",
        f"{CAPTURE}test_a_step_that_cannot_be_replayed_is_reported_once_and_trains_eagerly",
    ),
    Mutant(
        "a skipped step decays the moments",
        "degan/training/learner/masked.py",
        "optimiser.step(self._mask)",
        "optimiser.step()",
        f"{CAPTURE}test_a_skipped_replay_changes_no_weight_statistic_moment_or_step_count",
    ),
    Mutant(
        "the second stage replays the first",
        "degan/training/gan/two_stages.py",
        "return super()._phase, self._stages.judges_crops",
        "return super()._phase",
        f"{CAPTURE}test_a_new_stage_gets_its_own_recording",
    ),
    Mutant(
        "the gradient of a scaled loss stays scaled",
        "degan/training/device/precision.py",
        "one.div_(self.factor).sum()",
        "one.sum()",
        f"{PASSES}test_mixed_precision_is_autocast_and_a_grad_scaler_around_the_whole_loss",
    ),
    Mutant(
        "accumulated gradients are summed",
        "degan/training/learner/accumulation.py",
        "torch.div(total, len(batch_metrics), out=gradient)",
        "gradient.copy_(total)",
        f"{PASSES}test_accumulated_batches_are_one_large_batch",
    ),
    Mutant(
        "initial weights are drawn on the device",
        "degan/user_code.py",
        "with libraries_seeded(SEED), drawn_on_cpu():",
        "with libraries_seeded(SEED):",
        f"{FIRST_RUN}test_networks_that_are_made_on_the_device_train_to_the_weights_of_the_cpu",
    ),
    Mutant(
        "a copy to the host also converts the type",
        "degan/training/device/transfers.py",
        "values.cpu().to(dtype)",
        'values.to("cpu", dtype)',
        "tests/degan/training/test_transfers.py::test_a_score_is_the_mean_of_the_values_on_the_device",
    ),
    Mutant(
        "autocast keeps the device's own rules",
        "degan/training/device/precision.py",
        "float32_operators.register(device.type)",
        "pass",
        "tests/degan/training/test_float32_operators.py::test_value_and_gradient_are_those_of_float32",
    ),
    Mutant(
        "the ranks of two script workers share a GPU",
        "degan/features/script/gpus.py",
        "local_rank * ranks % len(names)",
        "local_rank % len(names)",
        "tests/degan/features/script/test_gpus.py::test_each_worker_sees_its_own_gpus_first",
    ),
)
