"""The lean Redis connection: any split of the stream reads the same, and no later reply overwrites held parts."""

import socket
import struct
import threading
import time
import tracemalloc
import weakref

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.bus.busy import BusyTimer
from peers.bus.redis import resp
from peers.bus.redis.resp import Connection, ProtocolError, ReplyError, ReplyParser, command, encode_bulks

# Replies as Python values: bytes are a bulk string, a list is an array, None is nil.
bulk_strings = st.one_of(st.binary(max_size=64), st.binary(min_size=200, max_size=400))
values = st.recursive(
    st.one_of(bulk_strings, st.integers(0, 2**40), st.none()), lambda inner: st.lists(inner, max_size=4), max_leaves=20
)


def written(value) -> bytes:
    if value is None:
        return b"$-1\r\n"
    if isinstance(value, int):
        return b":%d\r\n" % value
    if isinstance(value, bytes):
        return encode_bulks(value)
    return b"*%d\r\n" % len(value) + b"".join(map(written, value))


def plain(value):
    if isinstance(value, list):
        return [plain(item) for item in value]
    return bytes(value) if isinstance(value, memoryview) else value


# Entries of XREAD, and arrays that resemble them.
ids = st.one_of(st.from_regex(rb"[0-9]{1,20}-[0-9]{1,20}", fullmatch=True), st.binary(max_size=30))
kept = st.one_of(st.sampled_from([b"h", b"d", b"\r", b"\n"]), st.binary(max_size=2))
entries = st.one_of(
    st.tuples(ids, st.tuples(kept, bulk_strings, kept, bulk_strings).map(list)).map(list),
    st.tuples(ids, st.tuples(*[kept, bulk_strings] * 3).map(list)).map(list),
    st.tuples(ids, st.lists(bulk_strings, max_size=6)).map(list),
    values,
)
streams = st.lists(st.tuples(bulk_strings, st.lists(entries, max_size=5)).map(list), max_size=3)


class Pieces:
    """A socket that hands out a stream in given pieces."""

    def __init__(self, stream: bytes, sizes: list[int]):
        self.stream, self._sizes = stream, sizes

    def receive_into(self, view: memoryview, needed: int) -> int:
        size = min(self._sizes.pop(0) if self._sizes else 1 << 20, len(view), len(self.stream))
        view[:size] = self.stream[:size]
        self.stream = self.stream[size:]
        return size


@pytest.mark.slow
@given(st.lists(values, min_size=1, max_size=5), st.lists(st.integers(1, 90), max_size=200), st.integers(1, 512))
def test_any_split_of_the_stream_and_any_buffer_give_the_same_and_keep_it(said, sizes, buffer_bytes):
    pieces = Pieces(b"".join(map(written, said)), sizes)
    replies = ReplyParser(pieces.receive_into, buffer_bytes)
    heard = [replies.read() for _ in said]
    # The comparison comes last: later replies have not overwritten the parts that are held.
    assert [plain(value) for value in heard] == said


@pytest.mark.slow
@given(st.lists(streams, min_size=1, max_size=3), st.lists(st.integers(1, 200), max_size=100), st.integers(1, 2048))
def test_entries_read_the_same_at_once_and_piece_by_piece(said, sizes, buffer_bytes):
    stream = b"".join(map(written, said))
    replies = ReplyParser(Pieces(stream, sizes).receive_into, buffer_bytes)
    heard = [replies.read() for _ in said]
    assert [plain(value) for value in heard] == said


def in_pieces(stream, sizes=()):
    """Replies to read from a stream that comes in these pieces."""
    return ReplyParser(Pieces(stream, list(sizes)).receive_into, 512)


def byte_by_byte(stream):
    """Replies to read from a stream whose bytes come one at a time."""
    return in_pieces(stream, [1] * len(stream))


@pytest.mark.slow
def test_a_damaged_answer_is_the_same_at_once_and_byte_by_byte(monkeypatch):
    """Each byte of an answer with entries is another one or is missing, and each limit is just too low."""
    items = [[b"1-0", [b"h", b"x" * 9, b"d", b"y" * 12]], [b"2-0", [b"h", b"", b"s", b"mac", b"d", b"z"]]]
    answer = written([[b"key", items]])

    def compare(stream):
        assert outcome(in_pieces(stream)) == outcome(byte_by_byte(stream)), stream

    for at in range(len(answer)):
        for text in (b"", b"0", b"2", b"5", b"-", b"\r", b"10"):
            compare(answer[:at] + text + answer[at + 1 :])
    for depth in range(10):
        compare(b"*1\r\n" * depth + answer)
    for limit, most in (("MAX_BULK_BYTES", 15), ("MAX_REPLY_BYTES", 1500)):
        with monkeypatch.context() as patch:
            for size in range(most):
                patch.setattr(resp, limit, size)
                compare(answer)
        assert outcome(in_pieces(answer)) == [[b"key", items]]


