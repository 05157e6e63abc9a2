"""What was encrypted opens whole, with the run's key and in its own place, and shows nothing to others."""

import os

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.cipher import REPLAY_WINDOW, Cipher, ReplayDetector
from tests.peers.bus.test_bus import lease, read

KEY, OTHER = bytes(range(32)), bytes(32)
names = st.text(st.characters(codec="utf-8", categories=("L", "N", "P")), max_size=12)
blobs = st.binary(max_size=40)
places = st.tuples(st.sampled_from([KEY, OTHER]), names, st.integers(0, 2**64 - 1))


@pytest.mark.slow
@given(places, places, blobs, blobs, st.data())
def test_an_entry_opens_in_its_own_place_only(one, other, header, payload, data):
    key, name, number = one
    cipher = Cipher(key, name)
    encrypted = cipher.entry(number, bytearray(header), memoryview(payload))
    assert Cipher(key, name).open_entry(number, *encrypted) == (header, payload)
    place = tuple(data.draw(st.sampled_from(pair)) for pair in zip(one, other, strict=True))
    assert (Cipher(*place[:2]).open_entry(place[2], *encrypted) is not None) == (place == one)
    again = cipher.entry(number, header, payload)
    mixed = [data.draw(st.sampled_from(pair)) for pair in zip(encrypted, again, strict=True)]
    assert (cipher.open_entry(number, *mixed) is not None) == (tuple(mixed) in (encrypted, again))


@pytest.mark.slow
@given(names, names, blobs, st.data())
def test_a_field_opens_whole_and_under_its_own_name(name, other, value, data):
    cipher = Cipher(KEY, "degan:r:0:a:state")
    encrypted = cipher.field(name, value)
    assert cipher.open_field(name, encrypted) == value and cipher.field(name, value) != encrypted
    assert cipher.open_field(other, encrypted) == (value if other == name else None)
    at = data.draw(st.integers(0, len(encrypted) - 1))
    assert cipher.open_field(name, encrypted[:at] + bytes([encrypted[at] ^ 1]) + encrypted[at + 1 :]) is None
    assert cipher.open_field(name, encrypted[:at]) is None


def test_no_two_entries_have_the_same_nonce():
    cipher = Cipher(KEY, "degan:r:0:a:out")
    made = [cipher.entry(1, b"the same", b"the same") for _ in range(100)]
    assert len({encrypted[2] for encrypted in made}) == 100
    assert len({part for encrypted in made for part in encrypted[:2]}) == 200, "nor have header and payload"


def test_a_watch_knows_a_replay_from_a_forgery_and_forgets_in_time():
    watch, out, other = ReplayDetector(), Cipher(KEY, "degan:r:0:a:out"), Cipher(KEY, "degan:r:0:b:out")
    first = out.entry(1, b"h", b"p")
    assert watch.open(out, 2, *first) == "mac", "it has not been seen in its own place"
    assert watch.open(out, 1, *first) == (b"h", b"p")
    assert watch.open(out, 2, *first) == "replayed"
    assert watch.open(other, 1, *first) == "replayed", "another incarnation"
    assert watch.open(out, 2, out.entry(2, b"x", b"y")[0], *first[1:]) == "mac", "the header of another one"
    assert watch.open(out, 2, b"", b"", b"") == "mac"
    second = out.entry(9, b"", b"")
    assert watch.open(out, 9, *second) == (b"", b"")
    for number in range(10, 9 + REPLAY_WINDOW):
        watch.open(out, number, *out.entry(number, b"", b""))
    assert watch.open(out, 2, *first) == "mac"
    assert watch.open(out, 2, *second) == "replayed", "only the oldest is forgotten"


@pytest.mark.slow
def test_a_server_sees_no_byte_of_what_the_workers_write(redis_url):
    run, secret = f"encrypted{os.getpid()}", b"weights that nobody else may read"
    writer, reader = (RedisBus(run, k, [redis_url] * 2, f"a{k}", [1 - k], 10, 5, run_key=KEY) for k in range(2))
    client = redis.Redis.from_url(redis_url, protocol=2)
    try:
        writer.acquire_lease(lease(writer), 20, lambda old: False)
        writer.set_status(secret)
        writer.renew_lease(lease(writer, beat=2), 20)
        writer.publish([(b"in the header: " + secret, memoryview(secret * 100))])
        writer.send(1, [(b"h", secret)])
        writer.post(0, [(b"h", secret)], 1, "board")
        writer.put_state({"hello": secret})
        keys = client.keys(f"degan:{run}:*")
        assert len(keys) == 7
        stored = b"".join(client.dump(key) for key in keys)
        assert len(stored) > 100 * len(secret) and secret[:8] not in stored
        reader.follow(0, "a0")
        assert {bytes(entry.payload) for entry in read(reader, 2)} == {secret * 100, secret}
        assert reader.get_state(0, "a0", ["hello"]) == {"hello": secret}
    finally:
        for one in (writer, reader, client):
            one.close()
