"""The receive windows and connections of a gather follow the round trip."""

import math
import socket
import sys

import pytest

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.node_client import MAX_AHEAD_BYTES, NodeClient
from peers.bus.redis.receive_window import BUFFER_BYTES, FAST_RATE, MIN_SEGMENTS, ReceiveWindow, limit_bytes
from peers.types import ChunkQuery


def test_the_limits_of_all_connections_together_allow_a_fast_link_whatever_was_measured():
    for measured in (0.0, 1e3, 1e6):
        assert 7 * limit_bytes(0.002, 7, measured) / 0.002 == pytest.approx(FAST_RATE)
    assert limit_bytes(0.002, 1, 0.0) == limit_bytes(0.002, 7, FAST_RATE / 2) == math.inf


@pytest.mark.skipif(sys.platform != "linux", reason="the options are Linux's")
def test_a_limit_clamps_the_window_and_keeps_the_large_buffer():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as reader:
        reader.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
        reader.connect(server.getsockname())
        before = reader.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
        window = ReceiveWindow(reader)

        def clamp_after(limit):
            window.limit(limit)
            return reader.getsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP)

        assert clamp_after(20_000) == 20_000
        assert clamp_after(1) == MIN_SEGMENTS * reader.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        assert reader.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) > 4 * before
        assert reader.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
        assert clamp_after(math.inf) == BUFFER_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(
    ("round_trip_s", "entry_bytes", "connections"),
    [(0.3, MAX_AHEAD_BYTES, 3), (0.3, 100, 1), (0.01, MAX_AHEAD_BYTES, 1)],
)
def test_a_large_transfer_from_one_far_node_takes_several_connections(
    redis_url, monkeypatch, round_trip_s, entry_bytes, connections
):
    run = f"far-{round_trip_s}-{entry_bytes}"
    writer, reader = (RedisBus(run, k, [redis_url] * 2, f"a{k}", [1 - k]) for k in range(2))
    try:
        writer.put_chunks(1, [(chunk, b"h", b"%d" % chunk) for chunk in range(7)], "terms")
        opened, connect = [], socket.socket.connect
        monkeypatch.setattr(NodeClient, "round_trip_s", property(lambda self: round_trip_s, lambda *_: None), False)
        monkeypatch.setattr(socket.socket, "connect", lambda *given: opened.append(connect(*given)))
        wanted = [ChunkQuery(0, "a0", "terms", chunk) for chunk in range(7)]
        found = [bytes(entry.payload) for _, entry in reader.get_chunks(1, wanted, entry_bytes, 5, lambda: None)]
        assert found == [b"%d" % chunk for chunk in range(7)] and len(opened) == connections
    finally:
        writer.close()
        reader.close()