def outcome(replies):
    """The next reply, or the type of the error."""
    try:
        return shown(replies.read())
    except ConnectionError as error:
        return type(error)


def shown(value):
    """The type and text of an error, because two errors are never equal; any other value unchanged."""
    if isinstance(value, list):
        return [shown(item) for item in value]
    return str(value) if isinstance(value, ReplyError) else plain(value)


def test_a_buffer_is_used_again_once_it_has_no_reader_and_not_before():
    reply, used = encode_bulks(b"x" * 1000), []
    pieces = Pieces(reply * 50, [len(reply)] * 50)

    def receive_into(view, needed):
        used.append(view.obj)
        return pieces.receive_into(view, needed)

    replies = ReplyParser(receive_into, 2000)
    held = replies.read()
    for _ in range(20):
        assert replies.read() == b"x" * 1000
    assert len(set(map(id, used))) == 2, "one is held, the other was enough for all the rest"
    assert held == b"x" * 1000
    several = [replies.read() for _ in range(15)]
    assert all(view == b"x" * 1000 for view in several)
    before = set(map(id, used))
    several.clear()
    several.extend(replies.read() for _ in range(12))
    assert len(before & set(map(id, used[-12:]))) == resp.MAX_POOLED_BUFFERS, "how many are kept is bounded"


def test_errors_are_values_and_nonsense_ends_the_connection():
    stream = b"*2\r\n-ERR of one\r\n:7\r\n-LOADING not yet\r\n*-1\r\n+OK\r\n"
    replies = ReplyParser(Pieces(stream, []).receive_into, 64)
    inside, seven = replies.read()
    assert isinstance(inside, ReplyError) and str(inside) == "ERR of one" and seven == 7
    loading = replies.read()
    assert isinstance(loading, ReplyError) and str(loading).startswith("LOADING")
    assert replies.read() is None
    assert replies.read() == b"OK"
    with pytest.raises(ConnectionError, match="closed"):
        replies.read()


BULK, ITEMS, LINE = 64 * 2**20, 2**20, 64 * 1024


@pytest.mark.parametrize(
    ("stream", "why"),
    [
        (b"$99999999999\r\n", "67108864, got 99999999999"),
        (b"$%d\r\n" % (BULK + 1), "from -1 to"),
        (b"*99999999\r\n", "1048576, got 99999999"),
        (b"*%d\r\n" % (ITEMS + 1), "from -1 to"),
        (b":%d\r\n" % (2**63 + 1), "from -1 to"),
        (
            b"*1\r\n*2\r\n$3\r\nout\r\n*1\r\n*2\r\n$3\r\n1-0\r\n*4\r\n$1\r\nh\r\n$1\r\nx\r\n$1\r\nd\r\n$67108865\r\n",
            "from -1 to",
        ),
        (b"$-2\r\n", "got -2"),
        (b"*-2\r\n", "got -2"),
        (b"$x\r\n", "a number, got"),
        (b"$\r\n", "a number, got"),
        (b"!what\r\n", "RESP2"),
        (b"\r\n", "RESP2"),
        (b"$2\r\nabcd", "bulk string"),
        (b"$2\r\nab\n\r", "bulk string"),
        (b"*1\r\n" * 50, "nested"),
        (b"*1\r\n" * 9, "nested"),
        (b"+" + b"a" * 200_000, f"{LINE} bytes"),
        (b"+" + b"a" * (LINE + 1000), f"{LINE} bytes"),
    ],
    ids=lambda value: f"{len(value)} bytes" if isinstance(value, bytes) else None,
)
def test_nonsense_and_absurd_sizes_are_refused_before_memory_is_taken(stream, why):
    """The server sends no more than this and keeps the connection open.

    A client that waited for the rest would hang.
    """

    def receive_into(view, needed):
        assert len(view) <= 256 * 1024, "memory is taken for what was said"
        assert pieces.stream, f"more is awaited after {stream[:40]!r}"
        return pieces.receive_into(view, needed)

    pieces = Pieces(stream, [])
    replies = ReplyParser(receive_into, 1024)
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError, match=why):
            replies.read()
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


