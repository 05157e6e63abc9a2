"""The used contributions: the gate, the offences, and equal decisions of workers with the same state."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.types import Slice
from peers.vectors.partition import Schedule
from peers.vectors.update_filter import FORGIVING, KNOWN, WINDOW, UpdateFilter
from tests.support.fleets import term

PART = Slice(0, 8)


def terms(*norms, incarnation="a"):
    return [term(worker, incarnation, norm) for worker, norm in enumerate(norms)]


def warm(screen, workers=3, rounds=WINDOW, norm=1.0):
    for _ in range(rounds):
        screen.usable(PART, terms(*[norm] * workers))
    return screen


def test_a_term_far_longer_than_usual_is_left_out():
    screen = warm(UpdateFilter(0, factor=10))
    assert screen.usable(PART, terms(1, 9.9, 1)) == {0, 1, 2}
    assert screen.usable(PART, terms(1, 10.5, 1)) == {0, 2}
    assert screen.counts == {"gated": 1}
    assert screen.stats() == {"offences": {"1": 1}, "banned": []}


def test_nothing_is_gated_before_enough_is_known():
    screen = UpdateFilter(0, factor=10)
    for round in range(KNOWN // 2):
        assert screen.usable(PART, terms(1, 1000)) == {0, 1}, round
    screen = warm(UpdateFilter(0, factor=10), workers=2, rounds=KNOWN // 2)
    assert screen.usable(PART, terms(1, 1000)) == {0}


def test_each_part_has_a_measure_of_its_own():
    screen = warm(UpdateFilter(0, factor=10))
    assert screen.usable(Slice(8, 16), terms(1, 1000, 1)) == {0, 1, 2}


def test_a_change_of_all_norms_is_no_offence():
    screen = warm(UpdateFilter(0, factor=10))
    assert screen.usable(PART, terms(100, 100, 100)) == {0, 1, 2}
    # One of two workers cannot tell which of them is wrong.
    screen = warm(UpdateFilter(0, factor=10), workers=2)
    assert screen.usable(PART, terms(1, 100)) == {0}


def test_a_lone_sender_is_not_screened():
    screen = warm(UpdateFilter(0, factor=10), workers=1)
    assert screen.usable(PART, terms(1e6)) == {0}


def test_silence_is_no_measure():
    screen = UpdateFilter(0, factor=10)
    for _ in range(WINDOW):
        screen.usable(PART, terms(0, 0, 0))
    assert screen.usable(PART, terms(0, 1, 0)) == {0, 1, 2}


def test_our_own_norms_are_a_measure_for_terms_one_by_one():
    screen = UpdateFilter(0, factor=10, is_alike=False)
    for _ in range(KNOWN):
        screen.note_own(PART, 1.0)
    assert screen.usable(PART, [term(1, "a", 50.0)]) == set()
    screen.note_own(PART, 40.0)
    assert screen.usable(PART, [term(1, "a", 50.0)]) == {1}


def test_a_non_finite_term_is_left_out_with_the_gate_off_too():
    screen = UpdateFilter(0)
    assert screen.usable(PART, terms(1, math.nan, math.inf, 1e30)) == {0, 3}
    assert screen.counts == {"not_finite": 2}


def test_a_sender_is_banned_after_so_many_offences_and_that_is_logged_once():
    lines = []
    screen = UpdateFilter(0, most_offences=3, log=lines.append)
    for _ in range(3):
        assert screen.usable(PART, terms(1, math.nan)) == {0}
    assert screen.usable(PART, terms(1, 1)) == {0}
    assert screen.stats() == {"offences": {"1": 3}, "banned": [1]}
    assert screen.counts == {"not_finite": 3, "banned": 1}
    assert len(lines) == 1 and "worker 1 is banned" in lines[0]
    # Another incarnation of the sender begins anew.
    assert screen.usable(PART, terms(1, 1, incarnation="b")) == {0, 1}
    assert screen.stats() == {"offences": {}, "banned": []}


@pytest.mark.parametrize(("every", "is_banned"), [(10, True), (FORGIVING + 1, False), (100, False)])
def test_a_ban_needs_a_rate_of_offences_and_no_sum(every, is_banned):
    screen = warm(UpdateFilter(0, factor=10, most_offences=10))
    for round in range(1, 2_001):
        screen.usable(PART, terms(1, 100 if round % every == 0 else 1, 1))
    assert screen.stats()["banned"] == [1] * is_banned
    assert is_banned or screen.counts == {"gated": 2_000 // every}


def test_the_bound_follows_the_spread_of_the_norms():
    random = np.random.default_rng(0)
    even, uneven = UpdateFilter(0, factor=10, most_offences=10), UpdateFilter(0, factor=10, most_offences=10)
    for _ in range(500):
        even.usable(PART, terms(*np.exp(0.1 * random.standard_normal(4))))
        # A tenth of these norms is more than ten times the median.
        uneven.usable(PART, terms(*np.exp(1.8 * random.standard_normal(4))))
    assert uneven.counts["gated"] < 30 and uneven.stats()["banned"] == []
    assert even.counts["gated"] == 0 and even.usable(PART, terms(1, 1, 1, 20)) == {0, 1, 2}


def test_senders_below_half_do_not_move_the_bound():
    screen = warm(UpdateFilter(0, factor=10), workers=5)
    large = 1.0
    for _ in range(WINDOW):
        # Two of five send what has just passed, and a little more.
        larger = 1.2 * large
        if {3, 4} <= screen.usable(PART, terms(1, 1.1, 0.9, larger, larger)):
            large = larger
    assert 5 < large < 20


def test_refused_messages_are_offences_and_zero_never_bans():
    screen, alike = UpdateFilter(0, most_offences=2, is_alike=False), UpdateFilter(0, most_offences=2)
    for _ in range(2):
        screen.note_invalid(1, "a")
        alike.note_invalid(1, "a")
    assert screen.usable(PART, terms(1, 1)) == {0}
    # Where all decide alike, offences that only one worker may have seen are counted, and ban nobody.
    assert alike.usable(PART, terms(1, 1)) == {0, 1}
    assert alike.stats() == {"offences": {"1": 2}, "banned": []}
    patient = UpdateFilter(0, most_offences=0)
    for _ in range(100):
        patient.note_invalid(1, "a")
    assert patient.usable(PART, terms(1, 1)) == {0, 1}
    assert patient.stats() == {"offences": {"1": 100}, "banned": []}


def test_our_own_offences_stay_behind_in_another_incarnation():
    screen = UpdateFilter(0, most_offences=1)
    screen.usable(PART, [term(0, "", math.nan), term(1, "a", math.nan)])
    schedule = Schedule(16, 2)
    arrays, offences = screen.state(schedule, ())
    again, other = UpdateFilter(0, most_offences=1), UpdateFilter(2, most_offences=1)
    again.load_state(schedule, arrays, offences)
    other.load_state(schedule, arrays, offences)
    assert again.stats()["offences"] == {"1": 1}
    assert other.stats()["offences"] == {"0": 1, "1": 1}


NORMS = st.one_of(st.floats(0, 1e3), st.sampled_from([1.0, 1.0, 1e9, math.nan, math.inf]))
ROUNDS = st.lists(st.tuples(st.integers(0, 3), st.lists(NORMS, min_size=4, max_size=4)), max_size=60)


@pytest.mark.slow
@given(ROUNDS, ROUNDS)
def test_a_worker_that_takes_over_a_state_decides_as_its_giver(before, after):
    schedule = Schedule(16, 4)
    slices = schedule.slices
    giver, joiner = UpdateFilter(0, 10, 5), UpdateFilter(9, 10, 5)
    for part, norms in before:
        giver.usable(slices[part], terms(*norms))
    arrays, offences = giver.state(schedule, (1, 2, 4))
    assert {name: array.size for name, array in arrays.items()} == joiner.sizes(schedule, (1, 2, 4))
    assert all(np.isfinite(array).all() for array in arrays.values())
    joiner.load_state(schedule, arrays, offences)
    for part, norms in after:
        assert giver.usable(slices[part], terms(*norms)) == joiner.usable(slices[part], terms(*norms))
    assert giver.stats() == joiner.stats()
