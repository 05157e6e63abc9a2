"""Reads single chunks from many nodes at once, on one thread.

Each chunk is one XREAD. The requests run ahead of the replies by a window, so all nodes send at the same time, and the
replies wait in the sockets until it is their turn. Chunk `c` of round `r` has the stream ID `<r>-<c + 1>`.

A request for a chunk that does not exist yet waits at its node. The chunk then arrives half a round trip after it is
written.
"""

import contextlib
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, NamedTuple

from peers.bus.busy import BusyTimer
from peers.bus.parallel import ask_all
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.cipher import ReplayDetector
from peers.bus.redis.client import as_bus_errors, link_on, open_socket, read_fields, read_reply
from peers.bus.redis.node_client import MAX_AHEAD_BYTES, NodeClient
from peers.bus.redis.receive_window import ReceiveWindow, limit_bytes
from peers.bus.redis.resp import Connection, command
from peers.errors import BusError
from peers.types import Buffer, ChunkQuery, StreamEntry

MAX_WINDOW = 256
# Linux's default send buffer lets a connection carry 60 Mbit/s at 300 ms. So a large transfer over a long path has at
# least this many connections to its nodes together.
MIN_FAR_LINKS, FAR_S = 3, 0.1
# The interval between two calls of `check` while no reply arrives.
CHECK_S = 0.05
CHUNK_BITS = 24
REPLY_BUFFER_BYTES = 2**18

Node = tuple[NodeClient, str]
Locate = Callable[[ChunkQuery], tuple[Node, str]]
Gathered = Generator[tuple[ChunkQuery, StreamEntry | None]]


def chunk_id(round: int, chunk: int) -> bytes:
    return b"%d-%d" % (round, chunk + 1)


def chunk_number(round: int, chunk: int) -> int:
    """Return the number that the cipher authenticates, which binds an entry to its round and position."""
    return (round << CHUNK_BITS | chunk) % 2**64


class ChunkReader:
    """Implements `peers.bus.interface.Bus.get_chunks`. Concurrent calls use separate connections. Thread-safe.

    Args:
        locate: returns the node and the Redis key of a chunk's board.
        busy: entered while a reply is arriving.
        authenticator: decrypts the entries, and counts the rejected ones.
    """

    def __init__(self, locate: Locate, busy: BusyTimer, authenticator: Authenticator):
        self._new_links = partial(_Links, locate, busy, authenticator)
        self._all: list[_Links] = []
        self._idle: list[_Links] = []

    @property
    def received_bytes(self) -> int:
        """Payload and header bytes so far."""
        return sum(links.received_bytes for links in self._all)

    def get_chunks(
        self, round: int, wanted: Sequence[ChunkQuery], entry_bytes: int, wait_s: float, check: Callable[[], None]
    ) -> Gathered:
        try:
            # The connections that were used last have the widest congestion windows.
            links = self._idle.pop()
        except IndexError:
            links = self._new_links()
            self._all.append(links)
        try:
            yield from links.gather(round, wanted, entry_bytes, wait_s, check)
        finally:
            self._idle.append(links)

    def close(self) -> None:
        """Close every connection. A thread that is blocked on a reply gets no entry."""
        for links in self._all:
            links.close()


class _Route(NamedTuple):
    node: Node
    number: int


