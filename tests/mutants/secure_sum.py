"""Mutants of the secure sum."""

from tests.mutants.mutant import Mutant

MASKS = "degan/features/secure_sum/masks.py"
PURE = "tests/degan/features/secure_sum/test_secure_sum.py::test_"

MUTANTS = (
    Mutant(
        "the masks do not depend on the model that a site was given",
        MASKS,
        "[attempt.nonce.hex(), asked.hex(), told,",
        "[attempt.nonce.hex(), told,",
        f"{PURE}a_leader_that_tells_one_site_something_else_gets_noise",
    ),
    Mutant(
        "a copied key makes two masks cancel",
        MASKS,
        "context + pair)",
        "context)",
        f"{PURE}a_site_that_shows_the_key_of_another_uncovers_no_third",
    ),
    Mutant(
        "an opened update can enter another sum",
        MASKS,
        "        self.forget()\n        return seed",
        "        self._sealed = None\n        return seed",
        f"{PURE}an_update_enters_one_sum_and_a_nonce_is_answered_once",
    ),
    Mutant(
        "a site leaves the size of the cohort to the leader",
        MASKS,
        "if len(cards) < self.least:",
        "if len(cards) < 2:",
        f"{PURE}a_site_refuses_a_cohort_that_is_small_padded_or_forged",
    ),
    Mutant(
        "a site sends its seed after its lease",
        "degan/features/secure_sum/member.py",
        "if not self._link.rendezvous.lease.is_held:",
        "if False:",
        "tests/degan/features/secure_sum/test_secure_rounds.py::test_without_its_lease_a_site_sends_no_seed_and_all_train_again",
    ),
    Mutant(
        "a mask repeats in every block",
        "degan/features/secure_sum/masks.py",
        "stream.update_into(",
        "Cipher(algorithms.AES(mask.seed), modes.CTR(bytes(16))).encryptor().update_into(",
        "tests/degan/features/secure_sum/test_drawn_masks.py::"
        "test_each_mask_is_one_keystream_over_all_blocks_and_parts",
    ),
    Mutant(
        "a second attempt has the own mask of the first",
        "degan/features/secure_sum/masks.py",
        "attempt, os.urandom(SEED_BYTES)",
        "attempt, self._sealed[1] if self._sealed else os.urandom(SEED_BYTES)",
        "tests/degan/features/secure_sum/test_drawn_masks.py::"
        "test_over_several_rounds_the_leader_learns_the_means_and_otherwise_noise",
    ),
    Mutant(
        "every block of a change is added to the first of the model",
        "degan/features/secure_sum/fixed_point.py",
        "[piece.values][block]",
        "[piece.values][: values.size]",
        "tests/degan/features/secure_sum/test_drawn_masks.py::"
        "test_over_several_rounds_the_leader_learns_the_means_and_otherwise_noise",
    ),
)
