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

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from peers.bus.busy import BusyTimer
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.cipher import ReplayDetector
from peers.bus.redis.client import (
    BLOCK_S,
    REPLY_BYTES,
    ReplySize,
    as_bus_errors,
    open_reading_link,
    read_fields,
    read_reply,
)
from peers.bus.redis.node_client import NodeClient
from peers.bus.redis.resp import Connection, command
from peers.types import Buffer, PostedRound, RoundQuery, StreamEntry
from peers.wire.header import MAX_HEADER_BYTES

# The offset of a round's end marker. Entry numbers are smaller.
END_MARKER = 1 << 15
MAX_ENTRIES = END_MARKER - 1
MAX_ROUND = 1 << 48
# How many incomplete rounds the search for the latest complete one may skip.
MAX_SKIPPED_ROUNDS = 16


def number_entries(round: int, entries: Iterable[tuple[bytes, Buffer]]) -> Iterator[tuple[int, bytes, Buffer]]:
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
    yield END_MARKER + count, b"", b""


class RoundLimits(NamedTuple):
    """Size limits for one round of a board.

    Attributes:
        entries: the number of entries.
        entry_bytes: the payload of one entry.
    """

    entries: int
    entry_bytes: int

    def allow(self, entries: list[StreamEntry]) -> bool:
        """Whether these entries are within the limits. All but the last one have been checked before."""
        newest = entries[-1]
        entry_bytes = len(newest.header) + len(newest.payload)
        return entry_bytes <= MAX_HEADER_BYTES + self.entry_bytes and len(entries) <= self.entries


class BoardCursor:
    """The read state of one board: the requested range, and the entries of the incomplete round.

    Args:
        peer: the worker that writes it.
        sought: as in `peers.bus.interface.Bus.poll_rounds`.
        authenticator: decrypts the entries, and counts the rejected ones.
        watch: the reader's replay detector.

    Attributes:
        after: the next XREAD requests the entries after this ID.
        round, entries: the round being read (-1 before the first) and its entries (None if one is missing).
    """

    __slots__ = ("peer", "sought", "after", "round", "entries", "_cipher", "_refusals", "_watch")

    def __init__(self, key: str, peer: int, sought: RoundQuery, authenticator: Authenticator, watch: ReplayDetector):
        self.peer = peer
        self.sought = sought
        self._cipher = authenticator.cipher(key)
        self._refusals = authenticator.refusals
        self._watch = watch
        self.entries: list[StreamEntry] | None = None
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
        self, item_id: bytes, header: Buffer, payload: Buffer, count: Buffer, limits: RoundLimits
    ) -> PostedRound | None:
        """Check and add the next entry, and return the round if this entry completes it.

        A round that exceeds the bounds is returned immediately, without entries.
        """
        entry = self.open(item_id, header, payload, count)
        posted = self._add(item_id, entry, limits)
        if posted is not None and posted.entries is not None and entry is not None and entry.sequence < END_MARKER:
            self._refusals.note(self.peer, "oversized", f"round {posted.round} on its board")
        return posted

    def open(self, item_id: bytes, header: Buffer, payload: Buffer, count: Buffer) -> StreamEntry | None:
        """Check and decrypt an entry, whose sequence is its number in its round; None if it is rejected."""
        round, number = parse_entry_id(item_id)
        opened: tuple[Buffer, Buffer] | str = (header, payload) if number else "malformed"
        if self._cipher is not None and number:
            opened = self._watch.open(self._cipher, pack_entry_number(round, number), header, payload, count)
        if isinstance(opened, str):
            self._refusals.note(self.peer, opened, f"an entry of round {round} on its board")
            return None
        return StreamEntry(self.peer, self.sought.incarnation, number, True, bytes(opened[0]), opened[1])

    def _add(self, item_id: bytes, entry: StreamEntry | None, limits: RoundLimits) -> PostedRound | None:
        self.after = item_id
        round, number = parse_entry_id(item_id)
        high = self.sought.high
        if high is not None and round > high:
            return PostedRound(round, None)
        if round != self.round:
            self.round = round
            self.entries = []
        entries = self.entries
        if entries is None or entry is None or number not in (len(entries) + 1, END_MARKER + len(entries)):
            self.entries = None
            return None
        if number < END_MARKER:
            entries.append(entry)
            if limits.allow(entries):
                return None
            entries = []
        self.entries = None
        return PostedRound(round, entries)


