"""Reads single chunks from many nodes at once, on one thread.

Each chunk is one XREAD. The requests run ahead of the replies by a window, so all nodes send at the same time, and the
replies wait in the sockets until it is their turn. Chunk `c` of round `r` has the stream ID `<r>-<c + 1>`.
On thin links `peers.bus.redis.incast` limits how much the nodes send at a time.

A request that ends without its chunk leaves the node's link idle until the caller asks again, and then all readers ask
at once. On slow links workers are apart by a share of a transfer's time, so a request waits as long as the last took.
"""

from __future__ import annotations

import ssl
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Any

import redis

from peers.bus.busy import BusyTimer
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.cipher import ReplayDetector
from peers.bus.redis.client import as_bus_errors, open_socket, read_fields, read_reply
from peers.bus.redis.incast import LimitedSocket, LinkRate, Path, buffer_bytes, path_of
from peers.bus.redis.resp import Connection, command
from peers.bus.redis.tls import TlsLink
from peers.errors import BusError
from peers.types import ChunkQuery, StreamEntry

# Enough requested bytes to fill a link of 1 Gbit/s with a round trip of 60 ms.
WINDOW_BYTES = 8 * 2**20
MAX_WINDOW = 256
# How long a request waits for a chunk that has not been written yet. The longest is well below the socket's timeout.
MIN_BLOCK_S, MAX_BLOCK_S = 0.2, 2.0
CHUNK_BITS = 24
REPLY_BUFFER_BYTES = 2**18

Node = tuple[redis.Redis, str]


def chunk_id(round: int, chunk: int) -> bytes:
    """Return the stream ID of a chunk."""
    return b"%d-%d" % (round, chunk + 1)


def chunk_number(round: int, chunk: int) -> int:
    """Return the number that the cipher authenticates, which binds an entry to its round and position."""
    return (round << CHUNK_BITS | chunk) % 2**64


