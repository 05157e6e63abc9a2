"""A whole state from one worker to another: read whole and as it was given, or refused."""

from __future__ import annotations

import numpy as np
import pytest

from peers.codecs.exact import Raw
from peers.codecs.registry import CODECS
from peers.errors import MessageError, PeersError, StalledError
from peers.session import states
from peers.session.states import JoinStates, await_state, fetch_state, post_state, read_state, state_layout
from peers.types import Lease, PostedRound, RoundQuery
from peers.vectors.buffers import BufferPool
from tests.support.memory_bus import MemoryHub


class Small(Raw):
    """A float32 codec with chunks of three values, so that a short vector has several."""

    chunk_values = 3


VECTORS = {"weights": np.arange(1, 8, dtype=np.float32), "moments": np.array([-1.5, 0.25], np.float32)}
SIZES = {"weights": 7, "moments": 2}
FACTS = {"round": 7, "cursors": {"1": ["a", 2, 3]}}
LAYOUT = state_layout(b"testtest", SIZES, Small())
SOUGHT = RoundQuery("giver", 0, None, "joiner")


@pytest.fixture
def hub():
    return MemoryHub()


@pytest.fixture
def giver(hub):
    bus = hub.bus(3, (1,), "giver")
    bus.claim(Lease(3, "giver", "here", 1, ""), 600.0, lambda old: True)
    return bus


@pytest.fixture
def joiner(hub):
    return hub.bus(1, (3,), "joiner")


def assert_is_the_state(found):
    vectors, facts = found
    assert vectors.keys() == VECTORS.keys() and facts == FACTS
    for name, vector in vectors.items():
        assert vector.dtype == np.float32
        np.testing.assert_array_equal(vector, VECTORS[name])


def test_a_state_is_read_as_it_was_given(giver, joiner):
    assert fetch_state(joiner, LAYOUT, 3, SOUGHT) is None
    post_state(giver, LAYOUT, "joiner", 0, VECTORS, FACTS)
    assert_is_the_state(fetch_state(joiner, LAYOUT, 3, SOUGHT))
    assert fetch_state(joiner, LAYOUT, 3, RoundQuery("giver", 0, None, "another joiner")) is None


def test_a_state_larger_than_the_expected_one_is_refused_at_its_first_chunk(giver, joiner):
    large = state_layout(b"testtest", {"weights": 10**6})
    post_state(giver, large, "joiner", 0, {"weights": np.ones(10**6, np.float32)}, {})
    with pytest.raises(MessageError):
        fetch_state(joiner, LAYOUT, 3, SOUGHT)
    assert joiner.received_bytes < 4 * CODECS["raw"].chunk_values + 1000


def posted(giver, joiner):
    """The entries of the genuine state: the facts, three chunks of the weights, and the moments."""
    post_state(giver, LAYOUT, "joiner", 0, VECTORS, FACTS)
    entries = joiner.fetch(3, SOUGHT, 10**6).entries
    assert len(entries) == 5
    return entries


def refused(entries, layout=LAYOUT):
    with pytest.raises(MessageError) as caught:
        read_state(layout, PostedRound(0, entries), layout.kinds, BufferPool())
    return caught.value.reason


def test_every_changed_bit_is_refused(giver, joiner):
    genuine = posted(giver, joiner)
    for number, entry in enumerate(genuine):
        for at in range(len(entry.payload)):
            payload = bytearray(entry.payload)
            payload[at] ^= 1 << at % 8
            spoiled = entry._replace(payload=bytes(payload))
            assert refused([*genuine[:number], spoiled, *genuine[number + 1 :]]) == "checksum", (number, at)


def test_missing_and_exchanged_chunks_are_refused(giver, joiner):
    facts, first, second, third, moments = posted(giver, joiner)
    assert refused([facts, first, second, third]) == "layout"
    assert refused([facts, first, third, moments]) == "incomplete"
    assert refused([facts, second, first, third, moments]) == "incomplete"


