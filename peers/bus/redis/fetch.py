"""Non-blocking, thread-safe download of a round from a peer's board, for large states.

Requests are pipelined, one for each entry. As many are in flight as the link delivers in a few round trips, so a long
link is full, and the server buffers little for a thin one. A broken connection loses no entry that has arrived.
"""

import contextlib
import time
from collections import deque
from collections.abc import Generator, Iterator
from typing import Any

import redis

from peers.bus.busy import BusyTimer
from peers.bus.parallel import ask_all
from peers.bus.redis.board import END_MARKER, BoardCursor, newest_round, parse_entry_id
from peers.bus.redis.client import read_fields
from peers.bus.redis.node_client import MAX_AHEAD_BYTES, NodeClient
from peers.types import RoundEntry

# A batch is one request on each connection.
MIN_BATCHES = 2
MAX_IN_FLIGHT = 64
# Linux's default send buffer of 4 MiB lets a connection carry about 2 MB per round trip: 60 Mbit/s at 300 ms. With more
# than ONE_LINK_BYTES in flight, the requests are spread over several connections.
ONE_LINK_BYTES = 4 * 1024 * 1024
MAX_LINKS = 5


def stream(
    client: NodeClient, key: str, board: BoardCursor, after: int | None, busy: BusyTimer
) -> Iterator[RoundEntry]:
    """See `peers.bus.interface.Bus.stream_round`; `busy` is entered while an entry is arriving.

    Raises:
        redis.RedisError, OSError: the server does not answer.
        ValueError, TypeError: the reply is not valid Redis.
    """

    def last_id(high: bytes, low: bytes) -> bytes | None:
        items: Any = client.xrevrange(key, high, low, count=1)
        return items[0][0] if items else None

    round = newest_round(board.sought, last_id) if after is None else board.sought.low
    if round is None:
        return
    count = after or 0
    with contextlib.closing(_read_ahead(client, key, round, count, busy)) as items:
        for item_id, fields in items:
            entry = board.open(item_id, *read_fields(fields))
            if entry is None or entry.sequence not in (count + 1, END_MARKER + count):
                return
            count += 1
            yield RoundEntry(round, entry if entry.sequence < END_MARKER else None)
            if entry.sequence >= END_MARKER:
                return


def _read_ahead(client: NodeClient, key: str, round: int, after: int, busy: BusyTimer) -> Generator[Any]:
    """Yield the ID and fields of a round's entries after number `after`, up to its end marker or its latest entry."""
    # By batch in flight: its connections, when it was sent, and how many entries were in flight with it.
    sent: deque[tuple[list[Any], float, int]] = deque()
    entry_bytes = 1
    received = after

    def borrow(_: int) -> Any:
        """Take a connection of the pool, whose TCP window may already be open."""
        borrower = redis.Redis(connection_pool=client.connection_pool, single_connection_client=True)
        return borrowed.enter_context(borrower).connection

    def request(links: list[Any], count: int) -> None:
        nonlocal after
        sent.append((links, time.monotonic(), after - received + count * len(links)))
        for link in links:
            link.send_command("XRANGE", key, b"%d-%d" % (round, after + 1), round, "COUNT", count)
            after += count

    def read_batch() -> list[Any]:
        # All at once, because the receive window of a connection grows only while it is read.
        replies = ask_all(lambda link: link.read_response(), sent[0][0])
        sent.popleft()
        return replies

    with contextlib.ExitStack() as borrowed:
        links = [borrow(0)]
        may_spread = True
        try:
            # A state without vectors is one entry and the end marker.
            count = 2
            request(links, count)
            while True:
                _, sent_s, in_flight = sent[0]
                # The first request may only be a poll.
                with busy if count == 1 else contextlib.nullcontext():
                    replies = read_batch()
                items = [item for reply in replies for item in reply]
                received += len(items)
                if len(items) < count * len(replies) or parse_entry_id(items[-1][0])[1] >= END_MARKER:
                    break

                count = 1
                entry_bytes = max(entry_bytes, *(len(read_fields(fields)[1]) for _, fields in items))
                wanted = int(in_flight * client.scale_ahead(time.monotonic() - sent_s))
                most = min(MAX_IN_FLIGHT, MAX_AHEAD_BYTES // entry_bytes)
                if may_spread and min(wanted, most) * entry_bytes > ONE_LINK_BYTES:
                    may_spread = False
                    # The server may be at its client limit.
                    with contextlib.suppress(redis.RedisError):
                        links = [*links, *ask_all(borrow, range(1, min(MAX_LINKS, most)))]
                while not sent or after - received + len(links) <= min(most, max(wanted, MIN_BATCHES * len(links))):
                    request(links, count)
                yield from items
            while sent:
                read_batch()
        finally:
            # Their replies would be taken for those of the connections' next commands.
            for link in links if sent else ():
                link.disconnect()
    yield from items
