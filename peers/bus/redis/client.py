"""Clients and bulk connections for a node's Redis, and the reader of its streams.

All client options are set here explicitly, because redis-py's defaults differ between major versions: RESP2, no retries
inside the client, and a socket timeout that exceeds the one second for which a read may block.
"""

import contextlib
import ssl
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from peers.bus.busy import BusyTimer
from peers.bus.parallel import ask_all
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.cipher import Cipher, ReplayDetector
from peers.bus.redis.diagnosis import OTHER_SECRET, PARSE_ERRORS, Cause, bus_error, diagnose
from peers.bus.redis.node_client import MAX_AHEAD_BYTES, NodeClient
from peers.bus.redis.resp import Connection, ReplyError, encode_bulks
from peers.bus.redis.tls import Access, TlsLink
from peers.bus.redis.url import RedisUrl, invalid_url_error
from peers.errors import BusError, NotReportedError, SetupError, UnreachableError
from peers.types import Buffer, StreamEntry
from peers.vectors.pool import POOL

BLOCK_S = 1.0
SOCKET_TIMEOUT_S = BLOCK_S + 3.0
# The size limit of an XREAD reply on a short link, unless a single entry is larger. With a larger reply, the first
# entries would be evicted from the CPU cache before the last ones arrive.
REPLY_BYTES = 512 * 1024
# Entries of at least this size are decrypted on the thread pool.
MIN_POOLED_BYTES = 200 * 1024
MAX_SEQUENCE = 2**64

# Log lines describe a longer timeout as unlimited.
UNLIMITED_TIMEOUT_S = 1e6


def connect(
    url: str, timeout_s: float, log: Callable[[str], None] = lambda line: None, access: Access | None = None
) -> redis.Redis:
    """Return a client that has answered PING. Raises the same errors as `connect_all`."""
    return connect_all([url], timeout_s, log, access)[0]


def connect_all(
    urls: Sequence[str],
    timeout_s: float,
    log: Callable[[str], None] = lambda line: None,
    access: Access | None = None,
    admit: Callable[[str, redis.Redis], None] = lambda url, client: None,
    name: str = "",
    needs_all: bool = True,
    is_enough: Callable[[str, redis.Redis], bool] = lambda url, client: False,
    fails_fast: Collection[str] = (),
) -> list[NodeClient]:
    """Return a client for each URL once it has answered PING. All servers are asked at once.

    Args:
        timeout_s: how long to retry unreachable servers.
        log: receives one line for each server that has to be waited for.
        access: the credentials and the trusted CA.
        admit: called with each URL and its client as soon as the server responds, on any thread.
        name: the name of these clients' connections in CLIENT LIST; empty for none.
        needs_all: whether an unreachable or unsuitable server is an error. If false, it is logged, and the client
            connects later.
        is_enough: whether a server that has answered makes it needless to wait for the others.
        fails_fast: the URLs whose clients fail at once while their server is silent.

    Raises:
        SetupError: a file of `access` cannot be used, or `admit` raised it.
        UnreachableError: no response within `timeout_s`, or a failure that retrying cannot fix.
    """
    access = access or Access()
    deadline = time.monotonic() + timeout_s
    clients: dict[str, NodeClient] = {}

    def greet(url: str) -> Cause | None:
        """Ping and admit a server. Returns the cause if it does not answer."""
        try:
            clients[url].ping()
        except redis.RedisError as error:
            cause = diagnose(error, url, access)
            if not cause.may_pass and needs_all:
                raise UnreachableError(str(RedisUrl.of(url)), cause.seen, cause.fix, code=cause.code) from None
            return cause
        except ValueError, TypeError:
            # redis-py reads some options of a URL only when it connects.
            raise invalid_url_error(url) from None
        if name:
            set_client_name(clients[url], name)
        try:
            admit(url, clients[url])
        except SetupError as error:
            if needs_all:
                raise
            log(f"{error}; continuing without its workers")
        return None

    try:
        for url in urls:
            clients[url] = make_client(url, access, url in fails_fast)
            if not access.tls(url).verifies:
                log(f"ssl_cert_reqs: the certificate of {RedisUrl.of(url)} is not checked; any server could pose as it")
        waiting = list(clients)
        logged = set[tuple[str, bool]]()
        while True:
            causes = {url: cause for url, cause in zip(waiting, ask_all(greet, waiting), strict=True) if cause}
            if not causes:
                break
            waiting = list(causes)
            if not needs_all or any(ask_all(lambda url: is_enough(url, clients[url]), clients.keys() - causes.keys())):
                for url, cause in causes.items():
                    log(f"no Redis answers at {RedisUrl.of(url)} yet ({cause.seen}); continuing without its workers")
                break
            if time.monotonic() >= deadline:
                url, cause = next(iter(causes.items()))
                raise UnreachableError(str(RedisUrl.of(url)), cause.seen, cause.fix, timeout_s, cause.code) from None
            duration = f"for {timeout_s:g} s" if timeout_s < UNLIMITED_TIMEOUT_S else "until it does"
            for url, cause in causes.items():
                is_stranger = cause.code == OTHER_SECRET.code
                if (url, is_stranger) in logged:
                    continue
                logged.add((url, is_stranger))
                if is_stranger:
                    log(f"the Redis at {RedisUrl.of(url)}: {cause.seen}; {cause.fix}; trying {duration}")
                else:
                    log(f"no Redis answers at {RedisUrl.of(url)} yet ({cause.seen}); trying {duration}")
            time.sleep(min(0.2, max(0.0, deadline - time.monotonic())))
    except BaseException:
        for client in clients.values():
            disconnect(client)
        raise
    return [clients[url] for url in urls]