def before(round: int) -> bytes:
    """Return the ID that precedes all entries of a round."""
    return b"%d-18446744073709551615" % (round - 1) if round else b"0-0"


def pack_entry_number(round: int, number: int) -> int:
    """Pack a round and an entry number into the 64-bit number that the cipher authenticates."""
    return (round << 16) + number


def parse_entry_id(item_id: bytes) -> tuple[int, int]:
    """Parse an ID into round and entry number; the number is 0 if the ID is out of range. Raises ValueError."""
    round, _, number = item_id.partition(b"-")
    parsed = int(round), int(number)
    return parsed if parsed[0] < MAX_ROUND and parsed[1] < 2 * END_MARKER else (parsed[0], 0)


def newest_round(sought: RoundQuery, last_id: Callable[[bytes, bytes], bytes | None]) -> int | None:
    """Return the latest round in the requested range that has an end marker, or None.

    Args:
        last_id: returns the ID of the last entry between two IDs (the higher one first), or None.
    """
    low, last = b"%d-%d" % (sought.low, END_MARKER), b"+" if sought.high is None else b"%d" % sought.high
    for _ in range(MAX_SKIPPED_ROUNDS):
        item_id = last_id(last, low)
        if item_id is None:
            return None
        round, number = parse_entry_id(item_id)
        if number >= END_MARKER:
            return round
        if round <= sought.low:
            return None
        # This round is still being written, or its write was interrupted.
        last = b"%d" % (round - 1)
    return None