def test_sizes_up_to_the_limits_are_taken():
    stream = written([1] * 2000) + b"*1\r\n" * 7 + b":5\r\n:%d\r\n:-1\r\n" % 2**63 + b"+" + b"a" * (LINE - 1) + b"\r\n"
    replies = ReplyParser(Pieces(stream, []).receive_into, 64)
    assert replies.read() == [1] * 2000
    assert replies.read() == [[[[[[[5]]]]]]]
    assert [replies.read(), replies.read(), len(replies.read())] == [2**63, -1, LINE - 1]


@pytest.mark.parametrize("read_from", [in_pieces, byte_by_byte])
def test_many_small_things_are_a_large_reply_too(monkeypatch, read_from):
    """Each item takes memory, and a server could claim any number of them, in nested lists."""
    monkeypatch.setattr(resp, "MAX_REPLY_BYTES", 10_000)
    assert len(read_from(written([1] * 100)).read()) == 100
    entry = [b"1-0", [b"h", b"x", b"d", b"y"]]
    for large in ([1] * 2000, [[]] * 2000, [[1] * 100] * 20, [[b"key", [entry] * 300]]):
        with pytest.raises(ProtocolError, match="reply .* 10000 bytes"):
            read_from(written(large)).read()
    for line in (b"+%b\r\n", b"-%b\r\n"):
        with pytest.raises(ProtocolError, match="reply .* 10000 bytes"):
            read_from(b"*4\r\n" + line % (b"a" * 3000) * 4).read()


# --- expected replies ------------------------------------------------------------------------------


@given(st.binary(min_size=1, max_size=40), st.binary(max_size=40), st.lists(st.integers(1, 9), max_size=90))
def test_an_expected_reply_is_read_whole_and_not_a_byte_more(text, after, sizes):
    replies = ReplyParser(Pieces(text + encode_bulks(after), sizes).receive_into, 8)
    assert replies.expect(text)
    assert replies.read() == after


def all_of(replies):
    """All replies until the end of the connection, and its error."""
    found = []
    try:
        while True:
            found.append(shown(replies.read()))
    except ConnectionError as error:
        return found, str(error)


@pytest.mark.parametrize("at", range(10))
@pytest.mark.parametrize("size", [1, 3, 10])
def test_a_reply_that_only_begins_as_expected_is_read_as_any_other(at, size):
    """The reply `+OK` followed by an error is no success, in whatever pieces it comes."""
    wanted = b":7\r\n:111\r\n"
    said = bytearray(wanted + b":5\r\n")
    said[at] ^= 1
    replies = in_pieces(bytes(said), [size] * 40)
    assert not replies.expect(wanted)
    assert all_of(replies) == all_of(in_pieces(bytes(said))), "nothing has been read"


def test_a_prefix_of_an_expected_reply_is_no_answer():
    """The server has sent a part of the reply and no more, so there is no answer."""
    for said in (b"", b":", b":7\r", b":7\r\n:1"):
        replies = ReplyParser(Pieces(said, [1, 1, 1]).receive_into, 64)
        with pytest.raises(ConnectionError, match="closed"):
            replies.expect(b":7\r\n:11\r\n")


def test_a_reply_has_a_largest_size(monkeypatch):
    """The limit is for each reply by itself: a small reply leaves no room for a larger one."""
    monkeypatch.setattr(resp, "MAX_REPLY_BYTES", 1000)
    small, large = [b"x" * 300, b"x" * 300], [b"x" * 600, b"x" * 600]
    replies = ReplyParser(Pieces(written(small) * 5 + written(large), []).receive_into, 64)
    assert [plain(replies.read()) for _ in range(5)] == [small] * 5
    with pytest.raises(ProtocolError, match="reply .* 1000 bytes"):
        replies.read()