def set_client_name(client: redis.Redis, name: str) -> None:
    """Name all present and future connections of a client, if its ACL user may run CLIENT."""
    with contextlib.suppress(redis.RedisError):
        client.client_setname(name)
        client.connection_pool.connection_kwargs["client_name"] = name


def make_client(url: str, access: Access, fails_fast: bool = False) -> NodeClient:
    """Return a client that connects lazily. Raises SetupError if the URL or `access` is invalid."""
    tcp_options = {} if url.startswith("unix:") else {"socket_keepalive": True}
    try:
        client = NodeClient.from_url(
            RedisUrl.of(url).bare,
            protocol=2,
            socket_timeout=SOCKET_TIMEOUT_S,
            socket_connect_timeout=SOCKET_TIMEOUT_S,
            **tcp_options,
            retry=Retry(NoBackoff(), 0),
            retry_on_timeout=False,
            health_check_interval=0,
            # No CLIENT SETINFO, which degan's ACL users do not need.
            driver_info=None,
            **access.options(url),
        )
    except ValueError, TypeError:
        raise invalid_url_error(url) from None
    assert isinstance(client, NodeClient)
    client.fails_fast = fails_fast
    return client


def disconnect(client: redis.Redis) -> None:
    """Close a client and all connections of its pool."""
    client.close()
    client.connection_pool.disconnect()


