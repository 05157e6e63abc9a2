"""The roster: who is here and how far, by the messages and the leases, and who must be told of a change."""

import threading
import time

import pytest

from peers.errors import StalledError
from peers.membership.roster import Roster
from peers.options import Options
from peers.session.mailbox import Mailbox
from peers.types import MIN_TRANSFER_BYTES, TRANSFER_BEAT, Lease, MembershipView, PeerMessage
from tests.support.fleets import in_threads


class Told:
    """A worker with three peers, and what its readers tell it."""

    def __init__(self, **limits):
        self.lines = []
        self.roster = Roster((3, 1, 2), Options(**limits), self.lines.append)
        self.mailbox = Mailbox(self.roster, lambda sender, incarnation: None)

    def hello(self, sender, round=0, incarnation="a", is_joining=False, is_replaying=False):
        fields = {"is_joining": is_joining, "is_replaying": is_replaying}
        self.mailbox.feed(PeerMessage("hello", sender, incarnation, round, fields=fields))

    def goodbye(self, sender, round=0, incarnation="a"):
        self.mailbox.feed(PeerMessage("goodbye", sender, incarnation, round))

    def drop(self, *peers):
        for peer in peers:
            self.roster.drop(peer, "its lease has expired")


@pytest.fixture
def told():
    return Told()


def test_a_peer_is_here_with_its_hello_and_takes_part_once_it_has_joined(told):
    assert told.roster.live() == told.roster.members() == () and told.roster.incarnations() == {}
    told.hello(2)
    told.hello(1, is_joining=True)
    assert told.roster.live() == (1, 2) and told.roster.members() == (2,)
    told.hello(1, round=7)
    assert told.roster.members() == (1, 2)
    assert told.roster.members(8) == (1, 2) and told.roster.members(7) == (2,), "it takes part after round 7"
    assert told.lines == [], "it has not contributed yet"
    for peer in (1, 2, 1):
        told.roster.note(peer, 8)
    assert told.lines == ["worker 1 takes part from round 8"], "at the beginning nobody is news"


def test_a_peer_that_replays_is_awaited_where_it_was(told):
    told.hello(1)
    told.roster.note(1, 5)
    told.hello(1, round=3, incarnation="b", is_replaying=True)
    assert told.roster.members() == (1,) and told.roster.peers[1].clock == 5
    assert told.roster.incarnations() == {1: "b"}


def test_a_clock_never_goes_back_within_one_membership(told):
    told.hello(1)
    for round in (4, 2):
        told.roster.note(1, round)
        told.roster.admit(1, round, "a")
    assert told.roster.peers[1].clock == 4
    told.roster.admit(1, 2, "b")
    assert told.roster.peers[1].clock == told.roster.peers[1].since == 2


def test_a_gone_peer_is_logged_once_unless_it_has_said_goodbye(told):
    told.hello(1)
    told.hello(2)
    told.lines.clear()
    told.goodbye(2, 7)
    for _ in range(2):
        told.drop(1, 2, 3)
    assert told.lines == [
        "worker 2 left after round 7",
        "worker 1 is gone: its lease has expired; continuing without it",
    ]
    assert (
        told.roster.live_or_finished(7) == {2} and told.roster.live_or_finished(8) == set() and told.roster.live() == ()
    )
    # Worker 1 was cut off for a time, and worker 2 has another incarnation after its goodbye.
    told.roster.back(1)
    told.roster.back(2)
    assert told.roster.live() == (1,) and told.lines[2:] == []
    told.roster.note(1, 8)
    assert told.lines[2:] == ["worker 1 is back"]
    told.hello(2, 7, "b")
    assert told.roster.live() == (1, 2)
    told.drop(2)
    assert told.roster.live_or_finished(7) == {1}, "the new incarnation has not said goodbye"


