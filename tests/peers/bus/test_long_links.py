"""On a long link the readers request enough to fill it, on a short or thin one little."""

import contextlib
import itertools
from types import SimpleNamespace

import pytest
import redis

from peers.bus.redis import client, fetch
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.node_client import NodeClient
from peers.bus.redis.resp import Connection
from peers.types import RoundQuery

ENTRY_BYTES, COUNT = 256 * 1024, 40
ENTRIES = [(b"%d" % number, bytes(ENTRY_BYTES)) for number in range(COUNT)]
QUERY = RoundQuery("a", 1, 1)
RUNS = itertools.count()


@pytest.fixture
def buses(redis_url):
    run = f"long{next(RUNS)}"
    with (
        contextlib.closing(RedisBus(run, 0, [redis_url] * 2, "a", [1])) as writer,
        contextlib.closing(RedisBus(run, 1, [redis_url] * 2, "a", [0])) as reader,
    ):
        for bus in (writer, reader):
            bus.configure(COUNT, ENTRY_BYTES, round_entries=COUNT)
        yield writer, reader
        writer.delete_board()


def set_scale(monkeypatch, factor):
    """Let each reply say that the request may grow by this factor. Nothing ahead may exceed 8 entries."""
    monkeypatch.setattr(NodeClient, "scale_ahead", lambda self, took_s: factor)
    monkeypatch.setattr(fetch, "MAX_LINKS", 4)
    monkeypatch.setattr(fetch, "ONE_LINK_BYTES", 4 * ENTRY_BYTES)
    for module in (client, fetch):
        monkeypatch.setattr(module, "MAX_AHEAD_BYTES", 8 * ENTRY_BYTES)


@pytest.mark.parametrize(("took_s", "factor"), [(0.0, 4.0), (0.25, 4.0), (1.0, 1.0), (4.0, 0.25)])
def test_a_request_is_scaled_to_four_round_trips(took_s, factor):
    assert NodeClient.scale_ahead(SimpleNamespace(round_trip_s=0.25), took_s) == factor


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "most", "link_count"), [(4.0, 8, 4), (0.5, 2, 1)])
def test_a_download_has_as_many_requests_in_flight_as_the_link_takes(buses, monkeypatch, factor, most, link_count):
    writer, reader = buses
    writer.post(1, ENTRIES, 1)
    set_scale(monkeypatch, factor)
    changes, links = [], set()

    def counted(original, change):
        def call(link, *arguments, **options):
            links.add(link)
            changes.append(change)
            return original(link, *arguments, **options)

        return call

    for name, change in (("send_command", 1), ("read_response", -1)):
        monkeypatch.setattr(redis.Connection, name, counted(getattr(redis.Connection, name), change))
    headers = [entry and entry.header for _, entry in reader.stream_round(0, QUERY)]
    assert headers == [*(header for header, _ in ENTRIES), None]
    assert max(itertools.accumulate(changes)) == most and sum(changes) == 0
    assert len(links) == link_count


@pytest.mark.slow
def test_an_abandoned_download_leaves_no_reply_for_the_next_command(buses, monkeypatch):
    writer, reader = buses
    set_scale(monkeypatch, 4.0)
    writer.post(1, ENTRIES, 1)
    for after in range(3):
        with contextlib.closing(reader.stream_round(0, QUERY, after)) as entries:
            assert next(entries).entry.sequence == after + 1
        assert reader.latest_sequence(0, "a") == 0


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "most"), [(4.0, 8), (0.5, 2)])
def test_replies_grow_on_a_long_link_only(buses, monkeypatch, factor, most):
    writer, reader = buses
    writer.publish(ENTRIES)
    for round in (1, 2):
        writer.post(round, ENTRIES, 2)
    set_scale(monkeypatch, factor)
    reader.follow(0, "a")
    sizes = []
    while sum(sizes) < COUNT:
        sizes.append(len(reader.receive(0, 1.0)))
    assert max(sizes) == most

    counts, send = [], Connection.send_small

    def counted(self, text):
        counts.append(int(text.split(b"\r\n")[6]))
        send(self, text)

    monkeypatch.setattr(Connection, "send_small", counted)
    assert len(reader.poll_rounds({0: QUERY}, 30.0)[0].entries) == COUNT
    assert max(counts) == most
    assert sum(counts) <= COUNT + 2, "it does not read far into the next round"


@pytest.mark.slow
def test_a_download_continues_on_one_connection_if_the_server_accepts_no_more(buses, monkeypatch):
    writer, reader = buses
    writer.post(1, ENTRIES, 1)
    set_scale(monkeypatch, 4.0)

    def refuse(self):
        raise ConnectionRefusedError

    monkeypatch.setattr(redis.Connection, "_connect", refuse)
    assert len(list(reader.stream_round(0, QUERY))) == COUNT + 1
