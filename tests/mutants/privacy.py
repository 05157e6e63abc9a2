"""Mutants of what privacy stands on: the account of the noise, the attacks; and of the shares of the weights."""

from tests.mutants.mutant import Mutant

ACCOUNT, ACCOUNTING = "degan/features/privacy/gossip/account.py", "degan/features/privacy/gossip/accountant.py"
GAUSSIAN, PROVEN, VIEW = (
    "degan/features/privacy/gaussian.py",
    "degan/features/privacy/gossip/proven.py",
    "degan/features/privacy/gossip/view.py",
)
RELEASES = "degan/features/privacy/gossip/releases.py"
EXPOSURE = "degan/features/privacy/gossip/exposure.py"
MEASURES, LINKABILITY = "degan/features/attack/measures.py", "degan/features/attack/linkability.py"
SHARING = "peers/neighbours/sharing.py"
OF_ACCOUNTS = "tests/degan/features/privacy/test_accounting.py::"
OF_CAPTURE = "tests/degan/features/privacy/test_capture.py::"
OF_EXPOSURE = "tests/degan/features/privacy/test_exposure.py::"
OF_GAUSSIAN = "tests/degan/features/privacy/test_gaussian.py::"
OF_POLICIES = "tests/degan/outgoing/test_policies.py::"
OF_PROOFS = "tests/degan/features/privacy/test_proven.py::"
OF_MEASURES = "tests/degan/features/attack/test_measures.py::"
OF_SHARING = "tests/peers/neighbours/test_sharing.py::"

