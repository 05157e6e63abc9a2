"""The run key on the wire: a receiver takes nothing but what was written with it, in exactly that place."""

import os

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.cipher import Cipher
from peers.bus.redis.mac import KEY_BYTES, MAC_BYTES, MAC_PREFIX, Macs
from peers.errors import DisagreementError, MessageError
from peers.membership.rendezvous import Rendezvous
from peers.options import Options
from tests.peers.bus.test_bus import lease, read
from tests.support.fleets import in_threads

RUNS = iter(range(10**6))
KEY, OTHER = bytes(range(KEY_BYTES)), bytes(KEY_BYTES)

values = st.binary(max_size=40)


@given(values)
def test_a_mac_depends_on_the_key_the_name_and_the_value(value):
    cases = [(KEY, "0", value), (OTHER, "0", value), (KEY, "1", value), (KEY, "0", value + b"x")]
    signed = [Macs(key, f"degan:r:{worker}:stop").with_mac(one) for key, worker, one in cases]
    assert len({one[: len(MAC_PREFIX) + MAC_BYTES] for one in signed}) == len(cases)


def test_a_key_of_another_length_is_refused():
    with pytest.raises(ValueError, match="32 bytes.* 5"):
        Macs(b"short", "x")


# --- on the wire -------------------------------------------------------------------------------------


class Town:
    """Two workers of one run over one Redis, and an attacker who can write there without the key."""

    def __init__(self, url, run_keys=(KEY, KEY)):
        self.run, self.lines = f"mac{os.getpid()}-{next(RUNS)}", []
        self.attacker = redis.Redis.from_url(url, protocol=2)
        self.writer, self.reader = (
            RedisBus(self.run, k, [url] * 2, f"life{k}", [1 - k], 10, 5, self.lines.append, run_key=run_keys[k])
            for k in range(2)
        )

    def key(self, rest):
        return f"degan:{self.run}:0:{rest}"

    def close(self):
        for one in (self.writer, self.reader, self.attacker):
            one.close()


@pytest.fixture
def town(redis_url):
    town = Town(redis_url)
    yield town
    town.close()


def genuine(town, count):
    town.writer.publish([(b"h%d" % k, b"payload %d" % k) for k in range(1, count + 1)])
    return town.attacker.xrange(town.key("life0:out"))


@pytest.mark.slow
def test_foreign_entries_of_a_stream_are_refused_counted_and_logged_once(town):
    first, second, third = (fields for _, fields in genuine(town, 3))
    town.reader.follow(0, "life0")
    assert [entry.sequence for entry in read(town.reader, 3)] == [1, 2, 3]
    out = town.key("life0:out")
    town.attacker.xadd(out, {b"h": b"h4", b"d": b"no MAC"}, "4-0")
    town.attacker.xadd(out, {**first, b"d": b"payload x"}, "5-0")
    town.attacker.xadd(out, {**second, b"s": first[b"s"]}, "6-0")
    town.attacker.xadd(out, first, "7-0")
    town.attacker.xadd(out, second, "8-0")
    town.attacker.xadd(out, {b"x": b"y"}, "9-0")
    town.attacker.xadd(out, third, "9-1")
    town.attacker.xadd(town.key("life0:to:1"), third, "3-0")
    header, payload, count = Cipher(KEY, out).entry(10, b"h", b"the next")
    town.attacker.xadd(out, {b"h": header, b"s": count, b"d": payload}, "10-0")
    entries = read(town.reader, 1)
    assert [(e.sequence, e.is_contiguous, bytes(e.payload)) for e in entries] == [(10, False, b"the next")]
    while sum(town.reader.rejection_counts().values()) < 8:
        assert town.reader.receive(0, 5) == []
    assert town.reader.rejection_counts() == {"mac": 4, "replayed": 4}
    assert len(town.lines) == 2
    assert town.lines[0].startswith("worker 0: entry 4 ") and "'mac'" in town.lines[0]
    assert "is a replay of an earlier one" in town.lines[1]


@pytest.mark.slow
def test_the_same_number_under_a_second_id_is_a_replay(town):
    (_, fields), *_ = genuine(town, 1)
    town.attacker.xadd(town.key("life0:out"), fields, "1-1")
    town.reader.follow(0, "life0")
    assert [entry.sequence for entry in read(town.reader, 1)] == [1]
    assert town.reader.receive(0, 5) == []
    assert town.reader.rejection_counts() == {"replayed": 1}
    assert town.reader.receive(0, 0.01) == [], "it is not asked for again"
    assert town.reader.rejection_counts() == {"replayed": 1}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["header", "payload", "mac"])
