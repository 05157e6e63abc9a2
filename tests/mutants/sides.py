"""Mutants of histories, sides and divergence, which the simulator must catch."""

from tests.mutants.mutant import Mutant

SIDES, TESTS = "peers/session/sides.py", "tests/simulator/test_simulator.py::"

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
)