@contextlib.contextmanager
def as_bus_errors(client: redis.Redis, name: str, close_link: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Convert failures of commands to the server `name` into BusError. The next command reconnects.

    Args:
        close_link: closes the connection, if it does not belong to the client's pool.
    """
    try:
        yield
    except (OSError, redis.RedisError, *PARSE_ERRORS) as error:
        close_link()
        if not isinstance(error, PARSE_ERRORS):
            drop_idle_connections(client)
        raise bus_error(f"Redis at {name}", error) from None


def drop_idle_connections(client: redis.Redis) -> None:
    """Drop the idle connections, because after a failover the host name resolves to another server."""
    client.connection_pool.disconnect(inuse_connections=False)


def server_version(url: str, access: Access | None = None) -> tuple[str, str]:
    """Return the name and version of this worker's own server. Uses HELLO, which every ACL user may run.

    Raises:
        UnreachableError: the server does not respond.
        NotReportedError: the server reports no version.
    """
    client = connect(RedisUrl.of(url).near, 0.0, access=access)
    try:
        reply = [_to_str(word) for word in client.execute_command("HELLO")[:4]]  # type: ignore[no-untyped-call]
        hello = dict(zip(reply[::2], reply[1::2], strict=True))
        return hello["server"], hello["version"]
    except (redis.RedisError, KeyError) as error:
        raise NotReportedError(f"Redis at {RedisUrl.of(url)} does not report its version: {error}") from None
    finally:
        client.close()


def _to_str(value: Any) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def open_socket(client: redis.Redis) -> Any:
    """Open a socket, plain or with TLS, with the client's address, credentials and socket options.

    Raises:
        redis.RedisError: the server accepts no connection.
    """
    # Bypass the pool's `make_connection`: it counts up to 100 connections, and this one is never returned.
    pool = client.connection_pool
    connection = pool.connection_class(**pool.connection_kwargs)
    connection.connect()
    # Take ownership of the socket, which redis-py would otherwise close along with its connection.
    socket: Any = vars(connection)["_sock"]
    vars(connection)["_sock"] = None
    return socket


def open_link(client: redis.Redis, buffer_bytes: int, busy: BusyTimer | None = None) -> Connection:
    """Open a raw RESP connection. Raises as `open_socket`."""
    return link_on(open_socket(client), buffer_bytes, busy)


def link_on(socket: Any, buffer_bytes: int, busy: BusyTimer | None = None) -> Connection:
    """A raw RESP connection on a socket of `open_socket`."""
    link: Any = TlsLink(socket) if isinstance(socket, ssl.SSLSocket) else socket
    return Connection(link, buffer_bytes, busy)


def open_reading_link(client: redis.Redis, entry_bytes: int, busy: BusyTimer) -> Connection:
    """Like `open_link`, with a buffer sized for an XREAD reply whose entries have up to `entry_bytes` each."""
    buffer_bytes = max(64 * 1024, min(2 * REPLY_BYTES, 8 * entry_bytes), entry_bytes + 64 * 1024)
    return open_link(client, buffer_bytes, busy)


def read_reply(link: Connection) -> Any:
    """Read the next reply. Raises redis.ResponseError for an error reply."""
    reply = link.read()
    if isinstance(reply, ReplyError):
        raise redis.ResponseError(str(reply))
    return reply


class ReplySize:
    """The size limit of a reader's next XREAD reply. It grows on a long link, where a reply costs a round trip.

    Attributes:
        asked_s: when the latest request was sent.
    """

    def __init__(self, client: NodeClient):
        self._client = client
        self.limit_bytes = REPLY_BYTES
        self.asked_s = 0.0

    def note_reply(self, size_bytes: int) -> None:
        """Adapt the limit to the rate of a reply. A small one may have waited for its entries, and never lowers it."""
        wanted_bytes = int(size_bytes * self._client.scale_ahead(time.monotonic() - self.asked_s))
        if wanted_bytes > self.limit_bytes or 2 * size_bytes > self.limit_bytes:
            self.limit_bytes = max(REPLY_BYTES, min(wanted_bytes, MAX_AHEAD_BYTES))


_BUFFERS = (bytes, memoryview)


def _to_bytes(value: Buffer) -> bytes:
    """Convert a buffer to bytes. Rejects integers, which `bytes` would turn into that many zeros."""
    if not isinstance(value, _BUFFERS):
        raise TypeError(f"expected bytes, got {type(value).__name__}")
    return bytes(value)


def read_fields(fields: list[Any]) -> tuple[Buffer, Buffer, Buffer]:
    """Return an entry's header, payload and nonce counter, empty if missing. Raises ValueError, TypeError."""
    if len(fields) == 4 and fields[0] == b"h" and fields[2] == b"d":
        header = fields[1]
        payload = fields[3]
        nonce_counter = b""
    else:
        values = dict(zip(map(_to_bytes, fields[::2]), fields[1::2], strict=True))
        header = values.get(b"h", b"")
        payload = values.get(b"d", b"")
        nonce_counter = values.get(b"s", b"")
    if not isinstance(header, _BUFFERS) or not isinstance(payload, _BUFFERS):
        raise TypeError("the header and payload of an entry must be bytes")
    return header, payload, nonce_counter


def parse_sequence(item_id: Any) -> int:
    """Return the first part of a stream ID, which is the sender's sequence number."""
    return int(item_id.partition(b"-")[0])


class _FollowedStream:
    """One followed stream: its sender and the read position.

    Attributes:
        after: the number of the latest entry delivered to the caller.
        cursor: the next XREAD requests the entries after this ID.
        read: the number of the latest entry received, whether delivered or rejected.
        cipher: decrypts its entries; None without a run key.
    """

    __slots__ = ("after", "cursor", "incarnation", "is_direct", "peer", "read", "cipher")

    def __init__(self, peer: int, incarnation: str, is_direct: bool, after: int, cipher: Cipher | None):
        self.peer = peer
        self.incarnation = incarnation
        self.is_direct = is_direct
        self.cipher = cipher
        self.after = after
        self.move(b"%d-0" % after)

    def move(self, item_id: bytes) -> None:
        self.cursor = b"$%d\r\n%b\r\n" % (len(item_id), item_id)
        self.read = parse_sequence(item_id)

    @property
    def name(self) -> str:
        return "its stream for this worker" if self.is_direct else "its outbox"


class OutboxReader:
    """Follows the streams on one server. Thread-safe; one thread at a time reads, over a dedicated connection.

    Reads are pipelined: the next XREAD is sent before a call returns, also an empty one. So the caller's own queries,
    such as a poll of the leases, are sent beside that request and delay no entry.

    Args:
        client: a connected client, used to open the connection and for the caller's small commands.
        name: the server's name, for error messages.
        busy: entered while a reply is arriving.
        authenticator: decrypts the entries, and counts the rejected ones.

    Attributes:
        received_bytes: payload and header bytes so far.
    """

    def __init__(self, client: NodeClient, name: str, busy: BusyTimer, authenticator: Authenticator):
        self.client = client
        self.name = name
        self.received_bytes = 0
        self._authenticator = authenticator
        self._watch = ReplayDetector()
        self._busy = busy
        self._read_lock, self._streams_lock = threading.Lock(), threading.Lock()
        self._followed = threading.Event()
        # By key. `follow` replaces the dict, so its identity shows whether a pending reply is outdated.
        self._streams: dict[bytes, _FollowedStream] = {}
        self._link: Connection | None = None
        # The streams of the pending request, and the cached request without its cursors.
        self._pending_streams: dict[bytes, _FollowedStream] | None = None
        self._request: tuple[object, bytes] = (None, b"")
        # How long the pending request blocks.
        self._pending_ms = 0
        self._size = ReplySize(client)

    def follow(self, peer: int, incarnation: str, after: int, out: str, direct: str) -> None:
        """Follow a peer's outbox after entry `after`, and its direct stream. Replaces the peer's earlier streams."""
        with self._streams_lock:
            others = {key: stream for key, stream in self._streams.items() if stream.peer != peer}
            for key, is_direct, first in ((out, False, after), (direct, True, 0)):
                others[key.encode()] = _FollowedStream(
                    peer, incarnation, is_direct, first, self._authenticator.cipher(key)
                )
            self._streams = others
        self._followed.set()

    def retains(self, key: str, after: int) -> bool:
        """Whether every entry after number `after` of a stream can still be read."""
        try:
            first: Any = self.client.xrange(key, count=1)
            last = self.latest_sequence(key)
        except redis.RedisError, BusError:
            return False
        if not first:
            return False
        if last == after:
            return True
        return parse_sequence(first[0][0]) <= after + 1 <= last

    def latest_sequence(self, key: str) -> int:
        """Return the number of a stream's latest entry, or 0. Raises BusError."""
        with as_bus_errors(self.client, self.name):
            last = self.client.xrevrange(key, count=1)
        return parse_sequence(last[0][0]) if last else 0

    def receive(self, timeout_s: float, entry_bytes: int) -> list[StreamEntry]:
        """Return the entries that are new since the last call; see `peers.bus.interface.Bus.receive`.

        Args:
            entry_bytes: the largest payload to expect.
        """
        if not self._streams:
            self._followed.wait(timeout_s)
            self._followed.clear()
            return []
        timeout_ms = max(1, int(min(timeout_s, BLOCK_S) * 1000))
        with self._read_lock, as_bus_errors(self.client, self.name, self._close_link):
            streams = self._streams
            pending = self._pending_streams
            # The followed streams have changed, or the pending request would block for too long.
            is_outdated = pending is not streams or self._pending_ms > timeout_ms
            if pending is not None and is_outdated:
                self._close_link()
            has_expired = time.monotonic() > self._size.asked_s + self._pending_ms / 1000
            link = self._link
            if self._pending_streams is None or link is None:
                link = self._send_xread(streams, timeout_ms, entry_bytes)
                has_expired = False
            reply = read_reply(link)
            if not reply and has_expired:
                # Entries may have been published between that reply and this call.
                reply = read_reply(self._send_xread(streams, timeout_ms, entry_bytes))
            self._pending_streams = None
            jobs = [(streams[_to_bytes(key)], _to_bytes(key), items) for key, items in reply or ()]
            if entry_bytes >= MIN_POOLED_BYTES and any(stream.cipher for stream, _, _ in jobs):
                parsed = POOL.map(lambda job: self._parse_items(*job), jobs)
            else:
                parsed = [self._parse_items(*job) for job in jobs]
            # Advance the cursors only now, so that a partly malformed reply is discarded entirely.
            for stream, _, after, item_id in parsed:
                stream.after = after
                if item_id:
                    stream.move(bytes(item_id))
            entries = [entry for _, some, _, _ in parsed for entry in some]
            size_bytes = sum(len(entry.header) + len(entry.payload) for entry in entries)
            self.received_bytes += size_bytes
            self._size.note_reply(size_bytes)
            try:
                self._send_xread(self._streams, timeout_ms, entry_bytes)
            except OSError, redis.RedisError:
                # Return the entries already received; the next call reconnects or raises.
                self._close_link()
            return entries

    def rewind(self, entry: StreamEntry) -> None:
        """Move a stream's cursor before an entry; see `peers.bus.interface.Bus.rewind`."""
        with self._read_lock:
            # The pending reply belongs to a later cursor.
            self._close_link()
            for stream in self._streams.values():
                stream_id = stream.peer, stream.incarnation, stream.is_direct
                if stream_id == (entry.sender, entry.incarnation, entry.is_direct):
                    stream.after = entry.sequence - 1
                    stream.move(b"%d-0" % stream.after)

    def _send_xread(self, streams: dict[bytes, _FollowedStream], timeout_ms: int, entry_bytes: int) -> Connection:
        """Send XREAD for the entries after the cursors, and return the connection."""
        if self._link is None:
            self._link = open_reading_link(self.client, entry_bytes, self._busy)
        # Each peer has two streams, but only its outbox has large entries.
        count = max(1, self._size.limit_bytes // (entry_bytes * max(1, len(streams) // 2)))
        # The request is mostly the same each time, except for the cursors.
        request_key = (streams, timeout_ms, count)
        if self._request[0] != request_key:
            arguments = (b"XREAD", b"COUNT", b"%d" % count, b"BLOCK", b"%d" % timeout_ms, b"STREAMS", *streams)
            self._request = request_key, b"*%d\r\n" % (len(arguments) + len(streams)) + encode_bulks(*arguments)
        self._size.asked_s = time.monotonic()
        self._pending_ms = timeout_ms
        self._link.send_small(self._request[1] + b"".join([stream.cursor for stream in streams.values()]))
        self._pending_streams = streams
        return self._link

    def _parse_items(
        self, stream: _FollowedStream, key: bytes, items: list[Any]
    ) -> tuple[_FollowedStream, list[StreamEntry], int, Buffer]:
        """Return the stream, its accepted entries, the last accepted number, and the last ID received.

        Raises:
            ValueError, TypeError: the items are not a valid Redis reply.
            redis.RedisError: a gap could not be checked.
        """
        entries = []
        after = stream.after
        item_id = b""
        previous = stream.read
        peer, incarnation, is_direct, cipher = stream.peer, stream.incarnation, stream.is_direct, stream.cipher
        for item_id, fields in items:
            number, _, rest = _to_bytes(item_id).partition(b"-")
            sequence = int(number)
            if not 0 <= sequence < MAX_SEQUENCE:
                raise ValueError("invalid stream ID")
            header, payload, nonce_counter = read_fields(fields)
            if sequence != previous + 1:
                self._verify_gap(key, previous, sequence)
                if sequence == previous and cipher is None and rest == b"0":
                    # With a run key the entry is rejected below, and reading continues with the next one.
                    raise ValueError("duplicate sequence number in a stream")
            previous = sequence
            if cipher is not None or rest != b"0":
                is_valid_id = rest == b"0" and sequence > after
                opened = self._open(cipher, sequence, is_valid_id, header, payload, nonce_counter)
                if isinstance(opened, str):
                    self._authenticator.refusals.note(peer, opened, f"entry {sequence} of {stream.name}")
                    continue
                header, payload = opened
            # Copy the small header. The payload stays in the receive buffer.
            entries.append(
                StreamEntry(peer, incarnation, sequence, sequence == after + 1, bytes(header), payload, is_direct)
            )
            after = sequence
        return stream, entries, after, item_id

    def _verify_gap(self, key: bytes, previous: int, sequence: int) -> None:
        """Verify with the server that a gap in the sequence numbers is real, because no checksum covers them.

        A number corrupted in transit would make the reader skip entries, or wait forever.

        Raises:
            ValueError: the number was corrupted.
            redis.RedisError: the server could not be queried.
        """
        first: Any = self.client.xrange(key, min=b"%d-0" % (previous + 1), count=1)
        skips_entry = bool(first) and sequence > parse_sequence(first[0][0])
        if sequence < previous or skips_entry:
            raise ValueError("the sequence number of an entry was corrupted in transit")

    def _open(
        self, cipher: Cipher | None, number: int, is_valid_id: bool, header: Buffer, payload: Buffer, count: Buffer
    ) -> tuple[Buffer, Buffer] | str:
        """Return an entry's decrypted header and payload, or the reason for rejecting it.

        Args:
            is_valid_id: whether the ID is valid: a worker's IDs ascend and end with -0.
        """
        if cipher is None:
            return "malformed"
        opened = self._watch.open(cipher, number, header, payload, count)
        if is_valid_id or isinstance(opened, str):
            return opened
        return "replayed"

    def _close_link(self) -> None:
        link, self._link, self._pending_streams = self._link, None, None
        self._size.limit_bytes = REPLY_BYTES
        if link is not None:
            link.close()

    def disconnect(self) -> None:
        """Close every connection until the next call. A thread that is blocked on a reply gets an error."""
        self._followed.set()
        self._close_link()
        self.client.connection_pool.disconnect()

    def close(self) -> None:
        self.disconnect()
        disconnect(self.client)
