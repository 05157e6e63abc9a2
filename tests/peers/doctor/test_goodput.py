"""The goodput of a wire, measured with few bytes: a wire whose speed is known, and the questions to the server."""

import pytest

from peers.doctor import goodput
from peers.doctor.link import measure_rate

ENTRY = 256 * 1024


class Wire:
    """The wire to a server; every question takes `seconds`, with any number of entries."""

    round_trip_s = 0.0

    def __init__(self, monkeypatch, seconds):
        self.now, self.seconds, self.client = 50.0, seconds, Client()
        monkeypatch.setattr(goodput.time, "perf_counter", lambda: self.now)

    def use(self, question):
        self.now += self.seconds
        return question(self.client)

    def ask(self, *words):
        return self.use(lambda client: client.execute_command(*words))


@pytest.mark.parametrize(
    ("seconds", "counts"),
    [
        # Larger calls follow quick ones, until four MiB have been moved ...
        (0.1, [1, 2, 4, 8, 16]),
        # ... and equal calls follow slow ones, until a second is over.
        (0.3, [1, 1, 1, 1]),
        (7.0, [1]),
    ],
)
def test_a_rate_is_that_of_the_fastest_batch(monkeypatch, seconds, counts):
    wire = Wire(monkeypatch, seconds)
    assert goodput.write_rate(wire, "key") == pytest.approx(max(counts) * ENTRY / seconds)
    # The new stream has an expiry from the first moment.
    first = ("xadd", "key", {"d": 1}, {"id": "1-0"})
    begin = [("pipeline", True), first, ("expire", "key", 60), "execute"]
    add = ("xadd", "key", {"d": ENTRY}, {"maxlen": 16, "approximate": False})
    appended = [call for count in counts for call in (("pipeline", False), *[add] * count, "execute")]
    assert wire.client.asked == begin + appended


class Client:
    """The calls that goodput makes of redis-py, and two streams."""

    streams = {"one": [b"%d-0" % k for k in range(1, 4)], "two": [b"7-0"]}

    def __init__(self):
        self.asked = []

    def pipeline(self, transaction=True):
        self.asked.append(("pipeline", transaction))
        return self

    def xadd(self, key, fields, **options):
        self.asked.append(("xadd", key, {name: len(value) for name, value in fields.items()}, options))
        return self

    def expire(self, key, seconds):
        self.asked.append(("expire", key, seconds))
        return self

    def execute(self):
        self.asked.append("execute")

    def execute_command(self, name, key, first, last, word, count):
        assert (name, last, word) == ("XRANGE", "+", "COUNT")
        self.asked.append((key, first, int(count)))
        ids = self.streams[key]
        begin = 0 if first == "-" else ids.index(first[1:].encode()) + 1
        return [(item_id, {b"h": b"12", b"d": bytes(ENTRY)}) for item_id in ids[begin : begin + int(count)]]


def test_every_stream_is_read_from_its_beginning_to_its_end_once(monkeypatch):
    wire = Wire(monkeypatch, 0.1)
    # A short answer ends a stream, without a round trip that finds nothing.
    assert goodput.read_rate(wire, ["one", "two"]) == pytest.approx(2 * (ENTRY + 2) / 0.1)
    assert wire.client.asked == [("one", "-", 1), ("one", "(1-0", 2), ("one", "(3-0", 4), ("two", "-", 4)]
    assert goodput.read_rate(wire, []) is None


@pytest.mark.parametrize("round_trip_s", [0.04, 0.15, 0.3])
@pytest.mark.parametrize("bytes_s", [0.5e6, 12e6, 25e6])
def test_a_long_link_is_filled_within_seconds(monkeypatch, round_trip_s, bytes_s):
    """TCP's window begins at ten packets, and doubles in each round trip that uses it."""
    wire = Wire(monkeypatch, 0)
    window = 14_600

    def transfer(blocks):
        nonlocal window
        left = blocks * ENTRY
        while window < min(left, bytes_s * round_trip_s):
            wire.now += round_trip_s
            left -= window
            window *= 2
        wire.now += round_trip_s + left / bytes_s
        return blocks * ENTRY

    assert measure_rate(transfer, round_trip_s, 64) == pytest.approx(bytes_s, rel=0.05)
    assert wire.now - 50 < 10
