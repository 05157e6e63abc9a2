"""Non-blocking, thread-safe download of a complete round from a peer's board, for large states.

If a single round is requested and is still being written, no payload is transferred, because only its end marker is
queried.
"""

from __future__ import annotations

from typing import Any

import redis

from peers.bus.redis.board import MAX_ENTRIES, BoardCursor, RoundLimits, newest_round, parse_entry_id
from peers.types import PostedRound


def fetch(client: redis.Redis, key: str, board: BoardCursor, max_bytes: int, batch_size: int) -> PostedRound | None:
    """Return the latest complete round in the requested range, or None. See `peers.bus.interface.Bus.fetch`.

    Args:
        key: the board's Redis key.
        board: a fresh read state.
        batch_size: how many entries to request at once.

    Raises:
        redis.RedisError, OSError: the server does not answer.
        ValueError, TypeError: the reply is not valid Redis.
    """

    def last_id(high: bytes, low: bytes) -> bytes | None:
        items: Any = client.xrevrange(key, high, low, count=1)
        return items[0][0] if items else None

    round = newest_round(board.sought, last_id)
    if round is None:
        return None
    board.begin(round)
    limits = RoundLimits(MAX_ENTRIES, max_bytes, max_bytes)
    first = 1
    while True:
        items: Any = client.xrange(key, b"%d-%d" % (round, first), b"%d" % round, count=batch_size)
        for item_id, fields in items:
            header, payload, nonce_counter = (fields.get(name, b"") for name in (b"h", b"d", b"s"))
            posted = board.take(item_id, header, payload, nonce_counter, limits)
            if posted is not None or board.entries is None:
                return posted
        if not items:
            return None
        first = parse_entry_id(item_id)[1] + 1
