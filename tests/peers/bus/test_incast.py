"""The limits on a chunk reader's receive buffers: when they apply, and that chunks arrive through them."""

from __future__ import annotations

import datetime
import os
import socket
import ssl
import sys
import threading

import pytest

from launch.hosts.certificates import Authority
from peers.bus.redis import chunks
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.incast import MAX_PAUSE, LimitedSocket, LinkRate, Path, buffer_bytes, path_of
from peers.types import ChunkQuery

MEGABYTE = 10**6
NEAR = Path(round_trip_s=0.0001, segment_bytes=1448)
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux gets limits")


def test_only_a_thin_and_short_link_gets_a_limit():
    assert buffer_bytes(0.3 * MEGABYTE, NEAR) == buffer_bytes(1.8 * MEGABYTE, NEAR) == 6 * 1448
    # Two round trips leave room for the rate to grow.
    assert buffer_bytes(0.3 * MEGABYTE, Path(0.05, 1448)) >= 2 * 0.05 * 0.3 * MEGABYTE
    assert buffer_bytes(1.8 * MEGABYTE, Path(0.05, 1448)) is None
    assert buffer_bytes(20 * MEGABYTE, NEAR) is None


def test_the_loopback_interface_and_unix_sockets_get_no_limit():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as near:
        path = path_of(near)
    assert path is None or path.round_trip_s < 1 and buffer_bytes(1.0, path) is None
    first, second = socket.socketpair()
    with first, second:
        assert path_of(first) is None


def test_the_rate_comes_from_a_large_transfer_among_several_nodes_and_stays_through_noise():
    rate = LinkRate()
    rate.note(MEGABYTE, 1, 1.0, is_limited=False)
    rate.note(7000, 7, 1.0, is_limited=False)
    assert rate.per_node is None
    rate.note(7 * MEGABYTE, 7, 2.0, is_limited=False)
    for took_s in (1.5, 4.0, 20.0, 20.0, 2.0, 20.0):
        rate.note(7 * MEGABYTE, 7, took_s, is_limited=True)
        assert rate.per_node == MEGABYTE / 2
    rate.note(7 * MEGABYTE, 7, 1.0, is_limited=True)
    assert rate.per_node == MEGABYTE


def test_a_limit_that_always_slows_the_transfer_is_tried_ever_more_rarely():
    rate, tries = LinkRate(), []
    for transfer in range(300):
        is_limited = rate.per_node is not None
        tries += [transfer] * is_limited
        rate.note(7 * MEGABYTE, 7, 10.0 if is_limited else 1.0, is_limited)
    pauses = [later - earlier - 1 for earlier, later in zip(tries, tries[1:], strict=False)]
    assert [pause for pause in pauses if pause] == [1, 2, 4, 8, 16, 32, MAX_PAUSE, MAX_PAUSE, MAX_PAUSE]


@pytest.fixture
def pairs():
    """A function that connects a limited socket of one group, and returns it with its other end."""
    group, opened = set(), []

    def connect(timeout_s=10.0, max_backlog_bytes=10 * MEGABYTE):
        ours, theirs = socket.socketpair()
        ours.settimeout(timeout_s)
        opened.extend([LimitedSocket(ours, 8192, group, max_backlog_bytes), theirs])
        return opened[-2:]

    yield connect
    for one in opened:
        one.close()
    assert not group


def read_all(limited):
    found, view = b"", memoryview(bytearray(30_001))
    while size := limited.recv_into(view):
        found += view[:size]
    return found


def test_waiting_for_one_socket_reads_the_others(pairs):
    (first, to_first), (second, to_second) = pairs(), pairs()
    large = os.urandom(MEGABYTE)

    def send():
        for end, data in ((to_second, large), (to_first, b"last")):
            end.sendall(data)
            end.close()

    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    assert read_all(first) == b"last" and read_all(second) == large
    sender.join()


def test_all_that_tls_has_decrypted_is_read_while_the_connection_stays_open(tmp_path):
    authority = Authority("test", 2, datetime.datetime.now(datetime.timezone.utc))
    (tmp_path / "pem").write_bytes(b"".join(authority.issue("node", ["127.0.0.1"])))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "pem")
    client = ssl.create_default_context(cadata=authority.certificate.decode())
    (ours, theirs), large = socket.socketpair(), os.urandom(300_001)
    ours.settimeout(10)

    def serve():
        with server.wrap_socket(theirs, server_side=True) as connected:
            assert connected.recv(3) == b"ask"
            connected.sendall(large)
            connected.recv(1)

    sender = threading.Thread(target=serve, daemon=True)
    sender.start()
    limited = LimitedSocket(client.wrap_socket(ours, server_hostname="127.0.0.1"), 8192, set(), MEGABYTE)
    limited.sendall(b"ask")
    view, size = memoryview(bytearray(len(large))), 0
    while size < len(large) and (more := limited.recv_into(view[size:])):
        size += more
    limited.close()
    sender.join()
    assert view == large


def test_a_silent_socket_times_out_and_another_is_read_no_further_than_its_backlog(pairs):
    (silent, _), (_, to_busy) = pairs(timeout_s=0.05), pairs(max_backlog_bytes=1000)
    to_busy.setblocking(False)
    sent = to_busy.send(bytes(10 * MEGABYTE))
    with pytest.raises(TimeoutError):
        silent.recv_into(memoryview(bytearray(1)))
    with pytest.raises(BlockingIOError):
        assert to_busy.send(bytes(sent)) < sent
        to_busy.send(bytes(sent))


def test_a_shutdown_ends_the_wait_of_another_thread(pairs):
    limited, _ = pairs()
    closer = threading.Thread(target=limited.shutdown, args=(socket.SHUT_RDWR,))
    closer.start()
    assert read_all(limited) == b""
    closer.join()


@pytest.mark.parametrize("is_late", [False, True])
def test_chunks_arrive_under_a_limit_and_after_it_is_lifted(is_late, redis_url, monkeypatch):
    limited = []

    def open_limited(*arguments):
        limited.append(LimitedSocket(*arguments))
        return limited[-1]

    monkeypatch.setattr(chunks, "LimitedSocket", open_limited)
    monkeypatch.setattr(chunks, "path_of", lambda connected: NEAR)
    monkeypatch.setattr(chunks, "buffer_bytes", lambda rate, path: 200_000)
    monkeypatch.setattr(chunks, "MAX_WINDOW", 4)
    monkeypatch.setattr(LinkRate, "is_late", lambda *arguments: is_late)
    run, workers = f"incast-{os.urandom(4).hex()}", range(3)
    buses = [RedisBus(run, one, [redis_url] * 3, "a", [k for k in workers if k != one], 10, 5) for one in workers]
    try:
        payloads = {ChunkQuery(peer, "a", "terms", chunk): os.urandom(50_000) for chunk in range(6) for peer in (1, 2)}
        for query, payload in payloads.items():
            buses[query.peer].put_chunks(1, [(query.chunk, b"h", payload)], "terms")

        def gather(wanted):
            return {query: entry and bytes(entry.payload) for query, entry in buses[0].gather(1, wanted, 50_000)}

        assert gather(list(payloads)) == payloads and not limited
        found = gather(list(payloads))
        missing = [query for query in found if found[query] is None]
        assert len(limited) == 1 and bool(missing) == is_late
        assert found | gather(missing) == payloads and len(limited) == 1
    finally:
        for bus in buses:
            bus.close()