class ChunkReader:
    """Implements `peers.bus.interface.Bus.gather`. One thread at a time reads; any thread may close.

    Args:
        locate: returns the node and the Redis key of a chunk's board.
        busy: entered while a reply is arriving.
        authenticator: decrypts the entries, and counts the rejected ones.

    Attributes:
        received_bytes: payload and header bytes so far.
    """

    def __init__(self, locate: Callable[[ChunkQuery], tuple[Node, str]], busy: BusyTimer, authenticator: Authenticator):
        self.received_bytes = 0
        self._locate = locate
        self._busy = busy
        self._authenticator = authenticator
        self._watch = ReplayDetector()
        self._links: dict[Node, Connection] = {}
        # From the start of a gather to its latest chunk.
        self._transfer_s = 0.0
        self._rate = LinkRate()
        # Of each link: what `path_of` has said, and the limit of its receive buffer.
        self._limits: dict[Node, tuple[Path | None, int | None]] = {}
        self._limited: set[LimitedSocket] = set()

    def gather(
        self, round: int, wanted: Sequence[ChunkQuery], entry_bytes: int
    ) -> Generator[tuple[ChunkQuery, StreamEntry | None], None, None]:
        peers = len({query.peer for query in wanted})
        window = max(peers, min(MAX_WINDOW, WINDOW_BYTES // max(1, entry_bytes)))
        unsent = deque(wanted)
        sent: deque[tuple[ChunkQuery, Node, str]] = deque()
        failed: set[Node] = set()
        self._hang_up_outdated()
        began_at, block_s = time.monotonic(), min(max(self._transfer_s, MIN_BLOCK_S), MAX_BLOCK_S)
        began_bytes, missing = self.received_bytes, len(wanted)
        try:
            while unsent or sent:
                while unsent and len(sent) < window:
                    query = unsent.popleft()
                    node, key = self._locate(query)
                    sent.append((query, node, key))
                    if node not in failed and not self._request(node, key, round, query.chunk, block_s):
                        failed.add(node)

                query, node, key = sent[0]
                entry = None
                try:
                    if node not in failed:
                        entry = self._receive(node, key, round, query)
                except BusError:
                    failed.add(node)
                sent.popleft()

                if entry is not None:
                    missing -= 1
                    self._transfer_s = time.monotonic() - began_at
                    size_bytes = self.received_bytes - began_bytes
                    if not missing:
                        self._rate.note(size_bytes, peers, self._transfer_s, bool(self._limited))
                    elif unsent and self._is_held_back(size_bytes + window * entry_bytes, peers):
                        self._rate.lift()
                        failed |= self._hang_up_outdated()
                yield query, entry
        finally:
            # Their replies would be taken for those of the next call.
            for _, node, _ in sent:
                self._hang_up(node)

    def _is_held_back(self, most_bytes: int, peers: int) -> bool:
        """Whether a limit may slow a long transfer down, so that it pays to ask again without."""
        return bool(self._limited) and self._rate.is_late(most_bytes, peers, self._transfer_s)

    def _limit(self, path: Path | None) -> int | None:
        return None if path is None or self._rate.per_node is None else buffer_bytes(self._rate.per_node, path)

    def _hang_up_outdated(self) -> set[Node]:
        """Close the links whose limit has changed, and return their nodes. A socket cannot get rid of a limit."""
        outdated = {node for node, (path, limit) in list(self._limits.items()) if limit != self._limit(path)}
        for node in outdated:
            self._hang_up(node)
        return outdated

    def _open(self, node: Node) -> Connection:
        connected = open_socket(node[0])
        path = path_of(connected)
        limit = self._limit(path)
        self._limits[node] = path, limit
        if limit is not None:
            connected = LimitedSocket(connected, limit, self._limited, WINDOW_BYTES)
        elif isinstance(connected, ssl.SSLSocket):
            connected = TlsLink(connected)
        return Connection(connected, REPLY_BUFFER_BYTES, self._busy)

    def _request(self, node: Node, key: str, round: int, chunk: int, block_s: float) -> bool:
        """Send the request for a chunk; returns False if the node does not respond."""
        words = b"XREAD", b"COUNT", b"1", b"BLOCK", b"%d" % (1000 * block_s), b"STREAMS", key.encode()
        try:
            with as_bus_errors(*node, lambda: self._hang_up(node)):
                link = self._links.get(node)
                if link is None:
                    link = self._links[node] = self._open(node)
                link.send_small(command(*words, chunk_id(round, chunk - 1)))
        except BusError:
            return False
        return True

    def _receive(self, node: Node, key: str, round: int, query: ChunkQuery) -> StreamEntry | None:
        """Read the reply to the oldest request; None if it is not the chunk. Raises BusError."""
        link = self._links.get(node)
        if link is None:
            return None
        with as_bus_errors(*node, lambda: self._hang_up(node)):
            reply: Any = read_reply(link)
            if not reply:
                return None
            ((_, ((item_id, fields),)),) = reply
            header, payload, nonce_counter = read_fields(fields)
        if item_id != chunk_id(round, query.chunk):
            return None

        if (cipher := self._authenticator.cipher(key)) is not None:
            opened = self._watch.open(cipher, chunk_number(round, query.chunk), header, payload, nonce_counter)
            if isinstance(opened, str):
                self._authenticator.refusals.note(query.peer, opened, f"chunk {query.chunk} of its {query.board}")
                return None
            header, payload = opened
        self.received_bytes += len(header) + len(payload)
        return StreamEntry(query.peer, query.incarnation, query.chunk, True, bytes(header), payload)

    def _hang_up(self, node: Node) -> None:
        self._limits.pop(node, None)
        if (link := self._links.pop(node, None)) is not None:
            link.close()

    def close(self) -> None:
        """Close every connection. A thread that is blocked on a reply gets no entry."""
        for node in list(self._links):
            self._hang_up(node)
