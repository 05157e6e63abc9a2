"""Boards on Redis Streams: their entry IDs, and the reader of the boards on one server.

A round consists of entries with the IDs `<round>-1`, `<round>-2`, ..., followed by an empty end marker with the ID
`<round>-<END + count>`. The IDs alone therefore show whether a round is complete, even after trimming or an interrupted
write.

XREAD after the ID `<low - 1>-<highest>` returns the first round from `low` on, or blocks for it. To find the latest of
several rounds, the reader first requests the board's last entry. That is an end marker without payload, unless a round
is being written at that moment.

Invariant: a reader buffers at most the size of one state for an incomplete round. It rejects a larger round, and does
not read the rest of it.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import redis

from peers.bus.busy import BusyTimer
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.cipher import ReplayDetector
from peers.bus.redis.client import BLOCK_S, REPLY_BYTES, answer_of, as_bus_errors, open_reading_link, read_fields
from peers.bus.redis.resp import Connection, command
from peers.types import Buffer, PostedRound, RoundQuery, StreamEntry
from peers.wire.header import MAX_HEADER_BYTES

# The offset of a round's end marker. Entry numbers are smaller.
END = 1 << 15
MAX_ENTRIES = END - 1
MAX_ROUND = 1 << 48
# How many incomplete rounds the search for the latest complete one may skip.
CHOICES = 16


def in_round(round: int, entries: Iterable[tuple[bytes, Buffer]]) -> Iterator[tuple[int, bytes, Buffer]]:
    """Yield the number, header and payload of each entry of a round, and then its end marker.

    Raises:
        ValueError: the round has too many entries, or its number is outside 0..2**48.
    """
    if not 0 <= round < MAX_ROUND:
        raise ValueError(f"the round of a board must be at least 0 and less than {MAX_ROUND}, but is {round}")
    count = 0
    for count, (header, payload) in enumerate(entries, 1):
        if count > MAX_ENTRIES:
            raise ValueError(f"a round of a board may have at most {MAX_ENTRIES} entries; use larger chunks")
        yield count, header, payload
    yield END + count, b"", b""


class RoundLimits(NamedTuple):
    """Size limits for one round of a board.

    Attributes:
        entries: the number of entries.
        entry_bytes: the payload of one entry.
        round_bytes: all headers and payloads together.
    """

    entries: int
    entry_bytes: int
    round_bytes: float = math.inf

    def allow(self, entries: list[StreamEntry], round_bytes: int) -> bool:
        """Whether these entries are within the limits. All but the last one have been checked before."""
        newest = entries[-1]
        entry_bytes = len(newest.header) + len(newest.payload)
        is_small = entry_bytes <= MAX_HEADER_BYTES + self.entry_bytes and round_bytes <= self.round_bytes
        return is_small and len(entries) <= self.entries


class BoardCursor:
    """The read state of one board: the requested range, and the entries of the incomplete round.

    Args:
        key: the Redis key.
        peer: the worker that writes it.
        sought: as in `peers.bus.interface.Bus.look`.
        authenticator: decrypts the entries, and counts the rejected ones.
        watch: the reader's replay detector.

    Attributes:
        after: the next XREAD requests the entries after this ID.
        round, entries: the round being read (-1 before the first) and its entries (None if one is missing).
        round_bytes: the total size of these entries.
    """

    __slots__ = ("peer", "sought", "after", "round", "entries", "round_bytes", "_cipher", "_refusals", "_watch")

    def __init__(self, key: str, peer: int, sought: RoundQuery, authenticator: Authenticator, watch: ReplayDetector):
        self.peer = peer
        self.sought = sought
        self._cipher = authenticator.cipher(key)
        self._refusals = authenticator.refusals
        self._watch = watch
        self.entries: list[StreamEntry] | None = None
        self.round_bytes = 0
        self.begin(sought.low)

    def begin(self, round: int) -> None:
        """Read from the beginning of this round."""
        self.after = before(round)
        self.round = -1
        self.entries = None

    def seek(self, sought: RoundQuery) -> None:
        """Change the requested range. A partly received round within the new range is kept."""
        self.sought = sought
        high = self.round if sought.high is None else sought.high
        if not self.entries or not sought.low <= self.round <= high:
            self.begin(sought.low)

    def take(
        self, item_id: bytes, header: Buffer, payload: Buffer, count: Buffer, bounds: RoundLimits
    ) -> PostedRound | None:
        """Check and add the next entry, and return the round if this entry completes it.

        A round that exceeds the bounds is returned immediately, without entries.
        """
        round, number = place_of(item_id)
        opened: tuple[Buffer, Buffer] | str = (header, payload) if number else "malformed"
        if self._cipher is not None and number:
            opened = self._watch.open(self._cipher, stamp(round, number), header, payload, count)
        if isinstance(opened, str):
            self._refusals.note(self.peer, opened, f"an entry of round {round} on its board")
            return self._add(item_id, None, bounds)
        header, payload = opened
        entry = StreamEntry(self.peer, self.sought.incarnation, number, True, bytes(header), payload)
        posted = self._add(item_id, entry, bounds)
        if posted is not None and posted.entries is not None and number < END:
            self._refusals.note(self.peer, "oversized", f"round {round} on its board")
        return posted

    def _add(self, item_id: bytes, entry: StreamEntry | None, bounds: RoundLimits) -> PostedRound | None:
        self.after = item_id
        round, number = place_of(item_id)
        high = self.sought.high
        if high is not None and round > high:
            return PostedRound(round, None)
        if round != self.round:
            self.round = round
            self.entries = []
            self.round_bytes = 0
        entries = self.entries
        if entries is None or entry is None or number not in (len(entries) + 1, END + len(entries)):
            self.entries = None
            return None
        if number < END:
            entries.append(entry)
            self.round_bytes += len(entry.header) + len(entry.payload)
            if bounds.allow(entries, self.round_bytes):
                return None
            entries = []
        self.entries = None
        return PostedRound(round, entries)


def before(round: int) -> bytes:
    """Return the ID that precedes all entries of a round."""
    return b"%d-18446744073709551615" % (round - 1) if round else b"0-0"


def stamp(round: int, number: int) -> int:
    """Pack a round and an entry number into the 64-bit number that the cipher authenticates."""
    return (round << 16) + number


def place_of(item_id: bytes) -> tuple[int, int]:
    """Parse an ID into round and entry number; the number is 0 if the ID is out of range. Raises ValueError."""
    round, _, number = item_id.partition(b"-")
    found = int(round), int(number)
    return found if found[0] < MAX_ROUND and found[1] < 2 * END else (found[0], 0)


def newest_round(sought: RoundQuery, last_id: Callable[[bytes, bytes], bytes | None]) -> int | None:
    """Return the latest round in the requested range that has an end marker, or None.

    Args:
        last_id: returns the ID of the last entry between two IDs (the higher one first), or None.
    """
    low, last = b"%d-%d" % (sought.low, END), b"+" if sought.high is None else b"%d" % sought.high
    for _ in range(CHOICES):
        item_id = last_id(last, low)
        if item_id is None:
            return None
        round, number = place_of(item_id)
        if number >= END:
            return round
        if round <= sought.low:
            return None
        # This round is still being written, or its write was interrupted.
        last = b"%d" % (round - 1)
    return None


class BoardReader:
    """Reads the boards on one server over a dedicated connection, which opens on first use.

    Args:
        client: a connected client.
        name: the server's name, for error messages.
        busy, authenticator: as in `peers.bus.redis.client.OutboxReader`.

    Attributes:
        received_bytes: payload and header bytes so far.
    """

    def __init__(self, client: redis.Redis, name: str, busy: BusyTimer, authenticator: Authenticator):
        self._client = client
        self.name = name
        self._busy = busy
        self._authenticator = authenticator
        self._watch = ReplayDetector()
        self.received_bytes = 0
        self._lock = threading.Lock()
        self._link: Connection | None = None
        self._boards: dict[bytes, BoardCursor] = {}
        # Whether a reply is pending, and its request if `expect` sent it.
        self._is_asked = False
        self._expected: Mapping[str, tuple[int, RoundQuery]] | None = None

    def look(
        self,
        boards: Mapping[str, tuple[int, RoundQuery]],
        timeout_s: float,
        bounds: RoundLimits,
        reads_on: bool = True,
    ) -> dict[int, PostedRound]:
        """See `peers.bus.interface.Bus.look`.

        Args:
            boards: the peer and requested range, by the board's key.
            bounds: a larger round is returned without entries.
        """
        deadline = time.monotonic() + timeout_s
        with self._reading():
            is_expected = boards == self._expected
            link = self._prepare(boards, bounds, is_new=not is_expected)
            while True:
                left_s = max(0.0, deadline - time.monotonic())
                if not self._is_asked:
                    self._ask(link, bounds, left_s)
                rounds, has_news = self._read(link, bounds)
                if rounds or not left_s and not (has_news and reads_on) and not is_expected:
                    return rounds
                # The prefetch request may have timed out before the round was posted.
                is_expected = False

    def expect(self, boards: Mapping[str, tuple[int, RoundQuery]], bounds: RoundLimits) -> None:
        """See `peers.bus.interface.Bus.expect`. See `look` for the arguments."""
        if self._link is None:
            # Connecting takes longer than prefetching saves, and the server may be down.
            return
        with self._reading():
            self._ask(self._prepare(boards, bounds, is_new=True), bounds, BLOCK_S)
            self._expected = boards

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Hold the lock, and convert errors to BusError. After an error the next call reconnects."""
        with self._lock, as_bus_errors(self._client, self.name, self.close):
            yield

    def _prepare(self, boards: Mapping[str, tuple[int, RoundQuery]], bounds: RoundLimits, is_new: bool) -> Connection:
        """Select these boards for reading, and return the connection.

        Args:
            is_new: whether a pending reply belongs to a different request.
        """
        self._boards = {key.encode(): self._board(key, *one) for key, one in boards.items()}
        self._expected = None
        if is_new and self._is_asked:
            self.close()
        if self._link is None:
            self._link = open_reading_link(self._client, bounds.entry_bytes, self._busy)
        if not self._is_asked:
            self._choose(self._link)
        return self._link

    def _board(self, key: str, peer: int, sought: RoundQuery) -> BoardCursor:
        board = self._boards.get(key.encode())
        if board is None:
            return BoardCursor(key, peer, sought, self._authenticator, self._watch)
        board.seek(sought)
        return board

    def _choose(self, link: Connection) -> None:
        """Move each cursor that requests a range of rounds to the latest complete round in that range, if any."""
        for key, board in self._boards.items():

            def last_id(high: bytes, low: bytes, key: bytes = key) -> bytes | None:
                link.send_small(command(b"XREVRANGE", key, high, low, b"COUNT", b"1"))
                answer = answer_of(link)
                if not answer:
                    return None
                item_id, fields = answer[0]
                self.received_bytes += sum(map(len, read_fields(fields)[:2]))
                return bytes(item_id)

            round = newest_round(board.sought, last_id) if _is_range(board.sought) else None
            if round is not None and round != board.round:
                board.begin(round)

    def _ask(self, link: Connection, bounds: RoundLimits, timeout_s: float) -> None:
        """Send an XREAD that blocks for up to `timeout_s`."""
        count = max(2, REPLY_BYTES // bounds.entry_bytes)
        block = (b"BLOCK", b"%d" % max(1, int(1000 * min(timeout_s, BLOCK_S)))) if timeout_s > 0 else ()
        cursors = [board.after for board in self._boards.values()]
        link.send_small(command(b"XREAD", b"COUNT", b"%d" % count, *block, b"STREAMS", *self._boards, *cursors))
        self._is_asked = True

    def _read(self, link: Connection, bounds: RoundLimits) -> tuple[dict[int, PostedRound], bool]:
        """Read one reply. Return each peer's latest completed round, and whether any entry arrived."""
        rounds: dict[int, PostedRound] = {}
        answer = answer_of(link)
        self._is_asked = False
        for key, items in answer or ():
            board = self._boards.get(bytes(key))
            if board is None:
                # This board was deselected after the request was sent.
                continue
            for item_id, fields in items:
                header, payload, count = read_fields(fields)
                self.received_bytes += len(header) + len(payload)
                posted = board.take(bytes(item_id), header, payload, count, bounds)
                if posted is not None and (posted.entries is not None or board.peer not in rounds):
                    rounds[board.peer] = posted
                    if not _is_range(board.sought) or posted.entries is None:
                        break
        return rounds, bool(answer)

    def close(self) -> None:
        """Close the connection. The next `look` reconnects."""
        link, self._link, self._is_asked = self._link, None, False
        if link is not None:
            link.close()


def _is_range(sought: RoundQuery) -> bool:
    return sought.high is None or sought.high > sought.low
