"""The roster and the staleness bound: whom a worker awaits, and a simulation of workers of unequal speed."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.errors import PeersError, StalledError
from peers.exchange.bound import Bound
from peers.graphs.graph import build
from peers.membership.roster import Roster
from peers.options import Options
from peers.types import MembershipView
from tests.support.fleets import in_threads


class Time:
    """A clock that moves when it is read."""

    def __init__(self, step_s):
        self.now_s, self.step_s = 0.0, step_s

    def __call__(self):
        self.now_s += self.step_s
        return self.now_s


def begin(slack=0, peers=(1, 2), min_peers=0, **more):
    """A bound whose peers all take part, with its roster, and the lines of the log."""
    lines = []
    roster = Roster(peers, Options(stall_timeout_s=100.0, min_peers=min_peers), lines.append, **more)
    for peer in peers:
        roster.admit(peer, 0)
    lines.clear()
    return Bound(roster, slack), roster, lines


def test_a_wait_ends_when_the_last_clock_arrives():
    bound, roster, _ = begin()
    waiter_result = []
    in_threads([lambda: waiter_result.append(bound.wait(1)), lambda: roster.note(1, 1), lambda: roster.note(2, 1)])
    assert waiter_result == [(1, 2)]


@pytest.mark.costly
def test_waiting_is_logged_and_has_a_deadline():
    bound, roster, lines = begin(now=Time(12.0))
    roster.note(2, 1)
    with pytest.raises(StalledError, match=r"worker 1 .*clock is 0.*round 1"):
        bound.wait(1)
    assert lines and all("worker 1" in line and "worker 2" not in line for line in lines)
    assert len(lines) < 8, "said again at growing distances, not at every look"


def test_dropping_and_leaving_end_a_wait_and_are_logged_once():
    bound, roster, lines = begin()
    roster.leave(1, 0)
    roster.drop(1, "its lease has expired")
    roster.drop(2, "its lease has expired")
    roster.drop(2, "its lease has expired")
    assert bound.wait(1) == ()
    assert [lines[0], "worker 2 is gone" in lines[1]] == ["worker 1 left after round 0", True] and len(lines) == 2


def test_the_first_failure_ends_every_wait():
    bound, roster, _ = begin()
    roster.fail(PeersError("first"))
    roster.fail(PeersError("second"))
    with pytest.raises(PeersError, match="first"):
        bound.wait(1)
    with pytest.raises(PeersError, match="first"):
        roster.check()


def test_the_earliest_stop_step_counts():
    bound, roster, _ = begin()
    roster.stop(9)
    roster.stop(7)
    roster.stop(8)
    assert roster.stop_at == 7


# --- minorities -----------------------------------------------------------------------------------


def test_a_minority_pauses_until_the_others_are_back():
    bound, roster, lines = begin(slack=2, peers=(1, 2, 3), min_peers=2, now=Time(30.0))
    bound.wait(1)
    roster.drop(1, "its lease has expired")
    roster.drop(2, "its lease has expired")
    with pytest.raises(StalledError, match=r"1 more peers \(`min_peers` 2\)"):
        bound.wait(2)
    # A finished peer is not missed.
    roster.leave(1, 0)
    bound.wait(2)


def test_a_pause_ends_when_somebody_is_back():
    bound, roster, _ = begin(slack=2, min_peers=2)
    roster.drop(1, "its lease has expired")
    in_threads([lambda: bound.wait(2), lambda: roster.admit(1, 0)])


def test_a_peer_that_returns_stands_where_it_stood():
    bound, roster, _ = begin(slack=0)
    roster.note(1, 5)
    roster.drop(1, "its lease has expired")
    assert not roster.peers[1].takes_part
    roster.back(1)
    assert roster.peers[1].takes_part and roster.peers[1].clock == 5


# --- the bound ------------------------------------------------------------------------------------


def test_slack_zero_awaits_everyone_at_the_same_round():
    bound, roster, _ = begin(0)
    assert bound.awaited(1) == [1, 2]
    roster.note(1, 1)
    assert bound.awaited(1) == [2]
    roster.note(2, 1)
    assert bound.awaited(1) == []
    assert bound.awaited(2) == [1, 2]


def test_slack_lets_members_lag_and_none_lets_them_lag_for_ever():
    bound, roster, _ = begin(2)
    assert bound.awaited(2) == []
    assert bound.awaited(3) == [1, 2]
    assert bound.awaited(3, slack=0) == [1, 2]
    assert begin(None)[0].awaited(10**6) == []


def test_absent_members_are_not_awaited():
    bound, roster, _ = begin(0)
    roster.drop(1, "gone")
    roster.leave(2, 4)
    assert bound.awaited(5) == []
    assert roster.members() == ()
    roster.admit(1, 7)
    assert bound.awaited(7) == [] and bound.awaited(8) == [1]


def test_a_mean_is_shared_by_the_participants():
    bound, roster, _ = begin(0, (1, 2, 3))
    for peer in (1, 2, 3):
        roster.note(peer, 4)
    roster.leave(1, 4)
    roster.drop(2, "gone")
    assert bound.contributors(4) == (1, 2, 3), "they were there at round 4"
    assert bound.contributors(5) == (3,)
    roster.admit(2, 10)
    assert bound.contributors(10) == (3,), "a returned peer takes part from its first round on"
    assert bound.contributors(11) == (2, 3)


def test_a_clock_never_goes_back_within_a_membership():
    bound, roster, _ = begin(1)
    roster.note(1, 5)
    roster.note(1, 3)
    roster.admit(1, 2)
    assert roster.peers[1].clock == 5


@pytest.mark.slow
@given(
    workers=st.integers(2, 5),
    slack=st.integers(0, 4),
    speeds=st.lists(st.integers(1, 20), min_size=5, max_size=5),
    seed=st.integers(0, 1000),
)
def test_nobody_leads_by_more_than_slack_plus_one(workers, slack, speeds, seed):
    """Workers publish, deliver with delays and pass the bound in any order; the lead stays bounded."""
    rng = random.Random(seed)
    graph = build("complete", workers)
    begun = [begin(slack, graph.neighbours(worker)) for worker in range(workers)]
    bounds, rosters = [one[0] for one in begun], [one[1] for one in begun]
    published, done, in_flight = [0] * workers, [0] * workers, []
    for _ in range(400):
        worker = rng.choices(range(workers), weights=speeds[:workers])[0]
        if published[worker] == done[worker]:
            published[worker] += 1
            in_flight += [(worker, peer, published[worker]) for peer in graph.neighbours(worker)]
        elif not bounds[worker].awaited(published[worker]):
            done[worker] += 1
        if in_flight and rng.random() < 0.7:
            sender, receiver, round = in_flight.pop(rng.randrange(min(len(in_flight), 4)))
            rosters[receiver].note(sender, round)
            backlog = published[sender] - rosters[receiver].peers[sender].clock
            assert backlog <= 2 * (slack + 1) + 4
        assert max(done) - min(done) <= slack + 1
    assert max(published) - min(published) <= slack + 2


# --- who is left ----------------------------------------------------------------------------------


def test_a_worker_is_isolated_when_its_last_peer_is_lost_and_not_when_the_last_one_left():
    bound, roster, _ = begin(2)
    assert roster.company(100) == MembershipView((1, 2), (), False)
    roster.drop(1, "gone")
    assert roster.company(100) == MembershipView((2,), (1,), False) and not roster.company(100).is_isolated
    roster.drop(2, "gone")
    assert roster.company(100) == MembershipView((), (1, 2), False) and roster.company(100).is_isolated
    roster.admit(2, 7)
    assert roster.company(100) == MembershipView((2,), (1,), False)
    roster.leave(2, 4)
    # Worker 1 was lost and worker 2 was stopped before the end: nobody is left to train with.
    assert roster.company(100) == MembershipView((), (1,), False) and roster.company(100).is_isolated


def test_peers_that_said_goodbye_or_finished_leave_nobody_isolated():
    bound, roster, _ = begin(2)
    roster.leave(1, 4)
    roster.leave(2, 4)
    assert roster.company(100) == MembershipView((), (), False) and not roster.company(100).is_isolated
    bound, roster, _ = begin(2)
    roster.drop(1, "gone")
    roster.leave(2, 100)
    assert roster.company(100) == MembershipView((), (1,), True) and not roster.company(100).is_isolated
    assert roster.company(101).is_isolated
    # The goodbye of a peer may be read after its lease has expired.
    roster.leave(1, 4)
    assert roster.company(101) == MembershipView((), (), False)


def test_a_peer_that_never_came_is_not_lost():
    roster = Roster((1, 2), Options())
    roster.admit(1, 0)
    roster.drop(2, "gone")
    assert roster.company(9) == MembershipView((1,), (), False)


# --- minorities -------------------------------------------------------------------------------------


class Waits(Exception):
    pass


def waits(bound, roster, round):
    def until(is_done, describe, timeout_s=None, progress=None):
        if not is_done():
            raise Waits

    roster.until = until
    try:
        bound.wait(round)
    except Waits:
        return True
    return False


def test_the_bound_is_in_rounds():
    bound, roster, _ = begin(slack=3, peers=(1, 2, 3))
    assert not waits(bound, roster, 3) and waits(bound, roster, 4)


def test_a_minority_waits():
    bound, roster, _ = begin(slack=3, peers=(1, 2, 3), min_peers=2)
    roster.drop(1, "gone")
    assert not waits(bound, roster, 1)
    roster.drop(2, "gone")
    assert waits(bound, roster, 2)


def test_a_peer_that_comes_back_after_a_goodbye_is_awaited_again():
    bound, roster, _ = begin(slack=0, peers=(1,))
    roster.leave(1, 0)
    assert not waits(bound, roster, 5)
    roster.admit(1, 5)
    assert roster.members() == (1,) and waits(bound, roster, 6)
