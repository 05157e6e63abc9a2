"""The bus in one process: the same contract as Redis, with encoded bytes and no server."""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from peers.bus.traffic import Traffic, state_bytes
from peers.errors import BusError, DuplicateError
from peers.types import Buffer, ChunkQuery, Lease, PostedRound, RoundEntry, RoundQuery, StreamEntry

TO_ALL = -1


class _Stream:
    def __init__(self) -> None:
        self.entries: deque[tuple[int, bytes, bytes]] = deque()
        self.last = 0


class MemoryHub:
    """The contents of a Redis, for any number of workers in one process.

    Args:
        clock: seconds, monotonic; leases expire by it.
        changed: the condition that guards the contents.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, changed=None):
        self.clock = clock
        self.changed = changed or threading.Condition()
        self.streams: dict[tuple[int, str, int], _Stream] = {}
        self.leases: dict[int, tuple[Lease, float]] = {}
        self.released: dict[int, str] = {}
        self.states: dict[tuple[int, str], dict[str, bytes]] = {}
        # By worker, incarnation and board: the entries of each round.
        self.boards: dict[tuple[int, str, str], dict[int, list[tuple[bytes, bytes]]]] = {}
        # By worker, incarnation and board: the entry of each round and chunk.
        self.chunks: dict[tuple[int, str, str], dict[tuple[int, int], tuple[bytes, bytes]]] = {}
        self.kept: dict[tuple[int, str, str], float] = {}
        self.marks: dict[int, bytes] = {}
        self.named_marks: dict[str, dict[int, bytes]] = {"": self.marks}

    def bus(self, worker: int, peers: tuple[int, ...], incarnation: str = "1") -> MemoryBus:
        return MemoryBus(self, worker, peers, incarnation)


class MemoryBus:
    """One worker's door to a `MemoryHub`; see `peers.bus.interface.Bus`."""

    def __init__(self, hub: MemoryHub, worker: int, peers: tuple[int, ...], incarnation: str):
        self.worker, self.incarnation, self.may_take_over = worker, incarnation, False
        self.unlocated_peers = ()
        self.servers = (tuple(peers),) if peers else ()
        self.received_bytes = self.retries = 0
        self._traffic = Traffic()
        self.count_readers = self._traffic.count_readers
        self.is_stop_requested = False
        self.publish_busy_s = self.read_busy_s = self.slow_read_s = 0.0
        self._hub = hub
        self._peers = tuple(peers)
        self._max_entries = 1 << 20
        self._cursors: dict[int, tuple[str, dict[int, int]]] = {}
        self._is_closed = False
        # How often waits have been ended.
        self._rests = 0

    @property
    def local_peers(self) -> Collection[int]:
        leases = {worker: lease.host for worker, (lease, _) in self._hub.leases.copy().items()}
        return [peer for peer in self._peers if peer in leases and leases[peer] == leases.get(self.worker)]

    @property
    def sent_bytes(self) -> int:
        return self._traffic.sent_bytes

    @property
    def written_bytes(self) -> int:
        return self._traffic.written_bytes

    @property
    def sequence(self) -> int:
        stream = self._hub.streams.get((self.worker, self.incarnation, TO_ALL))
        return stream.last if stream else 0

    def configure(
        self, max_entries: int, entry_bytes: int, least_entries: int | None = None, round_entries: int | None = None
    ) -> None:
        self._max_entries = max_entries

    def publish(self, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        with self.count_readers(sum(peer in self._hub.leases for peer in self._peers)):
            self._append(TO_ALL, entries)

    def trim(self, sequence: int) -> None:
        with self._hub.changed:
            entries = self._hub.streams.get((self.worker, self.incarnation, TO_ALL), _Stream()).entries
            while len(entries) > 1 and entries[0][0] <= sequence:
                entries.popleft()

    def send(self, peer: int, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        self._append(peer, entries)

    def _append(self, channel: int, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        entries = list(entries)
        with self._hub.changed:
            if self._is_closed:
                raise BusError("the bus is closed")
            stream = self._hub.streams.setdefault((self.worker, self.incarnation, channel), _Stream())
            for header, payload in entries:
                stream.last += 1
                stream.entries.append((stream.last, bytes(header), bytes(payload)))
                self._traffic.add(len(header) + len(payload))
                if len(stream.entries) > self._max_entries:
                    stream.entries.popleft()
            self._hub.changed.notify_all()

    def post(self, round: int, entries: Iterable[tuple[bytes, Buffer]], kept: int, board: str = "") -> None:
        posted = [(bytes(header), bytes(payload)) for header, payload in entries]
        with self._hub.changed:
            if self._is_closed:
                raise BusError("the bus is closed")
            rounds = self._hub.boards.setdefault((self.worker, self.incarnation, board), {})
            if round <= max(rounds, default=-1):
                return
            rounds[round] = posted
            for old in [number for number in rounds if number <= round - kept]:
                del rounds[old]
            self._traffic.add(sum(len(header) + len(payload) for header, payload in posted))
            self._hub.changed.notify_all()

    def put_chunks(self, round: int, chunks: Sequence[tuple[int, bytes, Buffer]], board: str) -> None:
        with self._hub.changed:
            if self._is_closed:
                raise BusError("the bus is closed")
            entries = self._hub.chunks.setdefault((self.worker, self.incarnation, board), {})
            for chunk, header, payload in chunks:
                entries[round, chunk] = bytes(header), bytes(payload)
                self._traffic.add(len(header) + len(payload))
            self._hub.changed.notify_all()

    def get_chunks(
        self, round: int, wanted: Sequence[ChunkQuery], entry_bytes: int, wait_s: float, check, check_s=0.02
    ):
        for query in wanted:

            def find(query=query):
                return self._hub.chunks.get(query[:3], {}).get((round, query.chunk))

            deadline = time.monotonic() + wait_s
            while True:
                with self._hub.changed:
                    found = self._hub.changed.wait_for(find, check_s)
                    self.received_bytes += sum(map(len, found or ()))
                if found or time.monotonic() >= deadline:
                    break
                check()
                # As Redis does, answer with the next entry of the stream.
                if any(place > (round, query.chunk) for place in list(self._hub.chunks.get(query[:3], ()))):
                    found = find()
                    break
            yield query, found and StreamEntry(query.peer, query.incarnation, query.chunk, True, *found)

    def retain_board(self, board: str, seconds: float) -> None:
        self._hub.kept[self.worker, self.incarnation, board] = seconds

    def put_finish_mark(self, note: bytes, seconds: float) -> None:
        self._hub.marks[self.worker] = note

    def put_report(self, report: bytes, seconds: float, may_replace: bool = True) -> None:
        pass  # Nobody looks into a process from outside.

    def put_mark(self, name: str, content: bytes, seconds: float) -> None:
        self._hub.named_marks.setdefault(name, {})[self.worker] = content

    def get_marks(self, name: str, of_all_runs: bool = False) -> dict[tuple[str, int], bytes]:
        return {("run", worker): mark for worker, mark in self._hub.named_marks.get(name, {}).copy().items() if mark}

    def get_finish_marks(self) -> dict[int, bytes]:
        return {worker: note for worker, note in self._hub.marks.copy().items() if note}

    def latest_incarnation(self, peer: int) -> str:
        with self._hub.changed:
            lease = self._hub.leases.get(peer)
            return lease[0].incarnation if lease else self._hub.released.get(peer, "")

    def poll_rounds(
        self, queries: Mapping[int, RoundQuery], timeout_s: float, reads_on: bool = True
    ) -> dict[int, PostedRound]:
        with self._hub.changed:
            found: dict[int, PostedRound] = {}
            rests = self._rests

            def see() -> bool:
                found.update((peer, one) for peer in queries if (one := self._newest(peer, queries[peer])) is not None)
                return bool(found) or self._is_closed or self._rests > rests

            self._hub.changed.wait_for(see, timeout_s)
            if self._is_closed:
                raise BusError("the bus is closed")
            return found

    def prefetch_rounds(self, queries: Mapping[int, RoundQuery]) -> None:
        pass

    def stream_round(self, peer: int, query: RoundQuery, after: int | None = None) -> Iterator[RoundEntry]:
        with self._hub.changed:
            if self._is_closed:
                raise BusError("the bus is closed")
            high = query.high if after is None else query.low
            round = max((one for one in self._later(peer, query) if high is None or one <= high), default=None)
        number = after or 0
        # The board may be cleared or trimmed between two entries.
        while round is not None and (entries := self._later(peer, query).get(round)) is not None:
            if number == len(entries):
                yield RoundEntry(round, None)
                return
            header, payload = entries[number]
            number += 1
            # A call within `+=` could switch to another reader's thread.
            size_bytes = len(header) + len(payload)
            self.received_bytes += size_bytes
            yield RoundEntry(round, StreamEntry(peer, query.incarnation, number, True, header, payload))

    def fetch_round(self, peer: int, query: RoundQuery, max_bytes: int) -> PostedRound | None:
        with self._hub.changed:
            if self._is_closed:
                raise BusError("the bus is closed")
            posted = self._newest(peer, query)
        if posted is None or posted.entries is None:
            return None
        round_bytes = sum(len(entry.header) + len(entry.payload) for entry in posted.entries)
        return posted if round_bytes <= max_bytes else PostedRound(posted.round, [])

    def delete_board(self, board: str = "") -> None:
        with self._hub.changed:
            self._hub.boards.pop((self.worker, self.incarnation, board), None)
            self._hub.chunks.pop((self.worker, self.incarnation, board), None)

    def _later(self, peer: int, sought: RoundQuery) -> dict[int, list[tuple[bytes, bytes]]]:
        rounds = self._hub.boards.get((peer, sought.incarnation, sought.board), {})
        return {number: entries for number, entries in rounds.items() if number >= sought.low}

    def _newest(self, peer: int, sought: RoundQuery) -> PostedRound | None:
        later = self._later(peer, sought)
        fitting = [number for number in later if sought.high is None or number <= sought.high]
        if not fitting:
            return PostedRound(min(later), None) if later else None
        entries = [
            StreamEntry(peer, sought.incarnation, number, True, header, payload)
            for number, (header, payload) in enumerate(later[max(fitting)], 1)
        ]
        size_bytes = sum(len(entry.header) + len(entry.payload) for entry in entries)
        self.received_bytes += size_bytes
        return PostedRound(max(fitting), entries)

    def follow(self, peer: int, incarnation: str, after: int = 0) -> None:
        with self._hub.changed:
            self._cursors[peer] = (incarnation, {TO_ALL: after, self.worker: 0})
            self._hub.changed.notify_all()

    def retains(self, peer: int, incarnation: str, after: int) -> bool:
        with self._hub.changed:
            stream = self._hub.streams.get((peer, incarnation, TO_ALL))
            if stream is None:
                return False
            return stream.last == after or (bool(stream.entries) and stream.entries[0][0] <= after + 1 <= stream.last)

    def latest_sequence(self, peer: int, incarnation: str) -> int:
        with self._hub.changed:
            stream = self._hub.streams.get((peer, incarnation, TO_ALL))
            return stream.last if stream else 0

    def receive(self, server: int, timeout_s: float) -> list[StreamEntry]:
        with self._hub.changed:
            found: list[StreamEntry] = []
            rests = self._rests

            def look() -> bool:
                for peer in self.servers[server]:
                    found.extend(self._read(peer))
                return bool(found) or self._is_closed or self._rests > rests

            self._hub.changed.wait_for(look, timeout_s)
            if self._is_closed:
                raise BusError("the bus is closed")
            return found

    def _read(self, peer: int) -> list[StreamEntry]:
        if peer not in self._cursors:
            return []
        incarnation, cursors = self._cursors[peer]
        read = []
        for channel in (TO_ALL, self.worker):
            stream = self._hub.streams.get((peer, incarnation, channel))
            for sequence, header, payload in stream.entries if stream else ():
                if sequence > cursors[channel]:
                    contiguous = sequence == cursors[channel] + 1
                    direct = channel != TO_ALL
                    read.append(StreamEntry(peer, incarnation, sequence, contiguous, header, payload, direct))
                    cursors[channel] = sequence
                    self.received_bytes += len(header) + len(payload)
        return read

    def rewind(self, entry: StreamEntry) -> None:
        with self._hub.changed:
            incarnation, cursors = self._cursors.get(entry.sender, ("", {}))
            if incarnation == entry.incarnation:
                cursors[self.worker if entry.is_direct else TO_ALL] = entry.sequence - 1

    def acquire_lease(self, lease: Lease, ttl_s: float, may_replace: Callable[[Lease], bool]) -> Lease | None:
        with self._hub.changed:
            old = self._lease(self.worker)
            if old is not None and old.incarnation != self.incarnation and not may_replace(old):
                raise DuplicateError(self.worker, old.host, old.pid)
            self._hub.leases[self.worker] = (lease, self._hub.clock() + ttl_s)
            return old

    def renew_lease(self, lease: Lease, ttl_s: float, may_restore: bool = True) -> str:
        with self._hub.changed:
            old = self._lease(self.worker)
            if old is not None and old.incarnation != self.incarnation:
                return "taken"
            if old is None and not may_restore:
                return "expired"
            self._hub.leases[self.worker] = (lease, self._hub.clock() + ttl_s)
            return "restored" if old is None else "held"

    def set_status(self, status: bytes) -> None:
        pass  # Nobody looks into a process from outside.

    def get_notices(self) -> Mapping[int, str]:
        return {}

    def delete_notice(self) -> None:
        pass

    def put_notice(self, line: str, seconds: int | None = None) -> None:
        pass  # This bus has no log.

    def release_lease_at_death(self) -> None:
        pass  # The hub dies with the process.

    def release_lease(self) -> None:
        with self._hub.changed:
            old = self._lease(self.worker)
            if old is not None and old.incarnation == self.incarnation:
                del self._hub.leases[self.worker]
                self._hub.released[self.worker] = self.incarnation

    def _lease(self, worker: int) -> Lease | None:
        lease, expires = self._hub.leases.get(worker, (None, 0.0))
        return lease if self._hub.clock() < expires else None

    def get_leases(self, server: int, peers: Collection[int] | None = None) -> Mapping[int, Lease | None]:
        with self._hub.changed:
            return {peer: self._lease(peer) for peer in (self.servers[server] if peers is None else peers)}

    def disconnect(self, server: int) -> None:
        with self._hub.changed:
            self._rests += 1
            self._hub.changed.notify_all()

    def put_state(self, fields: Mapping[str, Buffer]) -> None:
        with self._hub.changed:
            state = self._hub.states.setdefault((self.worker, self.incarnation), {})
            state.update({name: bytes(value) for name, value in fields.items()})
            self._traffic.add(state_bytes(fields))

    def delete_state(self, names: Sequence[str]) -> None:
        with self._hub.changed:
            for name in names:
                self._hub.states.get((self.worker, self.incarnation), {}).pop(name, None)

    def get_state(self, peer: int, incarnation: str, names: Sequence[str]) -> dict[str, bytes]:
        with self._hub.changed:
            state = self._hub.states.get((peer, incarnation), {})
            found = {name: state[name] for name in names if name in state}
            self.received_bytes += state_bytes(found)
            return found

    def ping(self, peer: int, size_bytes: int) -> None:
        pass

    def rejection_counts(self) -> dict[str, int]:
        return {}

    def unauthenticated_workers(self) -> dict[int, str]:
        return {}

    def misplaced_leases(self) -> list[Lease]:
        return []

    def misplacement_warnings(self, missing: Collection[int]) -> list[str]:
        return []

    def close(self) -> None:
        with self._hub.changed:
            self._is_closed = True
            self._hub.changed.notify_all()


def still_hub() -> MemoryHub:
    """A hub whose clock stands still: a lease ends when its worker releases it, not when a heartbeat is starved."""
    return MemoryHub(clock=lambda: 0.0)
