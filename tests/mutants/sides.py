"""Mutants of histories, sides and divergence, which the simulator must catch."""

from tests.mutants.mutant import Mutant

SIDES, TESTS = "peers/session/sides.py", "tests/simulator/test_simulator.py::"
WORKERS = "tests/simulator/test_workers.py::"

MUTANTS = (
    Mutant(
        "work counts rounds, not steps",
        SIDES,
        "step - 1, work",
        "step - 1, 1.0",
        f"{TESTS}test_one_fast_worker_outranks_two_slow_ones",
    ),
    Mutant(
        "a broken link leaves nobody out",
        SIDES,
        "self._check_hearing(peer, theirs)",
        "pass",
        f"{TESTS}test_a_worker_with_a_broken_link_is_left_out_and_says_so",
    ),
    Mutant(
        "a side yields to one that cannot hear it",
        SIDES,
        "len(ours.members) > 1",
        "False",
        f"{TESTS}test_two_workers_keep_training_beside_a_faster_one_that_hears_neither",
    ),
    Mutant(
        "histories mix",
        SIDES,
        "one.history != other.history",
        "False",
        f"{TESTS}test_two_established_histories_do_not_mix",
    ),
    Mutant(
        "a newcomer never repeats its claim",
        "peers/session/directory.py",
        "own not in listing.newcomers",
        "False",
        f"{TESTS}test_planned_workers_without_their_disks_join_the_newcomer",
    ),
    Mutant(
        "a lost claim is never replaced",
        "peers/session/directory.py",
        "is_held=True",
        "is_held=False",
        f"{TESTS}test_the_invariants_hold[1314]",
    ),
    Mutant(
        "a lost claim keeps its address on the bus",
        "peers/averaging.py",
        "newcomers=newcomers",
        "newcomers=guests",
        "tests/peers/test_newcomers.py::test_a_member_that_has_saved_a_lost_claim_finds_the_holder_of_that_number",
    ),
    Mutant(
        "two newcomers keep one number",
        "peers/session/directory.py",
        "if self._is_displaced:",
        "if False:",
        f"{TESTS}test_of_two_newcomers_with_one_number_that_of_the_weaker_side_stops",
    ),
    Mutant(
        "a peer whose hello was trimmed is never admitted",
        "peers/exchange/inbox.py",
        "if not peer.incarnation:",
        "if False:",
        f"{TESTS}test_the_invariants_hold[1447]",
    ),
    Mutant(
        "a joiner counts with its earlier term too",
        "peers/exchange/parameters.py",
        "{one.sender: one for",
        "{id(one): one for",
        f"{TESTS}test_the_invariants_hold[2900]",
    ),
    Mutant(
        "a joiner waits for its dead Redis",
        "peers/session/rendezvous.py",
        "self._bus.worker in self._unplanned and not self.lease",
        "False and not self.lease",
        f"{TESTS}test_the_invariants_hold[3532]",
    ),
    Mutant(
        "a diverged term is sent",
        "peers/all_reduce/reducer.py",
        "if is_withdrawn else",
        "if False else",
        f"{TESTS}test_a_diverging_worker_is_reset",
    ),
    Mutant(
        "all digests are equal",
        "peers/session/digests.py",
        "np.ascontiguousarray(block).data",
        "b''",
        f"{TESTS}test_a_worker_that_wakes_after_the_end_does_not_pass_its_model_off_as_joint",
    ),
    Mutant(
        "an old poll drops a new incarnation, in the simulator",
        "peers/session/reader.py",
        'expired", known.get(peer, ""))',
        'expired")',
        f"{TESTS}test_an_old_poll_does_not_drop_a_new_incarnation",
    ),
    Mutant(
        "a thin link is admitted",
        "peers/session/link_check.py",
        "least_s > pass_s and",
        "False and",
        f"{TESTS}test_a_newcomers_thin_link_slows_nobody",
    ),
    Mutant(
        "a link as thin as the members' is refused",
        "peers/session/link_check.py",
        " and _is_faster(bus, helper, least_s)",
        "",
        f"{TESTS}test_a_newcomer_may_be_as_slow_as_the_members",
    ),
    Mutant(
        "a leader's term decides a partition",
        "degan/core/runtime/on_rounds/runner.py",
        "0 if may_split and",
        "0 if False and",
        f"{WORKERS}test_a_lone_leaders_higher_term_does_not_erase_the_others_work",
    ),
    Mutant(
        "a diverged answer is summed early",
        "degan/core/runtime/on_rounds/aggregator.py",
        "if measure.growth > 1 or measure.excess:",
        "if False:",
        "tests/degan/core/runtime/test_aggregator.py",
    ),
    Mutant(
        "a diverged script keeps its momentum",
        "degan/features/script/kept_state.py",
        "optimiser.state.clear()",
        "pass",
        "tests/degan/features/script/test_divergence.py",
    ),
    Mutant(
        "void rounds count as training",
        "degan/core/worker/monitor.py",
        "-= spent_s[timesheet.VOID]",
        "-= 0",
        f"{WORKERS}test_a_broken_links_void_rounds_are_counted_and_are_no_training",
    ),
)