MUTANTS = (
    # --- the account --------------------------------------------------------------------------------
    Mutant(
        "two clipped updates differ by one clip",
        ACCOUNT,
        "return 2 * self.clip / self.std if self.clip else math.inf",
        "return self.clip / self.std if self.clip else math.inf",
        f"{OF_ACCOUNTS}test_all_others_together_see_one_gaussian_mechanism_a_step",
    ),
    Mutant(
        "a guarantee without a clip",
        RELEASES,
        '"mode.noise.clip is 0, so an update may have any length": not noise.clip,',
        "",
        f"{OF_ACCOUNTS}test_what_takes_the_guarantee_away",
    ),
    Mutant(
        "noise that can be computed is counted",
        RELEASES,
        "noise.seed is not None,",
        "noise.seed is None and False,",
        f"{OF_ACCOUNTS}test_what_takes_the_guarantee_away",
    ),
    Mutant(
        "delta without its second half",
        GAUSSIAN,
        "delta = above - height * erfcx(far / math.sqrt(2))",
        "delta = above",
        f"{OF_GAUSSIAN}test_delta_is_the_part_of_one_density_above_the_other_one_times_e_to_the_epsilon",
    ),
    Mutant(
        "attackers forget what they have seen",
        EXPOSURE,
        "covariance = carried @ current.keeps.T + current.drift - gain @ gain.T",
        "covariance = carried @ current.keeps.T + current.drift",
        f"{OF_EXPOSURE}test_the_filter_finds_what_the_dense_matrices_give",
    ),
    Mutant(
        "an absent worker averages all the same",
        VIEW,
        "        weights = disconnect(self.weights, absent)\n",
        "        weights = self.weights\n",
        f"{OF_EXPOSURE}test_the_filter_knows_who_was_absent",
    ),
    Mutant(
        "one lucky attack proves an epsilon",
        PROVEN,
        "tpr = lower_limit(counts.found, counts.members, risk / 2) - delta",
        "tpr = counts.found / counts.members - delta",
        f"{OF_PROOFS}test_attacks_without_a_leak_prove_nothing",
    ),
    # --- what leaves a worker -----------------------------------------------------------------------
    Mutant(
        "losses leave beside the noise",
        "degan/core/runtime/gate.py",
        "outgoing_fields.filter_status(self._status, self._allowed)",
        "self._status",
        f"{OF_CAPTURE}test_only_noised_vectors_differ",
    ),
    Mutant(
        "with zip the final model has the share that cancels the noise",
        "degan/core/runtime/graph/outgoing_pipeline.py",
        "SEEN if isinstance(mode.noise, Zip) else KNOWN",
        "KNOWN",
        "tests/degan/features/privacy/test_joining.py::test_a_joiner_gets_nothing_that_the_neighbours_could_not_compute",
    ),
    Mutant(
        "a host gives its real images unasked",
        "launch/hosts/export.py",
        "site.has_own_data and not real_images",
        "False",
        "tests/launch/hosts/test_export.py::test_of_a_finished_run_the_real_images_stay_on_the_host_in_their_run_folder",
    ),
    # --- attacks ------------------------------------------------------------------------------------
    Mutant(
        "a vector that diverged has the surest members",
        MEASURES,
        "np.where(np.isfinite(scores), scores, -np.inf)",
        "np.where(np.isfinite(scores), scores, np.inf)",
        f"{OF_MEASURES}test_scores_that_are_not_finite_are_lowest_and_are_told",
    ),
    Mutant(
        "the control exchanges nobody",
        MEASURES,
        "replace=False)] = not kind",
        "replace=False)] = kind",
        f"{OF_MEASURES}test_exchanged_members_are_found_by_chance",
    ),
    Mutant(
        "an easy shard is everybody's",
        LINKABILITY,
        "fits = fits - fits.mean(axis=0)",
        "fits = fits - 0",
        "tests/degan/features/attack/test_attacks.py::test_the_rank_of_a_shard",
    ),
    # --- shares of the weights ----------------------------------------------------------------------
    Mutant(
        "topk sends what is largest and not what has changed",
        SHARING,
        "positions = sparse_codec.choose(self._public - self._last_sent)",
        "positions = sparse_codec.choose(self._public)",
        f"{OF_SHARING}test_with_a_part_of_the_values_the_workers_come_together",
    ),
    Mutant(
        "a lost state of choco is no loss",
        SHARING,
        'return self.incarnation in ("", state.incarnation) and state.round == self.round + ahead',
        "return True",
        f"{OF_SHARING}test_a_state_that_was_lost_costs_one_whole_state",
    ),
    Mutant(
        "a copy of choco that lacks a round is saved",
        SHARING,
        "for peer, copy in self._copies.items() if copy.round == self._round}",
        "for peer, copy in self._copies.items()}",
        f"{OF_SHARING}test_a_copy_that_lacks_a_round_is_not_saved",
    ),
    Mutant(
        "choco's own copy is what it meant to send",
        SHARING,
        "self._add(self._own, round_trip(self._sparse_codec, sent.copy()))",
        "self._add(self._own, difference)",
        f"{OF_SHARING}test_choco_never_moves_the_mean",
    ),
    Mutant(
        "each image of a patient has the whole weight",
        "degan/features/privacy/noisy_sum.py",
        "1.0 / images[patient]",
        "1.0 / images[patient] ** 0",
        "tests/degan/features/privacy/test_noisy_sum.py::test_a_sum_is_that_of_the_clipped_contributions",
    ),
    Mutant(
        "the ledger forgets data that has grown",
        "degan/features/privacy/ledger.py",
        "np.isin(own, patient_of[np.isin(digests, read_digests(path))])",
        "np.isin(own, patient_of) & (path.read_bytes() == self._content)",
        "tests/degan/features/privacy/test_ledger.py::"
        "test_data_that_has_grown_shrunk_or_been_saved_again_keeps_its_charges",
    ),
    Mutant(
        "with an epsilon the hold-out counts the patients of a class",
        "degan/data/folder/parts.py",
        "SplitRules(self.data.is_private,",
        "SplitRules(False,",
        "tests/degan/features/privacy/test_private_runs.py::test_no_patient_moves_another_one_between_training_and_test",
    ),
    Mutant(
        "an invitation's group_by counts as the site's",
        "degan/features/privacy/site.py",
        "settings.data if settings.security.study is None else own_settings(",
        "settings.data if True else own_settings(",
        "tests/degan/features/privacy/test_units.py::test_no_invitation_divides_the_patients_of_an_archive",
    ),
    Mutant(
        "copies keep their own weights",
        "degan/features/privacy/units.py",
        "for item in trained for digest in digests[item]]",
        "for item in trained for digest in ()]",
        "tests/degan/features/privacy/test_units.py::test_copies_in_any_container_and_class_share_one_weight",
    ),
    Mutant(
        "the ledger ignores reservations",
        "degan/features/privacy/ledger.py",
        "            if is_locked(path):",
        "            if False:",
        "tests/degan/features/privacy/test_units.py::test_a_run_holds_its_budget_and_returns_what_it_has_not_spent",
    ),
    # --- the outgoing policies ----------------------------------------------------------------------
    Mutant(
        "one policy's consent outweighs another's refusal",
        "degan/outgoing/kinds.py",
        "if all(one.allows(settings, kind) for one in policies)",
        "if not policies or any(one.allows(settings, kind) for one in policies)",
        f"{OF_POLICIES}test_a_restriction_holds_for_the_kinds_of_other_features_in_any_order",
    ),
    Mutant(
        "a secure sum sends a site's step count",
        "degan/features/secure_sum/outgoing.py",
        "has_step_counts=False",
        "has_step_counts=True",
        f"{OF_POLICIES}test_a_final_model_has_a_sites_own_step_count_only_without_a_secure_sum",
    ),
    Mutant(
        "a test site has the kinds of a training site",
        "degan/assemble_outgoing.py",
        "or settings.only_tests:",
        "or settings.run.evaluate_only:",
        "tests/pins/test_outgoing.py::test_the_kinds_and_the_statements_of_each_mode_and_protection",
    ),
)