def test_the_company_of_a_worker(told):
    told.hello(1)
    told.hello(2)
    assert told.roster.company(9) == MembershipView((1, 2), (), False)
    told.drop(1, 3)
    assert told.roster.company(9) == MembershipView((2,), (1,), False)
    told.goodbye(2, 8)
    assert told.roster.company(9) == MembershipView((), (1,), False) and told.roster.company(9).is_isolated
    assert told.roster.company(8) == MembershipView((), (1,), True) and not told.roster.company(8).is_isolated
    told.hello(1, incarnation="b", is_joining=True)
    assert told.roster.company(9) == MembershipView((), (1,), False, returning=(1,))
    told.hello(1, 4, "b")
    assert told.roster.company(9).is_isolated
    told.roster.note(1, 5)
    assert told.roster.company(9) == MembershipView((1,), (), False)
    told.goodbye(1, 5, "b")
    told.drop(1)
    assert told.roster.company(9) == MembershipView((), (), False)


def test_a_peer_that_restarts_within_its_lease_is_lost_and_one_that_comes_late_is_not(told):
    told.hello(1)
    told.hello(1, incarnation="b", is_joining=True)
    told.hello(2, is_joining=True)
    told.roster.note(1, 3)
    assert told.roster.company(9) == MembershipView((), (1,), False, returning=(1, 2)) and told.lines == []


@pytest.mark.parametrize(
    ("timeout_s", "who", "is_patient"),
    [(None, "own", True), (None, "peer", True), (10, "own", True), (10, "peer", False)],
)
def test_a_timeout_counts_from_the_latest_transfer(timeout_s, who, is_patient):
    now_s = transfers = 0
    roster = Roster((1,), Options(stall_timeout_s=10), now=lambda: now_s)
    roster.moved_bytes = lambda: transfers * MIN_TRANSFER_BYTES * (who == "own") + now_s
    timer = roster.start_timer(lambda: "a state", timeout_s)
    with pytest.raises(StalledError):
        for now_s in range(200):
            transfers = min(now_s, 100) // 5
            roster.note_leases(
                {1: Lease(1, "a", "host", 1, "", beat=now_s + TRANSFER_BEAT * transfers * (who == "peer"))}
            )
            timer.tick()
    assert now_s == (110 if is_patient else 10)


def test_a_minority_lacks_peers_until_one_has_finished():
    told = Told(min_peers=2)
    told.hello(1)
    assert told.roster.missing_peer_count(9) == 1
    assert told.roster.lacks(9) == "1 more peers (`min_peers` 2)"
    # A worker that has left in the middle of the run is not missing.
    told.hello(2)
    told.goodbye(2, 4)
    assert told.roster.missing_peer_count(9) == 0
    told.drop(1)
    assert told.roster.missing_peer_count(9) == 1
    told.goodbye(3, 9)
    assert told.roster.missing_peer_count(9) == 0


def test_the_earliest_proposal_to_stop_counts(told):
    for step in (9, 7, 8):
        told.roster.stop(step)
    assert told.roster.stop_at == 7


@pytest.mark.parametrize(
    "change",
    [
        lambda told: told.mailbox.feed(PeerMessage("part", 1, "a", 1)),
        lambda told: told.hello(1),
        lambda told: told.goodbye(1),
        lambda told: told.roster.admit(1, 0),
        lambda told: told.roster.note(1, 1),
        lambda told: told.roster.drop(1, "its lease has expired"),
        lambda told: told.roster.join(1, "b"),
        lambda told: told.roster.stop(1),
        lambda told: told.roster.touch(),
    ],
    ids=["message", "hello", "goodbye", "admit", "note", "drop", "join", "stop", "touch"],
)
def test_every_change_wakes_the_waiting_thread(told, change):
    """It looks again after a second in any case, and that would hide a missing wake-up."""
    has_looked, looks, waits_s = threading.Event(), [], []

    def is_done():
        looks.append(threading.current_thread())
        has_looked.set()
        # The waiting thread asks first, then the one with the news, then the waiting thread again.
        return looks[-1] is not looks[0] or len(looks) > 2

    def wait():
        began_s = time.monotonic()
        told.roster.until(is_done, lambda: "the change", 60)
        waits_s.append(time.monotonic() - began_s)

    def act():
        # The waiting thread has the lock until it sleeps, so the change comes after that.
        has_looked.wait(60)
        change(told)

    told.hello(1)
    # On a busy machine a thread may wake late, but not each time.
    for _ in range(5):
        has_looked.clear()
        looks.clear()
        in_threads([wait, act])
        if waits_s[-1] < 0.9:
            return
    pytest.fail("the thread has slept until its time was over")