class Sluggish:
    """A socket that takes a few bytes at a time; without scatter-gather where it stands for TLS."""

    def __init__(self, at_once: int, has_sendmsg: bool):
        self.taken, self.calls, self._at_once, self._has_sendmsg = b"", 0, at_once, has_sendmsg

    def sendmsg(self, views):
        if not self._has_sendmsg:
            raise NotImplementedError("sendmsg not allowed")
        assert len(views) <= resp.IOV_LIMIT
        self.calls += 1
        self.taken += b"".join(views)[: self._at_once]
        return min(self._at_once, sum(map(len, views)))

    def sendall(self, view):
        self.taken += bytes(view)

    def recv_into(self, view):
        return 0


@given(st.lists(st.binary(max_size=50), max_size=60), st.integers(1, 70), st.booleans())
def test_pieces_that_a_socket_takes_bit_by_bit_arrive_whole_and_in_order(pieces, at_once, has_sendmsg):
    sluggish = Sluggish(at_once, has_sendmsg)
    Connection(sluggish, 64).send(pieces)
    assert sluggish.taken == b"".join(pieces)


def test_more_pieces_than_one_call_takes():
    sluggish = Sluggish(1 << 30, True)
    Connection(sluggish, 64).send([b"%d," % k for k in range(2500)])
    assert sluggish.taken == b"".join(b"%d," % k for k in range(2500))
    assert sluggish.calls == 3


def test_large_pieces_over_a_real_socket():
    here, there = socket.socketpair()
    here.settimeout(10)
    there.settimeout(10)
    payload = bytes(range(256)) * 20_000
    sender, receiver = Connection(here, 64), Connection(there, 1024)
    thread = threading.Thread(target=sender.send, args=([b"*2\r\n", encode_bulks(b"h"), encode_bulks(payload)],))
    thread.start()
    try:
        assert [bytes(part) for part in receiver.read()] == [b"h", payload]
        # The next reply is small, and the receiver does not wait for as many bytes as before.
        assert there.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
        sender.send_small(b":7\r\n")
        assert receiver.read() == 7
    finally:
        thread.join()
        sender.close()
        with pytest.raises(ConnectionError):
            receiver.read()
        receiver.close()


@pytest.mark.slow
def test_a_timeout_is_kept_by_the_kernel_and_is_an_error():
    waits_s = []
    for said in (b"", b":7", *[b"$20000\r\n" + bytes(300)] * 3):
        here, there = socket.socketpair()
        here.settimeout(0.05)
        receiver = Connection(here, 64)
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            seconds, microseconds = struct.unpack("@ll", here.getsockopt(socket.SOL_SOCKET, option, 16))
            # The kernel rounds to its own ticks.
            assert seconds == 0 and 50_000 <= microseconds <= 60_000
        assert here.gettimeout() is None
        there.sendall(said)
        began_s = time.monotonic()
        with pytest.raises(TimeoutError, match="no answer"):
            receiver.read()
        waits_s.append(time.monotonic() - began_s)
        with pytest.raises(TimeoutError, match="sending"):
            receiver.send([bytes(2**20)] * 64)
        receiver.close()
        there.close()
    # On a busy machine a thread may wake late, but not each time.
    assert min(waits_s[2:]) < 0.9, "the rest of a large reply is awaited for longer"


def test_a_command_is_an_array_of_bulk_strings():
    assert command(b"XADD", b"k", b"") == b"*3\r\n$4\r\nXADD\r\n$1\r\nk\r\n$0\r\n\r\n"


def test_busy_is_the_union_over_threads():
    now = [0.0]
    busy = BusyTimer(lambda: now[0])
    with busy:
        now[0] = 1.0
        with busy:
            now[0] = 2.0
        now[0] = 3.0
        assert busy.total_s == 3.0
    now[0] = 10.0
    with busy:
        now[0] = 11.0
    assert busy.total_s == 4.0


def test_waiting_for_a_reply_is_not_busy():
    now, stream = [0.0], Pieces(encode_bulks(b"x" * 100), [1, 50, 57])

    def slowly(view, needed):
        now[0] += 1.0
        return stream.receive_into(view, needed)

    busy = BusyTimer(lambda: now[0])
    ReplyParser(slowly, 256, busy).read()
    assert busy.total_s == 2.0, "from the first byte, which came after a second, to the last"


def test_a_dropped_connection_frees_its_buffers_without_the_garbage_collector():
    ours, theirs = socket.socketpair()
    with theirs:
        connection = Connection(ours, 1024)
        theirs.sendall(b"+OK\r\n")
        assert connection.read() == b"OK"
        parser = weakref.ref(connection.read.__self__)
        connection.close()
        del connection
        assert parser() is None
