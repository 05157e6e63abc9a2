"""The reader of a stream takes ascending numbers and real gaps, and of each answer everything or nothing."""

from types import SimpleNamespace

import pytest
import redis

from peers.bus.busy import BusyTimer
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.cipher import Cipher
from peers.bus.redis.client import OutboxReader
from peers.bus.redis.keys import Keys
from peers.bus.redis.resp import ReplyError
from peers.errors import BusError
from tests.peers.bus.test_bus import read

OUT, DIRECT = "degan:r:1:a1:out", "degan:r:1:a1:to:0"
RUN_KEY = bytes(range(32))
CIPHER = Cipher(RUN_KEY, OUT)


class Client:
    """The part of redis-py that a look-up needs: the entries of a stream."""

    connection_pool = redis.ConnectionPool()

    def __init__(self, *numbers):
        self.numbers, self.asked = numbers, []

    def scale_ahead(self, took_s):
        return 1.0

    def xrange(self, key, min, count):
        self.asked.append((key.decode(), min))
        first = int(min.partition(b"-")[0])
        return [(b"%d-0" % number, {}) for number in self.numbers if number >= first][:count]


class Link:
    """A connection that gives one answer after the other, and keeps the questions."""

    def __init__(self, *answers):
        self.answers, self.asked, self.closed = list(answers), [], 0

    def send_small(self, text):
        self.asked.append(text)

    def read(self):
        answer = self.answers.pop(0)
        if isinstance(answer, Exception) and not isinstance(answer, ReplyError):
            raise answer
        return answer

    def close(self):
        self.closed += 1


def entry(item_id, payload=b"p"):
    return [item_id, [b"h", b"head", b"d", payload]]


def encrypted(number):
    header, payload, count = CIPHER.entry(number, b"head", b"p")
    return [b"%d-0" % number, [b"h", header, b"s", count, b"d", payload]]


def authenticator(run_key=None):
    return Authenticator(run_key, Keys("r"), lambda line: None)


@pytest.fixture
def reading(monkeypatch):
    """A function that makes a reader of the streams of worker 1, whose connections are these links in turn."""

    def new(links, client, macs=None, after=0):
        monkeypatch.setattr("peers.bus.redis.client.open_link", lambda *some: links.pop(0))
        reader = OutboxReader(client, "host:1", BusyTimer(), macs or authenticator())
        reader.follow(1, "a1", after, OUT, DIRECT)
        return reader

    return new


def receive(reader):
    return [(e.sequence, e.is_contiguous, bytes(e.payload), e.is_direct) for e in reader.receive(0.01, 1000)]


def cursors(text):
    """The positions from which a question asks."""
    return text.split(b"\r\n")[-4:-1:2]


def test_entries_are_taken_in_order_and_the_next_are_asked_for_from_there(reading):
    answer = [[OUT.encode(), [entry(b"1-0"), entry(b"2-0", b"q")]], [DIRECT.encode(), [entry(b"1-0", b"r")]]]
    link = Link(answer)
    reader = reading([link], Client(1, 2))
    assert receive(reader) == [(1, True, b"p", False), (2, True, b"q", False), (1, True, b"r", True)]
    assert [cursors(text) for text in link.asked] == [[b"0-0", b"0-0"], [b"2-0", b"1-0"]]
    assert reader.received_bytes == 3 * len(b"head") + 3


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("peers.bus.redis.client.time", clock)
    return clock


def test_a_request_is_under_way_after_an_empty_reply_too(reading, clock):
    """So the poll of the leases, which comes between two calls, delays no entry."""
    link = Link(None, None, [[OUT.encode(), [entry(b"1-0")]]])
    reader = reading([link], Client(1))
    assert receive(reader) == [] and len(link.asked) == 2
    assert [receive(reader) for _ in range(2)] == [[], [(1, True, b"p", False)]]
    assert [cursors(text) for text in link.asked] == [[b"0-0", b"0-0"]] * 3 + [[b"1-0", b"0-0"]]


def test_an_empty_reply_from_before_the_call_hides_no_entry(reading, clock):
    """Otherwise a peer would be dropped before its last entries are read."""
    reader = reading([Link(None, None, [[OUT.encode(), [entry(b"1-0")]]])], Client(1))
    assert receive(reader) == []
    clock.now = 0.02
    assert receive(reader) == [(1, True, b"p", False)]


def test_a_short_read_does_not_wait_for_a_long_request(reading, clock):
    link = Link(None)
    reader = reading([link, Link([[OUT.encode(), [entry(b"1-0")]]])], Client(1))
    assert reader.receive(1.0, 1000) == []
    assert receive(reader) == [(1, True, b"p", False)] and link.closed == 1


