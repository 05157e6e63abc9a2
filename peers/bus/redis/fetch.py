"""Non-blocking, thread-safe download of a round from a peer's board, for large states.

The entries are requested in batches. A batch grows while the link is fast and shrinks while it is slow, so that a
round trip costs little, and a broken connection loses little.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

import redis

from peers.bus.busy import BusyTimer
from peers.bus.redis.board import END_MARKER, BoardCursor, newest_round
from peers.types import RoundEntry

MAX_BATCH_ENTRIES, MAX_BATCH_BYTES = 64, 8 * 1024 * 1024
# A batch that arrives faster than this is followed by a larger one.
FAST_BATCH_S = 0.25


def stream(
    client: redis.Redis, key: str, board: BoardCursor, after: int | None, busy: BusyTimer
) -> Iterator[RoundEntry]:
    """See `peers.bus.interface.Bus.stream`; `busy` is entered while a batch is arriving.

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
    # A state without vectors is one entry and the end marker.
    batch_size = 1 if after else 2
    while True:
        began_s = time.monotonic()
        # The first request may only be a poll.
        with busy if count > (after or 0) else contextlib.nullcontext():
            items: Any = client.xrange(key, b"%d-%d" % (round, count + 1), b"%d" % round, count=batch_size)
        is_fast = time.monotonic() - began_s < FAST_BATCH_S
        entry_bytes = 1
        for item_id, fields in items:
            entry = board.open(item_id, *(fields.get(name, b"") for name in (b"h", b"d", b"s")))
            if entry is None or entry.sequence not in (count + 1, END_MARKER + count):
                return
            if entry.sequence >= END_MARKER:
                yield RoundEntry(round, None)
                return
            count += 1
            entry_bytes = max(entry_bytes, len(entry.payload))
            yield RoundEntry(round, entry)
        if len(items) < batch_size:
            return
        wanted = 2 * batch_size if is_fast else batch_size // 2
        batch_size = max(1, min(wanted, MAX_BATCH_ENTRIES, MAX_BATCH_BYTES // entry_bytes))