def test_any_changed_byte_of_an_entry_is_refused(town, place):
    town.writer.publish([(b"head", b"body")])
    fields = town.attacker.xrange(town.key("life0:out"))[0][1]
    received = {"header": b"h", "payload": b"d", "mac": b"s"}[place]
    whole = fields[received]
    for at in range(len(whole)):
        changed = whole[:at] + bytes([whole[at] ^ (1 << at % 8)]) + whole[at + 1 :]
        town.attacker.xadd(town.key("forged:out"), {**fields, received: changed}, f"{at + 1}-0")
    town.reader.follow(0, "forged")
    while sum(town.reader.rejection_counts().values()) < len(whole):
        assert town.reader.receive(0, 5) == []
    assert town.reader.rejection_counts() == {"mac": len(whole)}


@pytest.mark.slow
def test_a_state_is_taken_only_with_its_mac(town):
    town.writer.put_state({"hello": b"mine", "model": memoryview(b"weights")})
    names = ["hello", "model", "none"]
    assert town.reader.get_state(0, "life0", names) == {"hello": b"mine", "model": b"weights"}
    state = town.key("life0:state")
    town.attacker.hset(state, "hello", town.attacker.hget(state, "model"))
    with pytest.raises(MessageError, match="^mac: .*hello.*worker 0"):
        town.reader.get_state(0, "life0", ["hello"])
    town.attacker.hset(state, "model", b"\x80")
    with pytest.raises(MessageError, match="mac"):
        town.reader.get_state(0, "life0", ["model"])
    assert town.reader.rejection_counts() == {"mac": 2} and len(town.lines) == 1


@pytest.mark.slow
def test_a_lease_is_taken_only_with_its_mac(town):
    town.writer.acquire_lease(lease(town.writer), 20, lambda old: False)
    assert town.reader.get_leases(0)[0].incarnation == "life0"
    *rest, last = town.attacker.get(town.key("lease"))
    town.attacker.set(town.key("lease"), bytes([*rest, last ^ 1]), keepttl=True)
    assert town.reader.get_leases(0)[0] is None
    assert town.reader.get_leases(0)[0] is None
    assert town.reader.unauthenticated_workers() == {0: "it has another run key than this worker"}
    assert len(town.lines) == 1 and "worker 0: its lease" in town.lines[0] and "MAC" in town.lines[0]
    assert town.writer.renew_lease(lease(town.writer, beat=2), 20) == "restored"
    assert town.reader.get_leases(0)[0].beat == 2 and town.reader.unauthenticated_workers() == {}
    assert town.reader.rejection_counts() == {}, "a lease is no message"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run_keys", "reasons"),
    [
        ((KEY, None), ("it has no run key and this worker has one", "it has a run key and this worker has none")),
        ((KEY, OTHER), ("it has another run key than this worker",) * 2),
    ],
)
def test_workers_with_different_run_keys_report_that_at_once(redis_url, run_keys, reasons):
    town = Town(redis_url, run_keys)
    meetings = [
        Rendezvous(bus, {"a": 1}, Options(lease_s=20), lambda line: None, print) for bus in (town.writer, town.reader)
    ]

    def meet(number):
        meetings[number].claim([])
        with pytest.raises(DisagreementError) as caught:
            meetings[number].meet([], {})
        return str(caught.value)

    try:
        # Both errors come within five seconds: neither worker waits for the 30 s of the other.
        said = in_threads([lambda: meet(0), lambda: meet(1)], timeout_s=15)
        assert all(
            reason in line and "run key (`access`)" in line for reason, line in zip(reasons, said, strict=True)
        ), said
        with pytest.raises(DisagreementError, match="process is worker 1.*run key"):
            twin = RedisBus(town.run, 1, [redis_url] * 2, "twin", [0], 10, 5, run_key=run_keys[0])
            try:
                twin.acquire_lease(lease(twin), 20, lambda old: True)
            finally:
                twin.close()
    finally:
        for one in (*meetings, town):
            one.close()


@pytest.mark.slow
def test_without_a_run_key_nothing_changes_on_the_wire(redis_url):
    town = Town(redis_url, (None, None))
    try:
        ((_, fields),) = genuine(town, 1)
        assert set(fields) == {b"h", b"d"}
        town.writer.put_state({"hello": b"x"})
        assert town.attacker.hget(town.key("life0:state"), "hello") == b"x"
        town.attacker.xadd(town.key("life0:out"), fields, "1-5")
        town.reader.follow(0, "life0")
        assert len(read(town.reader, 1)) == 1
        assert town.reader.receive(0, 5) == []
        assert town.reader.rejection_counts() == {"malformed": 1}, "an id that no worker gives"
    finally:
        town.close()
