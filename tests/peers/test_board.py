"""The contract of `Board` and `live_leases` on every backend, and `Wait` on a fake clock."""

import math

import numpy as np
import pytest

from peers.board import Board, Wait
from peers.bus.states import fetch_state, post_state, state_layout
from peers.errors import BusError, MessageError
from peers.membership.lease import live_leases
from peers.types import Lease, RoundQuery
from tests.peers.bus.conftest import open_buses  # noqa: F401 (a fixture)
from tests.support.memory_bus import MemoryHub

PLAIN = state_layout(b"12345678", {})
SIZED = state_layout(b"12345678", {"a": 3, "b": 70_000})


@pytest.fixture
def buses(open_buses):  # noqa: F811
    return open_buses


def claim(bus):
    bus.acquire_lease(Lease(bus.worker, bus.incarnation, "host", 1, ""), 60, lambda old: True)


def test_a_post_arrives_bitwise_on_its_own_board_only(buses):
    writer, other, reader = buses(3)
    vectors = {"a": np.float32([1, np.nan, -0.0]), "b": np.random.default_rng(1).random(70_000, np.float32)}
    board = Board(reader, "one", SIZED)
    assert board.read(0, "a0") is None

    Board(writer, "one", SIZED).post({"seats": ["x", "y"]}, vectors)
    post = board.read(0, "a0")
    assert (post.incarnation, post.fields) == ("a0", {"seats": ["x", "y"]})
    assert all(post.vectors[name].tobytes() == vector.tobytes() for name, vector in vectors.items())
    assert board.read(1, other.incarnation) is board.read(0, "b0") is Board(reader, "two", SIZED).read(0, "a0") is None


@pytest.mark.parametrize(("kept", "expected"), [(None, 0), (1, 2), (2, 2)])
def test_the_newest_post_counts_unless_only_the_first_does(buses, kept, expected):
    ours, theirs = (Board(bus, "one", PLAIN, kept) for bus in buses(2))
    for number in range(3):
        ours.post({"number": number})
    assert theirs.read(0, "a0").fields == {"number": expected} and ours.posts == 3


def test_posts_have_the_round_numbers_that_earlier_releases_read_and_write(buses):
    writer, reader = buses(2)
    board = Board(writer, "one", PLAIN, kept=2)
    for number in range(3):
        board.post({"number": number})
    assert fetch_state(reader, PLAIN, 0, RoundQuery("a0", 1, 1, "one")) == ({}, {"number": 1})

    post_state(writer, PLAIN, "two", 7, {}, {"number": 7})
    assert Board(reader, "two", PLAIN, kept=1).read(0, "a0").fields == {"number": 7}


@pytest.mark.parametrize("layout", [state_layout(b"87654321", {}), state_layout(b"12345678", {"a": 3})])
def test_a_post_of_another_experiment_or_shape_is_an_error_or_no_post(buses, layout):
    writer, reader = buses(2)
    claim(writer)
    Board(writer, "one", PLAIN).post({"number": 1})
    board = Board(reader, "one", layout)
    assert board.read(0, "a0") is board.read_latest(0) is None
    with pytest.raises(MessageError):
        board.fetch(0, "a0")


def test_the_latest_post_is_that_of_the_latest_incarnation(buses):
    first, reader = buses(2)
    board = Board(reader, "one", PLAIN)
    assert board.read_latest(0) is None
    claim(first)
    Board(first, "one", PLAIN).post({"life": 1})
    assert board.read_latest(0).fields == {"life": 1}

    second, _ = buses(2, incarnation="b")
    claim(second)
    assert board.read_latest(0) is None
    Board(second, "one", PLAIN).post({"life": 2})
    assert board.read_latest(0)[:2] == ("b0", {"life": 2})


def test_only_peers_that_hold_a_lease_are_live(buses):
    reader, *others = buses(5)
    for bus in (reader, *others[:3]):
        claim(bus)
    others[1].release_lease()
    assert {peer: lease.incarnation for peer, lease in live_leases(reader).items()} == {1: "a1", 3: "a3"}
    assert live_leases(reader, {2, 3, 4}).keys() == {3} and live_leases(reader, ()) == {}


def test_a_node_that_does_not_answer_has_no_post_and_no_lease():
    def fail(*arguments):
        raise BusError("no answer")

    bus = MemoryHub().bus(0, (1,))
    bus.stream_round = bus.get_leases = bus.latest_incarnation = fail
    board = Board(bus, "one", PLAIN)
    assert board.read(1, "1") is board.read_latest(1) is None and live_leases(bus) == {}
    with pytest.raises(BusError):
        board.fetch(1, "1")


def test_a_post_after_one_whose_reply_was_lost_replaces_it_and_is_kept():
    hub = MemoryHub()
    writer, reader = hub.bus(0, (1,), "a"), hub.bus(1, (0,))
    board, post = Board(writer, "one", PLAIN, kept=1), writer.post

    def lose_reply(*arguments):
        post(*arguments)
        raise BusError("no answer")

    writer.post = lose_reply
    with pytest.raises(BusError):
        board.post({"number": 0})
    writer.post = post
    board.post({"number": 1}, keep_s=7)
    assert Board(reader, "one", PLAIN, kept=1).read(0, "a").fields == {"number": 1}
    assert hub.kept == {(0, "a", "one"): 7}


def wait_of(timeout_s):
    pauses = []
    return Wait(timeout_s, 0.25, lambda: 100 + sum(pauses), pauses.append), pauses


def test_a_wait_polls_at_once_then_less_often_and_last_after_its_deadline():
    wait, pauses = wait_of(3)
    polls = list(wait)
    assert polls[0] == 0 and polls[-2] < 3 <= polls[-1]
    assert pauses == sorted(pauses) and pauses[0] < 0.01 and pauses[-1] == 0.25
    assert list(wait_of(0)[0]) == [0]


@pytest.mark.parametrize(("timeout_s", "end_s"), [(math.inf, 3), (2, 2)])
def test_a_wait_can_be_shortened_but_not_extended(timeout_s, end_s):
    wait, _ = wait_of(timeout_s)
    for waited_s in wait:
        if waited_s >= 1:
            wait.shorten(2)
    assert end_s <= waited_s <= end_s + 0.5


@pytest.mark.parametrize(("shortened_at_s", "ends_s"), [(None, 50), (12, 17)])
def test_a_wait_lasts_while_there_is_progress_unless_it_is_shortened(shortened_at_s, ends_s):
    pauses = []
    wait = Wait(10, now=lambda: len(pauses), sleep=pauses.append, progress=lambda: min(len(pauses), 35))
    for waited_s in wait:
        if waited_s == shortened_at_s:
            wait.shorten(5)
    assert waited_s == ends_s