class BoardReader:
    """Reads the boards on one server over a dedicated connection, which opens on first use.

    Args:
        name: the server's name, for error messages.
        busy, authenticator: as in `peers.bus.redis.client.OutboxReader`.

    Attributes:
        received_bytes: payload and header bytes so far.
    """

    def __init__(self, client: NodeClient, name: str, busy: BusyTimer, authenticator: Authenticator):
        self._client = client
        self.name = name
        self._busy = busy
        self._authenticator = authenticator
        self._watch = ReplayDetector()
        self.received_bytes = 0
        self._lock = threading.Lock()
        self._link: Connection | None = None
        self._size = ReplySize(client)
        self._cursors: dict[bytes, BoardCursor] = {}
        # Whether a reply is pending, and its request if `prefetch_rounds` sent it.
        self._is_reply_pending = False
        self._prefetch_request: Mapping[str, tuple[int, RoundQuery]] | None = None

    def poll_rounds(
        self,
        boards: Mapping[str, tuple[int, RoundQuery]],
        timeout_s: float,
        limits: RoundLimits,
        reads_on: bool = True,
    ) -> dict[int, PostedRound]:
        """See `peers.bus.interface.Bus.poll_rounds`.

        Args:
            boards: the peer and requested range, by the board's key.
            limits: a larger round is returned without entries.
        """
        deadline = time.monotonic() + timeout_s
        with self._reading():
            is_prefetched = boards == self._prefetch_request
            link = self._prepare(boards, limits, is_new=not is_prefetched)
            while True:
                left_s = max(0.0, deadline - time.monotonic())
                if not self._is_reply_pending:
                    self._send_xread(link, limits, left_s)
                rounds, has_entries = self._read(link, limits)
                if rounds or (not left_s and not (has_entries and reads_on) and not is_prefetched):
                    return rounds
                # The prefetch request may have timed out before the round was posted.
                is_prefetched = False

    def prefetch_rounds(self, boards: Mapping[str, tuple[int, RoundQuery]], limits: RoundLimits) -> None:
        """See `peers.bus.interface.Bus.prefetch_rounds`. See `poll_rounds` for the arguments."""
        if self._link is None:
            # Connecting takes longer than prefetching saves, and the server may be down.
            return
        with self._reading():
            self._send_xread(self._prepare(boards, limits, is_new=True), limits, BLOCK_S)
            self._prefetch_request = boards

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Hold the lock, and convert errors to BusError. After an error the next call reconnects."""
        with self._lock, as_bus_errors(self._client, self.name, self.close):
            yield

    def _prepare(self, boards: Mapping[str, tuple[int, RoundQuery]], limits: RoundLimits, is_new: bool) -> Connection:
        """Select these boards for reading, and return the connection.

        Args:
            is_new: whether a pending reply belongs to a different request.
        """
        self._cursors = {key.encode(): self._cursor_for(key, *one) for key, one in boards.items()}
        self._prefetch_request = None
        if is_new and self._is_reply_pending:
            self.close()
        if self._link is None:
            self._link = open_reading_link(self._client, limits.entry_bytes, self._busy)
        if not self._is_reply_pending:
            self._choose(self._link)
        return self._link

    def _cursor_for(self, key: str, peer: int, sought: RoundQuery) -> BoardCursor:
        board = self._cursors.get(key.encode())
        if board is None:
            return BoardCursor(key, peer, sought, self._authenticator, self._watch)
        board.seek(sought)
        return board

    def _choose(self, link: Connection) -> None:
        """Move each cursor that requests a range of rounds to the latest complete round in that range, if any."""
        for key, board in self._cursors.items():

            def last_id(high: bytes, low: bytes, key: bytes = key) -> bytes | None:
                link.send_small(command(b"XREVRANGE", key, high, low, b"COUNT", b"1"))
                reply = read_reply(link)
                if not reply:
                    return None
                item_id, fields = reply[0]
                # An idle board is polled again and again, which must not look like a transfer.
                if parse_entry_id(bytes(item_id))[1] < END_MARKER:
                    self.received_bytes += sum(map(len, read_fields(fields)[:2]))
                return bytes(item_id)

            round = newest_round(board.sought, last_id) if _is_range(board.sought) else None
            if round is not None and round != board.round:
                board.begin(round)

    def _send_xread(self, link: Connection, limits: RoundLimits, timeout_s: float) -> None:
        """Send an XREAD that blocks for up to `timeout_s`."""
        # A large reply ends with the round, because entries of the next one would be discarded.
        left = 1 + limits.entries - max(len(board.entries or ()) for board in self._cursors.values())
        fitting = self._size.limit_bytes // (len(self._cursors) * limits.entry_bytes)
        count = max(2, REPLY_BYTES // limits.entry_bytes, min(left, fitting))
        block = (b"BLOCK", b"%d" % max(1, int(1000 * min(timeout_s, BLOCK_S)))) if timeout_s > 0 else ()
        cursors = [board.after for board in self._cursors.values()]
        self._size.asked_s = time.monotonic()
        link.send_small(command(b"XREAD", b"COUNT", b"%d" % count, *block, b"STREAMS", *self._cursors, *cursors))
        self._is_reply_pending = True

    def _read(self, link: Connection, limits: RoundLimits) -> tuple[dict[int, PostedRound], bool]:
        """Read one reply. Return each peer's latest completed round, and whether any entry arrived."""
        rounds: dict[int, PostedRound] = {}
        reply = read_reply(link)
        self._is_reply_pending = False
        self._size.note_reply(sum(len(read_fields(fields)[1]) for _, items in reply or () for _, fields in items))
        for key, items in reply or ():
            board = self._cursors.get(bytes(key))
            if board is None:
                # This board was deselected after the request was sent.
                continue
            for item_id, fields in items:
                header, payload, nonce_counter = read_fields(fields)
                self.received_bytes += len(header) + len(payload)
                posted = board.take(bytes(item_id), header, payload, nonce_counter, limits)
                if posted is not None and (posted.entries is not None or board.peer not in rounds):
                    rounds[board.peer] = posted
                    if not _is_range(board.sought) or posted.entries is None:
                        break
        return rounds, bool(reply)

    def close(self) -> None:
        """Close the connection. The next `poll_rounds` reconnects."""
        link, self._link, self._is_reply_pending = self._link, None, False
        self._size.limit_bytes = REPLY_BYTES
        if link is not None:
            link.close()


def _is_range(sought: RoundQuery) -> bool:
    return sought.high is None or sought.high > sought.low
