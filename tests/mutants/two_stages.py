"""Mutants of training in two stages."""

from tests.mutants.mutant import Mutant

TESTS = "tests/degan/training/test_two_stages.py::"

MUTANTS = (
    Mutant(
        "two stages: the run does not report its progress",
        "degan/core/runtime/driver.py",
        "and self._settings.has_two_stages",
        "and False",
        TESTS + "test_workers_change_the_stage_together_also_across_a_resume[federated]",
    ),
    Mutant(
        "two stages: the real crop is at another place",
        "degan/training/gan/two_stages.py",
        "factor * corners",
        "corners",
        TESTS + "test_a_trained_crop_is_the_same_place_of_the_sample_and_of_the_real_image",
    ),
    Mutant(
        "two stages: the first stage trains on",
        "degan/training/gan/two_stages.py",
        "torch.no_grad()",
        "torch.enable_grad()",
        TESTS + "test_each_stage_trains_all_of_its_weights_and_no_others",
    ),
    Mutant(
        "two stages: the noise is not the latent's",
        "degan/models/upsampler.py",
        "noise = latents @",
        "noise = torch.randn_like(latents) @",
        TESTS + "test_a_latent_determines_its_image_and_an_untrained_upsampler_only_enlarges",
    ),
)
