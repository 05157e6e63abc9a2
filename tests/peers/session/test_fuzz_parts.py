"""Data of peers outside of streams, under fuzz: maps, leases, hellos, whole states, and the answers of a Redis."""

import contextlib
import itertools
import tracemalloc

import msgpack
import msgspec
import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from peers.bus.busy import BusyTimer
from peers.bus.redis import client
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.keys import Keys
from peers.bus.redis.mac import MAC_PREFIX
from peers.bus.states import post_state, read_state, state_layout
from peers.errors import AbsentError, BusError, DisagreementError, MessageError
from peers.membership import processes, rendezvous
from peers.membership.rendezvous import Rendezvous
from peers.options import Options
from peers.types import Lease, PostedRound, RoundQuery
from peers.vectors.buffers import BufferPool
from peers.wire.fields import decode_fields
from tests.peers.bus.test_bus import lease
from tests.support.memory_bus import MemoryHub

MOST_BYTES = 16e6


def quiet(_):
    pass


plain = st.recursive(
    st.one_of(
        st.none(),
        st.booleans(),
        st.integers(-(2**63), 2**64 - 1),
        st.floats(),
        st.text(max_size=8),
        st.binary(max_size=8),
    ),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.dictionaries(st.one_of(st.text(max_size=6), st.binary(max_size=3)), inner, max_size=4),
    ),
    max_leaves=12,
)


def blobs(genuine: dict):
    """A genuine map with changed values, cut and spoiled; and bytes of any kind."""
    keys = st.sampled_from(sorted(genuine))
    changed = st.dictionaries(keys, plain, max_size=3).map(lambda new: msgpack.packb({**genuine, **new}))
    less = st.sets(keys).map(lambda gone: msgpack.packb({k: v for k, v in genuine.items() if k not in gone}))
    packed = msgpack.packb(genuine)
    cut = st.integers(0, len(packed)).map(lambda at: packed[:at])
    flipped = st.tuples(st.integers(0, len(packed) - 1), st.integers(1, 255)).map(
        lambda change: packed[: change[0]] + bytes([packed[change[0]] ^ change[1]]) + packed[change[0] + 1 :]
    )
    return st.one_of(changed, less, cut, flipped, st.binary(max_size=60), plain.map(msgpack.packb))


@pytest.mark.slow
@given(blobs({"token": "x", "worker": 1, "list": [1, {"a": 2.5}]}))
def test_a_map_is_a_map_or_refused(blob):
    try:
        fields = decode_fields(blob)
    except MessageError as error:
        assert error.reason in ("malformed", "oversized")
    else:
        assert all(isinstance(key, str) for key in fields)


LEASE = {
    "worker": 1,
    "incarnation": "a1",
    "host": processes.this_host(),
    "pid": 1,
    "birth": "",
    "seen": {0: "a0"},
    "step": 3,
}


@pytest.mark.slow
@given(blobs({key: value for key, value in LEASE.items() if key != "seen"}), st.booleans())
def test_a_lease_is_one_that_can_be_used_or_none(blob, has_mac):
    guard = Authenticator(bytes(32) if has_mac else None, Keys("fuzz"), quiet)
    if has_mac:
        assert guard.open_lease(1, blob) is None and 1 in guard.strangers
        blob = MAC_PREFIX + guard.cipher(Keys("fuzz").lease(1)).field("", blob)
    found = guard.open_lease(1, blob)
    if found is not None:
        assert found.worker == 1 and processes.is_dead(found) in (False, True)
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(found), type=Lease) == found


@pytest.mark.parametrize(
    "changes",
    [
        {"pid": 2**40},
        {"pid": 0},
        {"pid": -1},
        {"step": -1},
        {"worker": 2},
        {"incarnation": "a:b"},
        {"incarnation": "a\nb"},
        {"incarnation": "x" * 65},
        {"host": "h" * 1000},
        {"seen": {0: "*"}},
    ],
)
def test_a_lease_with_impossible_values_is_none(changes):
    """No system has such a process, and an incarnation becomes a part of a key."""
    guard = Authenticator(None, Keys("fuzz"), quiet)
    assert guard.open_lease(1, msgpack.packb(LEASE)).pid == 1
    assert guard.open_lease(1, msgpack.packb({**LEASE, **changes})) is None


HELLO = {"agreed": {"a": 1}, "checkpoints": [5], "peer_info": {"samples": 3}}
ANSWER_TO_A_HELLO = r"which did not come|have different experiments|worker 1 of (none|\[-?\d+(, -?\d+)*\]);"
incarnations = (f"a{k}" for k in itertools.count())


@pytest.mark.slow
@given(blobs(HELLO))
@example(msgpack.packb({**HELLO, "checkpoints": ["5"]}))
def test_a_hello_agrees_or_does_not(blob):
    """The two workers have no step in common, so a hello that agrees ends the wait as well."""
    hub = MemoryHub()
    meeting = Rendezvous(hub.bus(0, (1,), "a0"), {"a": 1}, Options(lease_s=5, timeout_s=0.0), quiet, quiet)
    peer = hub.bus(1, (0,), next(incarnations))
    peer.put_state({"hello": blob})
    peer.acquire_lease(lease(peer, phase="ready", seen={0: "a0"}, common=[5]), 5, lambda old: True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rendezvous, "SEEN_S", 0.0)
        with pytest.raises((AbsentError, DisagreementError), match=ANSWER_TO_A_HELLO):
            meeting.meet([], {})
    with contextlib.suppress(MessageError):
        assert isinstance(meeting.peer_info(1, peer.incarnation), dict)