def _routes(nodes: Sequence[Node], size_bytes: int) -> list[_Route]:
    """For each request to one of these nodes, its connection."""
    count = len(set(nodes))
    seen: Counter[Node] = Counter()
    routes = []
    for node in nodes:
        is_far = node[0].round_trip_s >= FAR_S and size_bytes > MAX_AHEAD_BYTES
        routes.append(_Route(node, seen[node] % -(-MIN_FAR_LINKS // count) if is_far else 0))
        seen[node] += 1
    return routes


class _Links:
    """The connections for one gather at a time. Any thread may close them."""

    def __init__(self, locate: Locate, busy: BusyTimer, authenticator: Authenticator):
        self.received_bytes = 0
        self._locate = locate
        self._busy = busy
        self._authenticator = authenticator
        self._watch = ReplayDetector()
        self._links: dict[_Route, Connection] = {}
        self._windows: dict[_Route, ReceiveWindow] = {}
        # Of the latest complete gather, in bytes a second.
        self._rate = 0.0

    def gather(
        self, round: int, wanted: Sequence[ChunkQuery], entry_bytes: int, wait_s: float, check: Callable[[], None]
    ) -> Gathered:
        began_at, began_bytes = time.monotonic(), self.received_bytes
        places = [self._locate(query) for query in wanted]
        routes = _routes([node for node, _ in places], len(wanted) * entry_bytes)
        used = set(routes)
        ask_all(self._connect, used - self._links.keys())
        for route in used:
            self._limit(route, len(used))

        window = max(len(used), min(MAX_WINDOW, MAX_AHEAD_BYTES // max(1, entry_bytes)))
        unsent = deque(zip(wanted, routes, (key for _, key in places), strict=True))
        sent: deque[tuple[ChunkQuery, _Route, str]] = deque()
        try:
            while unsent or sent:
                while unsent and len(sent) < window:
                    query, route, key = unsent.popleft()
                    sent.append((query, route, key))
                    self._request(route, key, chunk_id(round, query.chunk - 1), wait_s)

                query, route, key = sent[0]
                fields = self._receive(route, chunk_id(round, query.chunk), wait_s, check)
                sent.popleft()
                self._limit(route, len(used))
                yield query, None if fields is None else self._open_entry(round, query, key, *fields)
            self._rate = (self.received_bytes - began_bytes) / max(time.monotonic() - began_at, 1e-6)
        finally:
            # Their replies would be taken for those of the next call.
            for _, route, _ in sent:
                self._hang_up(route)

    def _connect(self, route: _Route) -> None:
        """A node that does not answer has no link during this gather."""
        with contextlib.suppress(BusError), as_bus_errors(*route.node):
            connected = open_socket(route.node[0])
            self._windows[route] = ReceiveWindow(connected)
            self._links[route] = link_on(connected, REPLY_BUFFER_BYTES, self._busy)

    def _limit(self, route: _Route, connections: int) -> None:
        if route in self._links:
            self._windows[route].limit(limit_bytes(route.node[0].round_trip_s, connections, self._rate))

    def _request(self, route: _Route, key: str, after_id: bytes, wait_s: float) -> None:
        words = b"XREAD", b"COUNT", b"1", b"BLOCK", b"%d" % max(1, 1000 * wait_s), b"STREAMS", key.encode(), after_id
        if (link := self._links.get(route)) is not None:
            with contextlib.suppress(BusError), as_bus_errors(*route.node, lambda: self._hang_up(route)):
                link.send_small(command(*words))

    def _receive(
        self, route: _Route, wanted_id: bytes, wait_s: float, check: Callable[[], None]
    ) -> tuple[Buffer, Buffer, Buffer] | None:
        """Read the reply to the oldest request, as `read_fields` returns it; None if it is not the chunk."""
        link = self._links.get(route)
        if link is None:
            return None
        deadline = time.monotonic() + wait_s
        # After the deadline the read itself waits, for the socket's timeout.
        while not link.has_reply(CHECK_S) and time.monotonic() < deadline:
            check()
        with contextlib.suppress(BusError), as_bus_errors(*route.node, lambda: self._hang_up(route)):
            reply: Any = read_reply(link)
            if reply:
                ((_, ((item_id, fields),)),) = reply
                return read_fields(fields) if item_id == wanted_id else None
        return None

    def _open_entry(
        self, round: int, query: ChunkQuery, key: str, header: Buffer, payload: Buffer, nonce_counter: Buffer
    ) -> StreamEntry | None:
        if (cipher := self._authenticator.cipher(key)) is not None:
            opened = self._watch.open(cipher, chunk_number(round, query.chunk), header, payload, nonce_counter)
            if isinstance(opened, str):
                self._authenticator.refusals.note(query.peer, opened, f"chunk {query.chunk} of its {query.board}")
                return None
            header, payload = opened
        self.received_bytes += len(header) + len(payload)
        return StreamEntry(query.peer, query.incarnation, query.chunk, True, bytes(header), payload)

    def _hang_up(self, route: _Route) -> None:
        if (link := self._links.pop(route, None)) is not None:
            link.close()

    def close(self) -> None:
        for route in list(self._links):
            self._hang_up(route)
