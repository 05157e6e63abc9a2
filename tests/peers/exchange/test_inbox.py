"""The inbox of an exchange, and the window of our own gradients: each round enters once, each value leaves once."""

import numpy as np
import pytest

from peers.exchange.inbox import Inbox
from peers.membership.roster import Roster
from peers.options import Options
from peers.rules.gradients import GradientRule
from peers.session.mailbox import Mailbox
from peers.types import PeerMessage, Slice, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.wire.encode import encode_fields, encode_vector
from tests.support.feeds import Feed
from tests.support.fleets import contribution, in_threads, make_layout


def mailbox(peers=(1, 2)):
    return Mailbox(Roster(peers, Options()), pytest.fail)


def ones(sender, round, start=0, stop=4):
    return contribution(sender, "a", round, Slice(start, stop), np.ones(stop - start, dtype=np.float32), round)


def test_nothing_from_the_future_is_taken():
    box = mailbox()
    for sender, round in ((2, 1), (1, 2), (1, 1), (2, 3)):
        box.feed(ones(sender, round))
    taken = box.take("part", 2)
    assert [(item.sender, item.round) for item in taken] == [(1, 1), (1, 2), (2, 1)]
    assert box.take("part", 2) == [] and box.messages_by_sender("part")
    assert [(item.sender, item.round) for item in box.take("part", 3)] == [(2, 3)]
    assert not box.messages_by_sender("part")


def test_takes_and_adds_from_many_threads_lose_and_double_nothing():
    box, taken = mailbox(range(3)), []

    def add(sender):
        for round in range(500):
            box.feed(ones(sender, round))

    def take():
        while len(taken) < 1500:
            taken.extend(box.take("part", 1000))

    in_threads([take, *(lambda s=s: add(s) for s in range(3))])
    assert sorted((item.sender, item.round) for item in taken) == [(s, r) for s in range(3) for r in range(500)]


@pytest.mark.parametrize("position", range(3))
def test_a_late_peer_is_logged_once_whenever_its_admission_arrives(position):
    """The helper's admission and the joiner's hellos come from different streams, in any order."""
    lines = []
    roster = Roster((1, 2), Options(), lines.append)
    inbox = Inbox(0, roster)
    messages = [
        PeerMessage("hello", 2, "late", round, fields={"is_joining": is_joining, "is_replaying": False})
        for round, is_joining in ((0, True), (7, False))
    ]
    messages.insert(position, PeerMessage("admit", 1, "helper", 7, fields={"worker": 2, "incarnation": "late"}))

    for message in messages:
        inbox.feed(message)

    assert roster.members(8) == (2,) and lines == []
    roster.note(2, 8)
    assert lines == ["worker 2 takes part from round 8"]


def test_a_window_lets_everything_leave_once():
    window, whole = GradientRule(6, "immediate", True, BufferPool()), Slice(0, 6)
    nothing = np.zeros(6, dtype=np.float32)
    first = np.arange(6, dtype=np.float32)
    taken = window.take(whole, first)
    np.testing.assert_array_equal(taken, first)
    assert not np.shares_memory(taken, first)
    np.testing.assert_array_equal(window.take(Slice(0, 0), first), [])
    np.testing.assert_array_equal(window.take(Slice(3, 5), np.ones(6, dtype=np.float32)), [4, 5])
    np.testing.assert_array_equal(window.take(Slice(2, 5), nothing), [3, 0, 0])
    np.testing.assert_array_equal(window.take(Slice(2, 5), nothing), [0, 0, 0])
    saved = window.state()
    np.testing.assert_array_equal(saved["window"], [1, 2, 0, 0, 0, 6])
    other = GradientRule(6, "immediate", True, BufferPool())
    other.load_state(saved)
    np.testing.assert_array_equal(other.take(whole, nothing), saved["window"])


class Box:
    """An inbox with the objects that it feeds, and the entries of a sender."""

    def __init__(self, size=10, slack=0):
        self.layout = make_layout(size, state_size=2)
        self.lines, self.sequence = [], {}
        self.roster = Roster((1, 2), Options(), self.lines.append)
        for peer in (1, 2):
            self.roster.admit(peer, 0, "a")
        self.inbox = Inbox(0, self.roster)
        self.feed = Feed(self.layout, self.inbox)

    def publish(self, sender, kind, round, fields=None, incarnation="a", is_direct=False, skip=0):
        if fields is None:
            whole = self.layout.schedule.slice(round) if kind == "part" else Slice(0, 2)
            pairs = encode_vector(self.layout, kind, round, whole, np.full(whole.size, round, dtype=np.float32))
        else:
            pairs = encode_fields(self.layout, kind, round, fields)
        for header, payload in pairs:
            key = (sender, incarnation, is_direct)
            self.sequence[key] = self.sequence.get(key, 0) + 1 + skip
            self.feed(StreamEntry(sender, incarnation, self.sequence[key], not skip, header, bytes(payload), is_direct))

    def taken(self):
        return [(item.sender, item.round) for item in self.inbox.take("part", 10**6)]


