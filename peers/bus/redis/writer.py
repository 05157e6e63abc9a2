"""Writes this worker's streams, boards and state to its own node's Redis.

An entry's stream ID is its sequence number, so Redis rejects duplicates and publishing is idempotent. XADD uses a
zero-copy connection of `peers.bus.redis.resp`. With a run key every entry is encrypted, and has a third field `s` with
the nonce counter (`peers.bus.redis.cipher`).
"""

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import redis

from peers.bus.busy import BusyTimer
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.board import number_entries, pack_entry_number
from peers.bus.redis.chunks import chunk_id, chunk_number
from peers.bus.redis.client import open_link, parse_sequence
from peers.bus.redis.keys import KEY_TTL_S, Keys
from peers.bus.redis.own_node import OwnNode
from peers.bus.redis.resp import Connection, ReplyError, encode_bulks
from peers.bus.traffic import Traffic, state_bytes
from peers.errors import LeaseExpiredError
from peers.types import Buffer

# How many bytes to buffer for one system call while more entries are being produced.
SEND_BYTES = 1024 * 1024
# How many bytes may await Redis's acknowledgement. They are kept for a retry, as copies if encoded or encrypted.
MAX_PENDING_BYTES = 16 * 1024 * 1024
# The MAXLEN of a board of chunks, which is deleted as a whole.
UNTRIMMED = 2**31 - 1
# The prefix of the error when Redis rejects a whole transaction.
EXECABORT_PREFIX = "EXECABORT Transaction discarded because of: "

# The stream ID, the number that the cipher authenticates, header, payload, and the stream's MAXLEN.
NumberedEntry = tuple[bytes, int, bytes, Buffer, int]