@pytest.mark.parametrize(
    "layout",
    [
        state_layout(b"testtest", {"weights": 7}, Small()),
        state_layout(b"testtest", {**SIZES, "more": 1}, Small()),
        state_layout(b"testtest", {**SIZES, "weights": 8}, Small()),
        state_layout(b"anothers", SIZES, Small()),
        state_layout(b"testtest", SIZES, CODECS["float16"]),
    ],
    ids=["fewer", "more", "another size", "another run", "another codec"],
)
def test_other_vectors_than_the_expected_ones_are_refused(giver, joiner, layout):
    refused(posted(giver, joiner), layout)


@pytest.mark.parametrize("name", ["float16", "int8"])
def test_a_state_may_be_rounded_on_its_way(giver, joiner, name):
    codec, values = CODECS[name], np.linspace(-3, 3, 5000, dtype=np.float32)
    layout = state_layout(b"testtest", {"model": 5000}, codec)
    post_state(giver, layout, "joiner", 0, {"model": values}, {})
    vectors, facts = fetch_state(joiner, layout, 3, SOUGHT)
    size, expected = codec.chunk_values, np.empty(5000, np.float32)
    for start in range(0, 5000, size):
        codec.decode(codec.encode(values[start : start + size]), expected[start : start + size])
    np.testing.assert_array_equal(vectors["model"], expected)
    np.testing.assert_allclose(vectors["model"], values, atol=0.02)
    assert facts == {}


# --- waiting for it --------------------------------------------------------------------------------


class Hours:
    """The time of a waiting worker; `at` has what happens after a number of looks."""

    def __init__(self, at=None):
        self.now, self.looks, self.at = 100.0, 0, at or {}

    def monotonic(self):
        return self.now

    def sleep(self, s):
        self.now += 10 * s
        self.looks += 1
        self.at.get(self.looks, lambda: None)()


def wait_for(joiner, check=lambda: None):
    return await_state(joiner, LAYOUT, 3, "giver", 20.0, check)


def test_a_state_is_awaited_and_meanwhile_other_failures_are_looked_for(giver, joiner, monkeypatch):
    checks = []
    hours = Hours({3: lambda: post_state(giver, LAYOUT, "joiner", 0, VECTORS, FACTS)})
    monkeypatch.setattr(states, "time", hours)
    assert_is_the_state(wait_for(joiner, lambda: checks.append(1)))
    assert len(checks) == 4

    def fail():
        raise PeersError("elsewhere")

    with pytest.raises(PeersError, match="elsewhere"):
        wait_for(joiner, fail)


def test_a_state_that_does_not_come_names_its_giver(giver, joiner, monkeypatch):
    hours = Hours()
    monkeypatch.setattr(states, "time", hours)
    with pytest.raises(StalledError, match="worker 3 .*not sent"):
        wait_for(joiner)
    assert 125.0 <= hours.now <= 126.0, "a lease, and some patience"


def test_a_state_is_not_awaited_from_a_worker_that_was_started_again(hub, giver, joiner):
    """Of two workers that have lost their Redis at once, one may ask the other for a state that it has no more."""
    hub.bus(3, (1,), "second").claim(Lease(3, "second", "here", 1, ""), 600.0, lambda old: True)
    with pytest.raises(StalledError, match="worker 3 was restarted"):
        wait_for(joiner)


# --- giving it -------------------------------------------------------------------------------------


def test_a_state_stays_for_two_leases(hub, giver, joiner, monkeypatch):
    hours = Hours()
    monkeypatch.setattr(states, "time", hours)
    shelf = JoinStates(giver, lambda job: job(), 20.0)
    shelf.put(LAYOUT, "joiner", VECTORS, FACTS)
    hours.now += 39.0
    shelf.put(LAYOUT, "later", VECTORS, FACTS)
    shelf.delete_expired()
    assert_is_the_state(fetch_state(joiner, LAYOUT, 3, SOUGHT))
    hours.now += 1.0
    shelf.delete_expired()
    assert fetch_state(joiner, LAYOUT, 3, SOUGHT) is None
    assert_is_the_state(fetch_state(joiner, LAYOUT, 3, RoundQuery("giver", 0, None, "later")))