def test_a_round_published_again_after_a_restart_is_not_applied_twice():
    box = Box()
    for round in (1, 2, 3):
        box.publish(1, "part", round)
    box.publish(1, "hello", 1, {"is_joining": False, "is_replaying": True}, incarnation="b")
    for round in (2, 3, 4):
        box.publish(1, "part", round, incarnation="b")
    assert box.taken() == [(1, 1), (1, 2), (1, 3), (1, 4)]
    assert box.inbox.counts() == {"replayed": 2}
    assert box.roster.peers[1].clock == 4


def test_rounds_that_were_gone_before_they_were_read_are_counted():
    box = Box()
    box.publish(1, "part", 1)
    box.publish(1, "part", 5, skip=3)
    assert box.taken() == [(1, 1), (1, 5)]
    assert box.inbox.counts() == {"overrun": 3}


def test_a_joining_peer_holds_nobody_up_until_it_is_admitted():
    box = Box()
    box.publish(2, "part", 1)
    box.publish(1, "hello", 0, {"is_joining": True, "is_replaying": False}, incarnation="b")
    assert box.roster.members() == (2,)
    box.publish(1, "want", 0, {}, incarnation="b", is_direct=True)
    assert box.inbox.take_requests() == {1: "b"} and box.inbox.take_requests() == {}
    box.publish(2, "admit", 6, {"worker": 1, "incarnation": "b"})
    assert box.roster.members() == (1, 2) and box.roster.peers[1].clock == 6
    box.publish(1, "hello", 6, {"is_joining": False, "is_replaying": False}, incarnation="b")
    box.publish(1, "part", 7, incarnation="b")
    assert box.inbox.counts() == {} and box.roster.peers[1].clock == 7


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("hello", {}),
        ("hello", {"is_joining": False}),
        ("admit", {}),
        ("admit", {"worker": "x"}),
        ("admit", {"worker": 99}),
        ("admit", {"worker": [1], "incarnation": "b"}),
        ("admit", {"worker": float("inf"), "incarnation": "b"}),
    ],
)
def test_malformed_fields_are_counted(kind, fields):
    box = Box()
    box.publish(1, kind, 3, fields)
    assert box.inbox.counts() == {"malformed": 1}
    assert box.roster.members() == (1, 2)


def test_a_request_to_join_that_is_read_after_its_admission_drops_nobody():
    box = Box()
    box.publish(2, "admit", 6, {"worker": 1, "incarnation": "b"})
    box.publish(1, "hello", 0, {"is_joining": True, "is_replaying": False}, incarnation="b")
    box.publish(1, "hello", 6, {"is_joining": False, "is_replaying": False}, incarnation="b")
    assert box.roster.members() == (1, 2) and box.roster.peers[1].clock == 6
    assert not any("gone" in line for line in box.lines)


def test_after_a_cursor_covered_rounds_are_replayed_and_missing_ones_counted():
    box = Box()
    box.roster.admit(1, 3, "a")
    for round in (3, 4, 5, 6, 9):
        box.publish(1, "part", round)
    assert box.taken() == [(1, 4), (1, 5), (1, 6), (1, 9)]
    assert box.inbox.counts() == {"replayed": 1, "overrun": 2}


def test_goodbye_and_states_and_stops_arrive():
    box = Box()
    box.publish(1, "state", 4)
    box.publish(2, "state", 4)
    assert [(state.sender, list(state.values)) for state in box.inbox.take("state", 4)] == [(1, [4, 4]), (2, [4, 4])]
    box.publish(1, "goodbye", 4, {})
    box.publish(2, "stop", 9, {})
    assert box.roster.members() == (2,) and box.roster.stop_at == 9


def test_a_stream_whose_beginning_is_trimmed_counts_from_its_first_part_and_later_gaps_are_counted():
    inbox = Inbox(0, Roster((4,), Options()))
    for round in (7, 8, 10):
        inbox.feed(ones(4, round))
    assert [one.round for one in inbox.take("part", 10)] == [7, 8, 10]
    assert inbox.counts() == {"overrun": 1}


@pytest.mark.parametrize(("incarnation", "requests"), [("a", {4: "a"}), ("b", {})])
def test_a_request_for_the_state_ends_with_its_incarnation(incarnation, requests):
    inbox = Inbox(0, Roster((4,), Options()))
    inbox.accept(PeerMessage("want", 4, "a", 0))
    inbox.restarted(4, incarnation)
    assert inbox.take_requests() == requests
