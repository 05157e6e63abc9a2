"""Which neighbours a worker awaits, and which of their states serve it."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.membership.roster import Roster
from peers.neighbours.options import Options
from peers.neighbours.states import NeighbourMailbox
from peers.types import Lease, PeerMessage, RoundQuery
from tests.support.averages import SIZE

BOTH = (1, 2)


class Near:
    """Worker 0 with its neighbours, which count from the round after `since`."""

    def __init__(self, slack=0, lead=4, since=0, peers=BOTH):
        options, self.offenders = Options(slack=slack), []
        self.roster = Roster(peers, options)
        self.states = NeighbourMailbox(0, self.roster, options, lead, lambda *sender: self.offenders.append(sender))
        for peer in peers:
            self.admit(peer, since)

    def admit(self, peer, since=0, incarnation="a"):
        self.roster.admit(peer, since, incarnation, clock=-1)

    def seek(self, round, peers=BOTH, later=()):
        self.states.seek(round, peers, later)
        return self.states.missing()

    def sought(self, peer):
        """The lowest and the highest round that is looked for; None for none."""
        found = self.states.sought([peer], 0.0).get(peer)
        return found and (found.low, found.high)

    def put(self, peer, round):
        values = np.full(SIZE, round, np.float32)
        self.states.put(peer, round, [PeerMessage("model", peer, "a", round, values=values)])

    def taken(self):
        """The rounds of the states that serve this round, by neighbour."""
        return {peer: state.round for peer, state in self.states.take_states().items()}


def test_without_slack_exactly_the_state_of_the_round_counts():
    near = Near()
    assert near.seek(5) == [1, 2] and near.sought(1) == (5, 5)
    near.put(1, 5)
    assert near.sought(1) is None
    assert near.states.missing() == [2] and near.taken() == {1: 5}
    assert near.seek(6) == [1, 2] and near.taken() == {}, "a state serves its own round only"


def test_under_slack_the_newest_state_counts_while_it_is_young_enough():
    near = Near(slack=2)
    assert near.seek(5, [1]) == [1]
    assert near.sought(1) == (3, 9), "from the oldest usable round to the furthest that an honest worker can reach"
    near.put(1, 3)
    assert near.states.missing() == [] and near.taken() == {1: 3}
    assert near.seek(6, [1]) == [1] and near.sought(1) == (4, 10)


def test_without_a_bound_nobody_is_awaited():
    near = Near(slack=None)
    assert near.seek(9) == [] and near.taken() == {}
    near.put(1, 1)
    assert near.taken() == {1: 1}
    near.roster.drop(1, "a test")
    assert near.taken() == {}, "the last state of a worker that is gone would pull for ever"


def test_a_neighbour_that_is_gone_holds_nobody_up():
    near = Near()
    near.seek(3)
    near.roster.drop(1, "a test")
    assert near.states.missing() == [2]
    near.roster.back(1)
    assert near.states.missing() == [1, 2]


def test_the_last_round_of_a_neighbour_still_counts_after_its_goodbye():
    near = Near()
    near.seek(4)
    near.states.put(1, 5, [PeerMessage("goodbye", 1, "a", 5)])
    assert near.states.missing() == [1, 2] and near.sought(1) == (4, 4)
    assert near.roster.company(4).has_finished and not near.roster.company(5).has_finished
    assert near.seek(5) == [2] and near.sought(1) is None


def test_a_new_incarnation_counts_from_the_round_after_its_hello():
    near = Near()
    near.seek(7)
    near.put(1, 7)
    near.states.restarted(1, "b")
    assert near.states.missing() == [2], "it holds nobody up before its lease names its round"
    near.states.note_leases({1: Lease(1, "b", "host", 1, "", phase="training", since=10)})
    assert near.taken() == {}, "the states of the former one are gone with it"
    assert near.seek(10, [1]) == [] and near.seek(11, [1]) == [1]


def test_a_single_neighbour_far_ahead_is_absent_until_its_round():
    near = Near()
    near.seek(5)
    near.states.note_ahead(1, 1000)
    assert not near.states.is_behind and near.states.counts() == {"overrun": 1}
    assert near.seek(6) == [2] and near.sought(1) is None
    assert near.seek(1000) == [1, 2]


def test_a_worker_behind_most_neighbours_takes_their_later_states_until_it_has_caught_up():
    near = Near()
    near.seek(5)
    for peer in BOTH:
        near.states.note_ahead(peer, 40)
    near.seek(6)
    assert near.states.is_behind and near.sought(1) == (6, None)
    for peer in BOTH:
        near.put(peer, 41)
    assert near.taken() == {1: 41, 2: 41}
    near.seek(40)
    near.taken()
    assert near.states.is_behind
    near.seek(41)
    near.taken()
    assert not near.states.is_behind
    near.seek(42)
    assert near.sought(1) == (42, 42)


@pytest.mark.parametrize(("phase", "is_sought"), [("waiting", False), ("training", True), ("leaving", True)])
def test_a_neighbour_is_met_in_the_middle_of_the_run_and_at_its_end(phase, is_sought):
    """One that still waits for others has no state yet; one that is done has left its last ones."""
    near = Near(peers=())
    near.roster.peers |= Roster([1], Options()).peers
    assert near.seek(5, [1]) == [1] and near.sought(1) is None
    near.states.note_leases({1: Lease(1, "a", "host", 1, "", phase=phase)})
    assert near.states.missing() == [1]
    assert near.states.sought([1], 0.0) == ({1: RoundQuery("a", 5, 5, "")} if is_sought else {})


@given(
    slack=st.one_of(st.none(), st.integers(0, 4)),
    events=st.lists(
        st.tuples(
            st.sampled_from(["admit", "drop", "back", "leave", "state", "ahead", "round"]), st.sampled_from((2, 5, 11))
        ),
        max_size=40,
    ),
)
def test_what_is_missing_can_be_found_and_what_can_be_found_serves(slack, events):
    """Nobody is awaited whose rounds are not looked for, and a state that is found ends the wait."""
    peers, round = (2, 5, 11), 1
    near = Near(slack, peers=peers)
    near.seek(round, peers)
    for what, peer in events:
        record, sought = near.roster.peers[peer], near.sought(peer)
        match what:
            case "admit" if not record.is_here:
                near.admit(peer, round, record.incarnation + "b")
            case "drop":
                near.roster.drop(peer, "a test")
            case "back":
                near.roster.back(peer)
            case "leave" if record.last is None:
                near.roster.leave(peer, max(round - 1, record.clock))
            case "state" if sought is not None:
                near.put(peer, sought[0])
            case "ahead" if sought is not None and sought[1] is not None:
                near.states.note_ahead(peer, sought[1] + 1)
            case "round" if not near.states.missing():
                near.taken()
                round += 1
                near.seek(round, peers)
        for missing in near.states.missing():
            low, high = near.sought(missing)
            assert high is None or low <= high
    # The first state may show that this worker is not behind, and then the others hold nobody up.
    while missing := near.states.missing():
        near.put(missing[0], near.sought(missing[0])[0])
        assert missing[0] not in near.states.missing() and missing[0] in near.taken()
    assert slack is not None or near.states.missing() == []