def test_a_gap_is_looked_up_and_a_real_one_is_seen(reading):
    link, client = Link([[OUT.encode(), [entry(b"5-0"), entry(b"6-0")]]]), Client(5, 6)
    reader = reading([link], client, after=2)
    assert receive(reader) == [(5, False, b"p", False), (6, True, b"p", False)]
    assert client.asked == [(OUT, b"3-0")]


@pytest.mark.parametrize(
    "number",
    [
        b"0-0",
        b"1-0",
        b"2-0",
        b"4-0",
        b"9-0",
        b"18446744073709551615-0",
        b"18446744073709551616-0",
        b"-1-0",
        b"x-0",
        b"",
    ],
)
def test_a_number_of_another_entry_is_an_error_and_nothing_is_taken(reading, number):
    """The number changed on its way, and no checksum covers it. All entries of that answer come once more."""
    right, wrong = [entry(b"%d-0" % k) for k in (1, 2, 3)], [entry(b"1-0"), entry(b"2-0"), entry(number)]
    link, again = Link([[OUT.encode(), wrong]]), Link([[OUT.encode(), right]])
    reader = reading([link, again], Client(1, 2, 3))
    with pytest.raises(BusError, match="host:1: .*not valid Redis"):
        reader.receive(0.01, 1000)
    assert link.closed == 1 and reader.received_bytes == 0
    assert [found[0] for found in receive(reader)] == [1, 2, 3]
    assert cursors(again.asked[0]) == [b"0-0", b"0-0"]


def test_an_entry_with_a_number_too_large_for_any_is_an_error_even_if_it_is_the_only_one(reading):
    for run_key in (None, RUN_KEY):
        link = Link([[OUT.encode(), [entry(b"18446744073709551616-0")]]])
        reader = reading([link], Client(), authenticator(run_key))
        with pytest.raises(BusError, match="not valid Redis"):
            reader.receive(0.01, 1000)


def test_with_cipher_a_repeated_entry_is_a_replay_and_the_next_one_is_taken(reading):
    checks = authenticator(RUN_KEY)
    one, two = encrypted(1), encrypted(2)
    link = Link([[OUT.encode(), [one, one, two]]])
    reader = reading([link], Client(1, 2), checks)
    assert receive(reader) == [(1, True, b"p", False), (2, True, b"p", False)]
    assert checks.refusals.counts() == {"replayed": 1}
    assert cursors(link.asked[1]) == [b"2-0", b"0-0"]


def test_a_repeated_answer_of_a_redis_is_taken_once(reading):
    """An attacker on the way, or a Redis in other hands, may repeat an answer."""
    checks, answer = authenticator(RUN_KEY), [[OUT.encode(), [encrypted(1)]]]
    reader = reading([Link(answer, answer)], Client(1), checks)
    assert [receive(reader) for _ in range(2)] == [[(1, True, b"p", False)], []]
    assert checks.refusals.counts() == {"replayed": 1}


@pytest.mark.parametrize(
    ("answer", "words"),
    [(ReplyError("NOPERM no permission"), "NOPERM no permission"), (ConnectionError("closed"), "closed")],
)
def test_a_refusal_and_a_broken_link_are_raised_and_the_reader_begins_anew(reading, answer, words):
    link, again = Link(answer), Link([[OUT.encode(), [entry(b"1-0")]]])
    reader = reading([link, again], Client())
    with pytest.raises(BusError, match=f"Redis at host:1: {words}"):
        reader.receive(0.01, 1000)
    assert link.closed == 1 and receive(reader) == [(1, True, b"p", False)]
    assert again.asked[0] == link.asked[0]


def test_a_lookup_that_fails_takes_nothing(reading):
    class Away(Client):
        def xrange(self, key, min, count):
            raise redis.ConnectionError("away")

    again = Link(None)
    reader = reading([Link([[OUT.encode(), [entry(b"1-0"), entry(b"3-0")]]]), again], Away())
    with pytest.raises(BusError, match="Redis at host:1: away"):
        reader.receive(0.01, 1000)
    assert receive(reader) == [] and cursors(again.asked[0]) == [b"0-0", b"0-0"] and reader.received_bytes == 0


@pytest.mark.slow
def test_entries_that_are_read_again_come_before_later_ones(redis_url):
    """The reader had asked already for the next entries, from behind this one."""
    writer = RedisBus("again", 0, [redis_url] * 2, "a0", [1], 10, 5)
    reader = RedisBus("again", 1, [redis_url] * 2, "a1", [0], 10, 5)
    try:
        reader.follow(0, "a0")
        writer.publish([(b"h", b"%d" % k) for k in range(1, 4)])
        entries = read(reader, 3)
        reader.rewind(entries[1])
        writer.publish([(b"h", b"4")])
        assert [(e.sequence, e.is_contiguous) for e in read(reader, 3)] == [(2, True), (3, True), (4, True)]
    finally:
        writer.close()
        reader.close()
