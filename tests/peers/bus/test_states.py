"""A whole state from one worker to another: read whole and as it was given, or refused."""

import numpy as np
import pytest

from peers.bus.states import fetch_state, post_state, read_state, state_layout
from peers.codecs.exact import Raw
from peers.codecs.registry import CODECS
from peers.errors import MessageError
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
    bus.acquire_lease(Lease(3, "giver", "here", 1, ""), 600.0, lambda old: True)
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
    entries = joiner.fetch_round(3, SOUGHT, 10**6).entries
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
