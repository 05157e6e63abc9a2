"""Mutants of a study: who ends with which model, who is refused, and who stays in the relay."""

from tests.mutants.mutant import Mutant

SITES, SEATS, RELAY = (
    "tests/degan/features/study/test_sites.py::",
    "tests/peers/membership/test_seats.py::",
    "tests/degan/features/study/test_relay.py::",
)
BUDGET = "tests/degan/features/study/service/test_drawn_budget.py::"
CHARGES = "tests/degan/features/privacy/test_lost_charges.py::"
OLDER = "tests/degan/features/study/service/test_older_relay.py::"

MUTANTS = (
    Mutant(
        "late sites begin without those that have finished",
        "peers/membership/common_start.py",
        " and attendance.heard.issuperset(attendance.finished)",
        "",
        SEATS + "test_enough_workers_do_not_begin_without_one_that_has_finished",
    ),
    Mutant(
        "one wrong worker that waits ends a right one",
        "peers/membership/comparison.py",
        "is_over = is_timed_out and self._options.begin_with is None",
        "is_over = is_timed_out",
        SEATS + "test_wrong_workers_do_not_end_a_right_one_that_waits",
    ),
    Mutant(
        "the round in which the last peer leaves counts",
        "degan/core/runtime/rounds/leader.py",
        "if gathered.is_unheard and self._is_deserted():",
        "if False:",
        SITES + "test_a_round_in_which_the_last_peer_dies_is_repeated",
    ),
    Mutant(
        "a replaced seat only gets a new password",
        "degan/features/study/organiser/study_folder.py",
        " | _void_logins(client.acl_list(), users).keys()",
        "",
        RELAY + "test_a_site_whose_seat_goes_to_another_is_out_for_good_and_the_others_stay_connected",
    ),
    Mutant(
        "a site runs the study's code unread",
        "degan/features/study/site/join.py",
        "            raise UsageError(review_hint)\n",
        "            pass\n",
        "tests/degan/features/study/test_join.py::test_a_site_sees_the_code_and_names_it_before_it_runs",
    ),
    Mutant(
        "a site takes any initial weights",
        "degan/features/study/site/join.py",
        "weights_sha256(init_from)) != expected:",
        "weights_sha256(init_from)) == '':",
        "tests/degan/features/study/test_join.py::test_a_site_needs_the_initial_weights_of_the_invitation",
    ),
    Mutant(
        "a site that is asked to stop goes on waiting for bundles",
        "degan/features/study/site/deployment.py",
        "if is_leaving or bus.is_stop_requested",
        "if is_leaving",
        "tests/degan/modes/test_on_end.py::test_a_site_that_is_stopped_before_the_bundles_come_has_not_finished",
    ),
    Mutant(
        "a new study takes a run that names no study",
        "degan/migrations/studies.py",
        "stored is None and predates_identities(invited)",
        "stored is None",
        "tests/degan/migrations/test_studies.py::test_only_a_study_without_an_identity_takes_a_run_that_names_none",
    ),
    Mutant(
        "every Redis is sought through the proxy",
        "peers/bus/redis/tls.py",
        "RelayConnection if self.is_for_relay else TlsConnection",
        "RelayConnection",
        "tests/peers/bus/test_proxy.py::test_only_a_relay_is_sought_through_the_proxy",
    ),
    Mutant(
        "a renumbered experiment loses its stop",
        "degan/features/study/organiser/catch_up.py",
        "stopped.add(own[last].digest)",
        "stopped.add(ours.digest)",
        "tests/degan/features/study/test_drawn_catch_up.py::"
        "test_a_restored_organiser_keeps_every_experiment_and_its_newest_stop",
    ),
    Mutant(
        "a restored service overwrites an edited policy",
        "degan/features/study/service/memory.py",
        "if is_unedited and state.policy:",
        "if state.policy:",
        "tests/degan/features/study/service/test_drawn_memory.py::"
        "test_a_restart_keeps_all_answers_and_the_operators_last_policy",
    ),
    Mutant(
        "the order of the sites' copies decides on a stop",
        "degan/features/study/organiser/catch_up.py",
        "sorted(copies, key=lambda copy: copy[0].serial)",
        "copies",
        "tests/degan/features/study/test_drawn_catch_up.py::"
        "test_a_restored_organiser_keeps_every_experiment_and_its_newest_stop",
    ),
    Mutant(
        "a second catch-up takes a replaced experiment back",
        "degan/features/study/organiser/catch_up.py",
        " or theirs.digest in replaced",
        "",
        "tests/degan/features/study/test_drawn_catch_up.py::"
        "test_a_restored_organiser_keeps_every_experiment_and_its_newest_stop",
    ),
    Mutant(
        "a service that has lost state overwrites its copy",
        "degan/features/study/service/memory.py",
        "            if not state.lost:\n                ledger",
        "            if True:\n                ledger",
        "tests/degan/features/study/service/test_drawn_memory.py::"
        "test_a_restart_keeps_all_answers_and_the_operators_last_policy",
    ),
    Mutant(
        "a restore: a service answers before it has read its partners",
        "degan/features/study/service/loop.py",
        "sorted(known.union(",
        "sorted({self._seat}.union(",
        OLDER + "test_a_new_edit_does_not_hide_one_that_site_and_relay_have_lost",
    ),
    Mutant(
        "a restore: a later mark lowers a charge",
        "degan/features/privacy/lost_charges.py",
        "max(amount, known.get(receipt, 0.0))",
        "amount",
        CHARGES + "test_the_next_experiment_counts_all_earlier_ones_and_no_mark_lowers_them",
    ),
    Mutant(
        "a restore: the stage is no witness",
        "degan/features/privacy/site.py",
        "self.catch_up(stage)",
        "self.catch_up()",
        CHARGES + "test_a_restored_site_continues_and_ends_with_the_whole_epsilon",
    ),
    Mutant(
        "a restore: a site begins what it cannot afford",
        "degan/features/privacy/site.py",
        "if not self._can_finish:",
        "if False:",
        CHARGES + "test_a_restored_site_sends_nothing_for_a_run_whose_rest_it_cannot_afford",
    ),
    Mutant(
        "a restore: a service returns no charges",
        "degan/features/study/service/charges.py",
        "while not self._seen.is_within(marks):",
        "while False:",
        BUDGET + "test_a_partner_returns_the_charges_without_running_a_worker",
    ),
    Mutant(
        "a restore: a site waits for no partner",
        "degan/features/study/service/charges.py",
        "if not self._has_outlived_relay:",
        "if False:",
        BUDGET + "test_a_site_waits_for_its_partner_or_its_operator_and_says_what_is_unknown",
    ),
    Mutant(
        "a restore: a site forgets a withdrawal",
        "degan/features/study/service/loop.py",
        "check_rules(self.inbox.index.withdrawn,",
        "check_rules((),",
        OLDER + "test_sites_keep_a_withdrawal_and_status_repairs_the_relay",
    ),
    Mutant(
        "a restore: a refused worker has crashed",
        "degan/features/study/service/loop.py",
        "self._relay.check_rules((), run.submission)",
        "pass",
        OLDER + "test_waiting_for_the_organiser_is_no_crash",
    ),
    Mutant(
        "a restore: a policy edit has no witness",
        "degan/features/study/service/memory.py",
        "ExperimentRecord()).serial += 1",
        "ExperimentRecord())",
        OLDER + "test_a_whole_site_that_has_lost_an_edit_of_its_policy_asks",
    ),
)