VECTORS = {"weights": np.arange(700, dtype=np.float32), "moments": np.ones(3, np.float32)}
LAYOUT = state_layout(b"testtest", {name: vector.size for name, vector in VECTORS.items()})


def state():
    """The entries of a whole state, as a reader has them."""
    hub = MemoryHub()
    post_state(hub.bus(1, (0,), "a1"), LAYOUT, "a0", 0, VECTORS, {"round": 7})
    return hub.bus(0, (1,)).fetch_round(1, RoundQuery("a1", 0, None, "a0"), 10**6).entries


STATE = state()


def take(entries):
    return read_state(LAYOUT, PostedRound(0, entries), LAYOUT.kinds, BufferPool())


def test_the_genuine_state_is_taken():
    vectors, facts = take(STATE)
    assert facts == {"round": 7} and all(np.array_equal(vectors[name], VECTORS[name]) for name in VECTORS)


def same_norm(blob: bytes):
    """Other bytes of the same norm: only a checksum tells them from the genuine ones."""
    places = st.lists(st.tuples(st.integers(0, len(blob) - 1), st.integers(1, 255)), min_size=1, max_size=4)

    def change(changes):
        found = bytearray(blob)
        for at, other in changes:
            found[at] ^= other
        return bytes(found)

    return st.one_of(places.map(change), st.binary(min_size=len(blob), max_size=len(blob)), st.just(bytes(len(blob))))


@pytest.mark.slow
@given(st.sampled_from(range(len(STATE))), st.data())
def test_a_payload_of_the_right_length_and_other_bytes_is_refused_by_its_checksum(number, data):
    genuine = STATE[number]
    spoiled = data.draw(same_norm(genuine.payload))
    if spoiled == genuine.payload:
        return
    with pytest.raises(MessageError) as caught:
        take([*STATE[:number], genuine._replace(payload=spoiled), *STATE[number + 1 :]])
    assert caught.value.reason == "checksum"


@pytest.mark.slow
@given(st.data())
def test_a_spoiled_state_is_refused(data):
    """Any entry may be the spoiled one, in its header or in its payload; or it is gone, or there twice."""
    number = data.draw(st.sampled_from(range(len(STATE))))
    genuine = STATE[number]
    header = data.draw(st.one_of(st.just(genuine.header), blobs(msgpack.unpackb(genuine.header))))
    payload = data.draw(st.one_of(st.just(genuine.payload), same_norm(genuine.payload), blobs({"round": 7})))
    how_often = data.draw(st.integers(0, 2))
    spoiled = how_often * [genuine._replace(header=header, payload=payload)]
    try:
        vectors, _ = take([*STATE[:number], *spoiled, *STATE[number + 1 :]])
    except MessageError:
        return
    # What passes differs only in the values beside the vectors.
    assert all(np.array_equal(vectors[name], VECTORS[name]) for name in VECTORS)


class NoStream:
    """A client of a Redis in which the stream is gone."""

    def xrange(self, key, min, count):
        return []


class OneAnswer:
    """A link over which a Redis gives one answer."""

    def __init__(self, answer):
        self.answer = answer

    def send_small(self, text):
        pass

    def read(self):
        return self.answer

    def close(self):
        pass


word = st.one_of(
    st.binary(max_size=6), st.sampled_from([b"1-0", b"2-0", b"2-1", b"h", b"d", b"s", b"out"]), st.none(), st.integers()
)
answers = st.recursive(word, lambda inner: st.lists(inner, max_size=6), max_leaves=20)
entry = st.tuples(st.sampled_from([b"1-0", b"2-0", b"2-1", b"x", b"-", b"9" * 30]), st.lists(word, max_size=6)).map(
    list
)
streams = st.lists(st.tuples(st.sampled_from([b"out", b"to", b"?"]), st.lists(entry, max_size=4)).map(list), max_size=3)


@pytest.mark.slow
@given(st.one_of(streams, answers), st.booleans())
@example([[b"out", [[2**31, [b"h", b"", b"d", b""]]]]], True)
@example([[b"out", [[b"1-0", [b"h", b"", b"d", 2**31]]]]], False)
@example([[b"out", [[b"1-0", [b"h", b"", b"s", 2**31, b"d", b""]]]]], True)
@example([[2**31, []]], False)
def test_a_malformed_answer_of_a_redis_is_a_bus_error(answer, has_mac):
    guard = Authenticator(bytes(32) if has_mac else None, Keys("fuzz"), quiet)
    reader = client.OutboxReader(NoStream(), "host:1", BusyTimer(), guard)
    reader.follow(1, "a1", 0, "out", "to")
    tracemalloc.start()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(client, "open_link", lambda *_: OneAnswer(answer))
            found = reader.receive(0.01, 1000)
    except BusError as error:
        assert "host:1" in str(error)
    else:
        assert all(isinstance(one.header, bytes) and isinstance(one.payload, bytes) for one in found)
        assert not (has_mac and found)
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert peak < MOST_BYTES
