"""Mutants of the layout of the weights, and of the Frechet loss."""

from tests.mutants.mutant import Mutant

LAYOUT, LOSS = "tests/degan/training/test_layout.py::test_", "tests/degan/training/test_frechet.py::test_"

MUTANTS = (
    Mutant(
        "tensors have no padding",
        "degan/training/device/layout.py",
        "gap = -self.padded_size % ALIGNMENT",
        "gap = 0",
        LAYOUT + "both_networks_the_ema_and_local_tensors_are_aligned",
    ),
    Mutant(
        "clipping spreads NaN into the padding",
        "degan/training/learner/gradient_learner.py",
        ".clamp(max=1.0).nan_to_num(1.0)",
        ".clamp(max=1.0)",
        LAYOUT + "a_clipped_gradient_that_is_not_finite_leaves_the_padding_zero",
    ),
    Mutant(
        "the Frechet loss has no transport map",
        "degan/training/gan/frechet.py",
        "centred @ self.whitening @ self.transport",
        "centred @ self.whitening",
        LOSS + "the_gradient_is_autograds_of_the_exact_distance",
    ),
    Mutant(
        "a resume keeps an outdated transport map",
        "degan/training/gan/component.py",
        "            self.note_loaded()\n",
        "",
        LOSS + "a_resume_and_a_stash_continue_bitwise",
    ),
    Mutant(
        "a class of one patient has its own mean",
        "degan/training/gan/frechet_loss.py",
        "np.bincount(pairs[0], minlength",
        "np.bincount(labels, minlength",
        LOSS + "classes_of_few_patients_share_one_mean",
    ),
)