class Writer:
    """Writes under this worker's keys; see `peers.bus.interface.Bus`. Thread-safe.

    Args:
        authenticator: encrypts the entries.

    Attributes:
        traffic: counts the headers and payloads, including states.
        busy: entered from the first byte sent to the last reply.
        previous_streams: those of this worker's previous incarnation, which expire soon.
    """

    def __init__(self, node: OwnNode, keys: Keys, incarnation: str, authenticator: Authenticator):
        self.traffic = Traffic()
        self.busy = BusyTimer()
        self.previous_streams: Sequence[str] = ()
        self._node = node
        self._keys = keys
        self._worker = node.worker
        self._incarnation = incarnation
        self._authenticator = authenticator
        # The connection for vectors, opened at the first append.
        self._link: Connection | None = None
        self._max_entries = self._min_entries = 1024
        # By stream: the number of the latest entry written, and of the latest that Redis has acknowledged.
        self._sequences: dict[str, int] = {}
        self._kept: dict[str, int] = {}
        # By board: the entry count of each retained round, and the latest round.
        self._round_entry_counts: dict[str, dict[int, int]] = {}
        self._posted: dict[str, int] = {}
        # The boards of chunks. They are deleted in every round, and stay registered.
        self._chunk_boards: frozenset[str] = frozenset()
        # By key: the TTL in seconds, for keys that must outlive the default.
        self._custom_ttls_s: dict[str, int] = {}
        # Numbers must reach Redis in order, whichever thread publishes.
        self._append_lock = threading.Lock()
        node.make_room = self.make_room

    @property
    def sequence(self) -> int:
        """Number of the newest entry of the outbox."""
        return self._sequences.get(self._keys.out(self._worker, self._incarnation), 0)

    def configure(self, max_entries: int, least_entries: int) -> None:
        """Set how many entries a stream retains normally, and when Redis is full."""
        self._max_entries = max_entries
        self._min_entries = least_entries

    def key_ttls_s(self) -> dict[str, int]:
        """Return the TTL in seconds of every key written so far."""
        names = self._keys.incarnation(self._worker), self._keys.state(self._worker, self._incarnation)
        default_ttls_s = dict.fromkeys([*names, *self._sequences.copy(), *self._posted.copy()], KEY_TTL_S)
        return default_ttls_s | self._custom_ttls_s

    def retain_board(self, board: str, seconds: float) -> None:
        names = self._keys.board(self._worker, self._incarnation, board), self._keys.incarnation(self._worker)
        self._custom_ttls_s = self._custom_ttls_s | dict.fromkeys(names, max(KEY_TTL_S, int(seconds)))
        pipeline = self._node.client.pipeline(transaction=False)
        for name in names:
            pipeline.expire(name, self._custom_ttls_s[name])
        self._node.with_retries(pipeline.execute, "keep a board")

    def put_finish_mark(self, note: bytes, seconds: float) -> None:
        key = self._keys.finished(self._worker)
        client = self._node.client
        if not note:
            self._node.with_retries(lambda: client.delete(key), "delete its finish mark")
            return
        # The next incarnation expires the listed boards, so omit the boards that `retain_board` has retained.
        incarnation_value = " ".join((self._incarnation, *(self._posted.keys() - self._custom_ttls_s.keys())))
        value = bytes(self._authenticator.encrypt_field(key, "", note))

        def write() -> None:
            client.set(self._keys.incarnation(self._worker), incarnation_value, ex=KEY_TTL_S)
            client.set(key, value, ex=max(KEY_TTL_S, int(seconds)))

        self._node.with_retries(write, "write its finish mark")

    def put_mark(self, name: str, content: bytes, seconds: float, may_replace: bool = True) -> None:
        key = self._keys.finished(self._worker, name)
        value = bytes(self._authenticator.encrypt_field(key, "", content))
        self._node.with_retries(
            lambda: self._node.client.set(key, value, ex=int(seconds), nx=not may_replace), f"leave its {name}"
        )

    def publish(self, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        self._append_next(self._keys.out(self._worker, self._incarnation), entries)

    def trim(self, sequence: int) -> None:
        key = self._keys.out(self._worker, self._incarnation)
        with self._append_lock:
            # The latest entry shows that Redis has lost nothing.
            kept = max(1, self.sequence - sequence)
            self._node.with_retries(lambda: self._node.client.xtrim(key, kept, approximate=False), "trim its outbox")

    def send(self, peer: int, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        self._append_next(self._keys.direct(self._worker, self._incarnation, peer), entries)

    def post(self, round: int, entries: Iterable[tuple[bytes, Buffer]], kept: int, board: str = "") -> None:
        key = self._keys.board(self._worker, self._incarnation, board)
        with self._append_lock:
            newest = self._posted.get(key)
            if newest is None:
                self._register(key)
            if newest is None or round > newest:
                counts = self._round_entry_counts.setdefault(key, {})
                self._append(key, _round_entries(round, entries, kept, counts), is_new=newest is None, is_round=True)
                self._posted[key] = self._kept[key] = round

    def put_chunks(self, round: int, chunks: Sequence[tuple[int, bytes, Buffer]], board: str) -> None:
        key = self._keys.board(self._worker, self._incarnation, board)
        entries = [
            (chunk_id(round, chunk), chunk_number(round, chunk), header, payload, UNTRIMMED)
            for chunk, header, payload in chunks
        ]
        with self._append_lock:
            is_new = key not in self._posted
            if key not in self._chunk_boards:
                self._register(key)
                self._chunk_boards |= {key}
            self._round_entry_counts.setdefault(key, {})
            self._append(key, entries, is_new)
            self._posted[key] = round

    def _register(self, key: str) -> None:
        """Register a board before writing to it, so that the next incarnation can find it."""
        name = self._keys.incarnation(self._worker)
        value = self.incarnation_value(key)
        self._node.with_retries(lambda: self._node.client.set(name, value, ex=KEY_TTL_S), "publish")

    def delete_board(self, board: str = "") -> None:
        key = self._keys.board(self._worker, self._incarnation, board)
        with self._append_lock:
            # A board whose only post failed may still hold some entries.
            if self._round_entry_counts.pop(key, None) is not None:
                self._posted.pop(key, None)
                self._kept.pop(key, None)
                self._node.with_retries(lambda: self._node.client.delete(key), "delete a board")

    def _append_next(self, key: str, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        def stamped() -> Iterator[NumberedEntry]:
            for header, payload in entries:
                number = self._sequences[key] = self._sequences[key] + 1
                yield b"%d-0" % number, number, header, payload, self._max_entries

        with self._append_lock:
            is_new = self._sequences.setdefault(key, 0) == 0
            self._append(key, stamped(), is_new)
            self._kept[key] = self._sequences[key]

    def _append(self, key: str, entries: Iterable[NumberedEntry], is_new: bool, is_round: bool = False) -> None:
        """Send pipelined XADDs with explicit IDs. Redis rejects an ID that the stream already has.

        Args:
            is_round: whether the entries are one round of a board. A small round is then written as one transaction.
        """
        name = key.encode()
        cipher = self._authenticator.cipher(key)
        batch = CommandBatch()
        try:
            for item_id, number, header, payload, max_length in entries:
                if batch.total_bytes >= MAX_PENDING_BYTES:
                    self._node.with_retries(partial(self._deliver, key, batch, is_last=True), "publish")
                    batch = CommandBatch()
                    is_round = False
                self.traffic.add(len(header) + len(payload))
                nonce_counter = None
                if cipher is not None:
                    header, payload, nonce_counter = cipher.entry(number, header, payload)
                batch.add_entry(
                    encode_xadd(name, max_length, cipher is not None), item_id, header, payload, nonce_counter
                )
                if batch.waiting_bytes >= SEND_BYTES:
                    self._node.with_retries(
                        partial(self._deliver, key, batch, is_last=False), "publish", is_answered=False
                    )
            if is_new:
                batch.add(b"*3\r\n" + encode_bulks(b"EXPIRE", name, b"%d" % KEY_TTL_S), b":1\r\n")
            if is_round and not batch.sent:
                batch.wrap_in_transaction()
            self._node.with_retries(lambda: self._deliver(key, batch, is_last=True), "publish")
        except BaseException:
            # Replies may still be pending.
            self.hang_up()
            raise

    def _deliver(self, key: str, batch: CommandBatch, is_last: bool) -> None:
        """Send the unsent entries, and after the last one wait for the replies. Raises LeaseExpiredError."""
        replies: list[Any] = []
        with self.busy:
            try:
                if self._link is None:
                    batch.sent = 0
                    self._check_retained(key)
                    self._link = open_link(self._node.client, 64 * 1024)
                self._link.send(batch.pieces[batch.sent :])
                batch.sent = len(batch.pieces)
                batch.waiting_bytes = 0
                # Parse the replies individually only if they differ from the expected bytes.
                if is_last and not self._link.expect(b"".join(batch.answers)):
                    replies = batch.results([self._link.read() for _ in batch.answers])
            except OSError as error:
                self.hang_up()
                raise redis.ConnectionError(f"{type(error).__name__}: {error}") from None
        refused = None
        for reply in replies:
            if isinstance(reply, ReplyError) and "equal or smaller" not in str(reply):
                refused = refused or str(reply)
            elif refused and not isinstance(reply, ReplyError | int):
                # Redis rejected an earlier entry, and can never accept it now that it has a later ID.
                raise LeaseExpiredError(
                    f"the Redis of worker {self._worker} accepted an entry after refusing an earlier one ({refused})"
                )
        if refused:
            # The retry resends everything and resolves the host again: this server may have become a replica.
            self.hang_up()
            raise redis.ResponseError(refused)

    def incarnation_value(self, *new_boards: str) -> str:
        """Return this incarnation and the keys of its boards, whose names the next incarnation cannot derive."""
        boards = dict.fromkeys([*self._posted.copy(), *self._chunk_boards, *new_boards])
        return " ".join((self._incarnation, *boards))

    def hang_up(self) -> None:
        """Close the connection for vectors; the next append opens another."""
        if self._link is not None:
            self._link.close()
            self._link = None

    def check_all_retained(self) -> None:
        """Check that Redis still has the entries of every stream and board; see `_check_retained`."""
        for key in self._kept.copy():
            self._check_retained(key)

    def _check_retained(self, key: str) -> None:
        """Check after an outage that Redis still has the published entries; a peer would wait forever for lost ones.

        Raises:
            LeaseExpiredError: Redis has lost them, so this worker must join again with a peer's state.
        """
        acknowledged = self._kept.get(key, 0)
        if not acknowledged:
            return
        newest = self._node.client.xrevrange(key, count=1)
        if key not in self._kept:
            # The board has been deleted meanwhile.
            return
        if not newest or parse_sequence(newest[0][0]) < acknowledged:
            self.check_writable()
            raise LeaseExpiredError(
                f"the Redis of worker {self._worker} has lost entries that this worker had published"
            )

    def check_writable(self) -> None:
        """Raise the server's error if it is read-only: a replica may merely lag behind its primary."""
        self._node.client.expire(self._keys.incarnation(self._worker), KEY_TTL_S)

    def make_room(self) -> None:
        """Free memory in a full Redis: keep only the entries that peers may still need, and none for replay."""
        if self._max_entries == self._min_entries:
            return
        min_entries = self._min_entries
        names = *self.previous_streams, *self._sequences.copy()
        trimmed = sum(self._node.client.xtrim(name, min_entries, approximate=False) for name in names)
        self._max_entries = min_entries
        self._node.log(f"own Redis is full: discarded {trimmed} older entries that were kept for restarted workers")

    def put_state(self, fields: Mapping[str, Buffer]) -> None:
        key = self._keys.state(self._worker, self._incarnation)

        def put() -> None:
            pipeline = self._node.client.pipeline(transaction=False)
            for name, value in fields.items():
                pipeline.hset(key, name, self._authenticator.encrypt_field(key, name, value))
            pipeline.expire(key, KEY_TTL_S)
            pipeline.execute()

        self._node.with_retries(put, "store its state")
        self.traffic.add(state_bytes(fields))

    def delete_state(self, names: Sequence[str]) -> None:
        if names:
            key = self._keys.state(self._worker, self._incarnation)
            self._node.with_retries(lambda: self._node.client.hdel(key, *names), "delete a shared state")


def _round_entries(
    round: int, entries: Iterable[tuple[bytes, Buffer]], kept_rounds: int, counts: dict[int, int]
) -> Iterator[NumberedEntry]:
    """Yield the entries of a board's round, each with the MAXLEN that retains the last `kept_rounds` rounds.

    Args:
        kept_rounds: this round and the `kept_rounds` - 1 round numbers before it are retained.
        counts: the board's entry count for each round, updated in place. MINID would make this unnecessary, but needs
            Redis 6.2.
    """
    for old in [number for number in counts if number <= round - kept_rounds]:
        del counts[old]
    counts[round] = 0
    for number, header, payload in number_entries(round, entries):
        counts[round] += 1
        yield b"%d-%d" % (round, number), pack_entry_number(round, number), header, payload, sum(counts.values())


def encode_xadd(name: bytes, kept: int, is_encrypted: bool) -> bytes:
    """Encode the start of an XADD command, up to the ID.

    Args:
        kept: how many entries stay in the stream, this one included.
    """
    word_count = 11 if is_encrypted else 9
    return b"*%d\r\n" % word_count + encode_bulks(b"XADD", name, b"MAXLEN", b"%d" % kept)


class CommandBatch:
    """The encoded commands of one publish call, kept for a retry until all are acknowledged.

    Attributes:
        answers: the expected replies if Redis accepts every command.
    """

    def __init__(self) -> None:
        self.pieces: list[Buffer] = []
        self.answers: list[bytes] = []
        self.sent = self.waiting_bytes = self.total_bytes = 0
        self._is_transaction = False

    def add_entry(self, prefix: bytes, item_id: bytes, header: bytes, payload: Buffer, count: bytes | None) -> None:
        """Add an entry of a stream.

        Args:
            prefix: the result of `encode_xadd`.
        """
        id_text = encode_bulks(item_id)
        with_count = b"" if count is None else encode_bulks(b"s", count)
        head = b"%b%b$1\r\nh\r\n$%d\r\n%b\r\n%b$1\r\nd\r\n$%d\r\n"
        self.add(head % (prefix, id_text, len(header), header, with_count, len(payload)), id_text, payload, b"\r\n")

    def add(self, head: bytes, answer: bytes, *rest: Buffer) -> None:
        self.pieces += (head, *rest)
        self.answers.append(answer)
        size_bytes = len(head) + sum(map(len, rest))
        self.waiting_bytes += size_bytes
        self.total_bytes += size_bytes

    def wrap_in_transaction(self) -> None:
        """Wrap all commands in one transaction, so that a blocked reader gets all entries in one reply."""
        count = len(self.answers)
        self.pieces = [b"*1\r\n$5\r\nMULTI\r\n", *self.pieces, b"*1\r\n$4\r\nEXEC\r\n"]
        self.answers = [b"+OK\r\n", *[b"+QUEUED\r\n"] * count, b"*%d\r\n" % count + b"".join(self.answers)]
        self._is_transaction = True

    def results(self, answers: list[Any]) -> list[Any]:
        """Extract the commands' results from the replies; a single error if Redis aborted the transaction."""
        *earlier, last = answers
        if not self._is_transaction:
            return answers
        if isinstance(last, list):
            return last
        reason = ReplyError(str(last).removeprefix(EXECABORT_PREFIX))
        return [next((reply for reply in earlier if isinstance(reply, ReplyError)), reason)]
