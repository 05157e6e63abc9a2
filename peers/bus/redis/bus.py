"""The bus on Redis Streams: one client per server, and the dispatch to readers and the writer.

It uses plain XREAD with private cursors: no consumer groups (every peer needs every message), no pub/sub (it does not
retain messages), and no Lua. XADD and XREAD carry the vectors, and use the zero-copy connections of
`peers.bus.redis.resp`. All small commands use redis-py.

| methods                                      | module                          |
| -------------------------------------------- | ------------------------------- |
| all writes to streams, boards and the state  | `peers.bus.redis.writer`        |
| this worker's lease, status and notice       | `peers.bus.redis.own_lease`     |
| `release_lease_at_death`                     | `peers.bus.redis.lease_watcher` |
| retries of writes and of `acquire_lease`     | `peers.bus.redis.own_node`      |
| `follow`, `receive`, `rewind`                | `peers.bus.redis.client`        |
| `get_chunks`                                 | `peers.bus.redis.chunks`        |
| `poll_rounds`, `prefetch_rounds`             | `peers.bus.redis.board`         |
| `stream_round`, `fetch_round`                | `peers.bus.redis.fetch`         |
"""

import contextlib
import functools
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import redis

from peers.bus.busy import BusyTimer
from peers.bus.parallel import ask_all
from peers.bus.redis import lease_watcher
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.board import MAX_ENTRIES, BoardCursor, BoardReader, RoundLimits
from peers.bus.redis.chunks import ChunkReader, Node
from peers.bus.redis.cipher import ReplayDetector
from peers.bus.redis.client import (
    REPLY_BYTES,
    OutboxReader,
    as_bus_errors,
    connect_all,
    disconnect,
    make_client,
    set_client_name,
)
from peers.bus.redis.diagnosis import is_refused
from peers.bus.redis.fetch import stream
from peers.bus.redis.keys import Keys
from peers.bus.redis.misplaced import MisplacedWorkers, client_name
from peers.bus.redis.node_client import NodeClient, unlocated_client
from peers.bus.redis.notices import Notices
from peers.bus.redis.own_lease import OwnLease
from peers.bus.redis.own_node import OwnNode
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl
from peers.bus.redis.writer import Writer
from peers.bus.traffic import state_bytes
from peers.errors import BusError, NodeEndedError
from peers.types import Buffer, ChunkQuery, Lease, PostedRound, RoundEntry, RoundQuery, StreamEntry

# A repeated claim lasts for a few polls of the member, so that a later run of the same name does not read it.
REPEATED_CLAIM_TTL_S = 20


class RedisBus:
    """One worker's connections to all Redis nodes; implements `peers.bus.interface.Bus`.

    Args:
        run: name of the run, part of every key.
        urls: each worker's Redis, in worker order; several workers may share one. A peer whose URL is empty has no
            lease until `set_peer_url` gives it one.
        incarnation: a unique ID of this incarnation of the worker.
        peers: the workers that this one follows.
        connect_timeout_s: how long to retry an unreachable Redis at startup.
        patience_s: how long to retry this worker's own node when it becomes unreachable during the run.
        full_patience_s: how long to retry that node while it is full.
        may_take_over: see `peers.bus.interface.Bus`.
        log: receives each log line, such as those about retries.
        access: the credentials for every Redis, and the trusted CA.
        run_key: a 32-byte secret shared by the run's workers, which encrypts entries, states and leases. None disables
            encryption.
        admit: called with a node's URL, its client, and whether it is this worker's own, as soon as the node responds.
            It raises SetupError if the node is unsuitable for the run.
        later: workers that this one may follow later; their servers are not needed at startup.
        needs_all: whether the servers of all `peers` must respond at startup, unless a peer is training already.
        newcomers: the workers that were not planned, which `set_peer_url` may move to another node.
    """

    def __init__(
        self,
        run: str,
        worker: int,
        urls: Sequence[str],
        incarnation: str,
        peers: Sequence[int],
        connect_timeout_s: float = 30.0,
        patience_s: float = 30.0,
        log: Callable[[str], None] = lambda line: None,
        full_patience_s: float = 600.0,
        may_take_over: bool = False,
        access: Access | None = None,
        run_key: bytes | None = None,
        admit: Callable[[str, redis.Redis, bool], None] = lambda url, client, is_own: None,
        later: Sequence[int] = (),
        needs_all: bool = True,
        newcomers: Collection[int] = (),
    ):
        self.worker = worker
        self.incarnation = incarnation
        self.may_take_over = may_take_over
        self._keys, access = Keys(run), access or Access()
        self._authenticator = Authenticator(run_key, self._keys, log)
        own_url = RedisUrl.of(urls[worker])
        by_url: dict[str, list[int]] = {}
        self._own_url, self._access = own_url, access
        self.unlocated_peers = {peer for peer in (*peers, *later) if not urls[peer] or peer in newcomers}
        self._movable = frozenset(self.unlocated_peers)
        for peer in (peer for peer in (*peers, *later) if peer not in self._movable):
            peer_url = RedisUrl.of(urls[peer]).far
            # A peer on this worker's own node is read through the local address too.
            by_url.setdefault(own_url.near if peer_url == own_url.far else peer_url, []).append(peer)
        startup_urls = [url for url, group in by_url.items() if not set(group) <= set(later)]
        self.servers = (*map(tuple, by_url.values()), *((peer,) for peer in sorted(self.unlocated_peers)))
        deadline = time.monotonic() + connect_timeout_s
        self._may_inspect = not access.is_used_for(own_url.far)
        # The name identifies this worker's connections in CLIENT LIST.
        name = client_name(run, worker) if self._may_inspect else ""
        (client,) = connect_all(
            [own_url.near], connect_timeout_s, log, access, lambda url, client: admit(urls[worker], client, True), name
        )
        try:
            # Reads block, so each followed server gets a separate client, even this worker's own node.
            connected = connect_all(
                startup_urls,
                max(0.0, deadline - time.monotonic()) if needs_all else 0.0,
                log,
                access,
                lambda url, client: None if url == own_url.near else admit(url, client, False),
                name,
                needs_all,
                lambda url, client: self._is_training(client, by_url[url]),
                by_url.keys() - {own_url.near},
            )
            connected_by_url = dict(zip(startup_urls, connected, strict=True))
            clients = [connected_by_url.get(url) or make_client(url, access, url != own_url.near) for url in by_url]
        except BaseException:
            disconnect(client)
            raise
        located = {number: RedisUrl.of(url) for number, url in enumerate(urls) if url}
        places = {number: url.place for number, url in located.items()}
        self._misplaced = MisplacedWorkers(self._keys, worker, incarnation, places, run_key)
        # This worker's own node comes first.
        self._nodes = {own_url.far: client}
        self._nodes |= {url: client for url, client in zip(by_url, clients, strict=True) if url != own_url.near}

        self._node = OwnNode(client, str(RedisUrl.of(own_url.near)), worker, patience_s, full_patience_s, log)
        self._writer = Writer(self._node, self._keys, incarnation, self._authenticator)
        self.count_readers = self._writer.traffic.count_readers
        self.trim = self._writer.trim
        self.send = self._writer.send
        self.post = self._writer.post
        self.put_chunks = self._writer.put_chunks
        self.delete_board = self._writer.delete_board
        self.retain_board = self._writer.retain_board
        self.put_finish_mark = self._writer.put_finish_mark
        self.put_mark = self._writer.put_mark
        self.put_report = functools.partial(self.put_mark, "report")
        self.put_state = self._writer.put_state
        self.delete_state = self._writer.delete_state
        self._lease = OwnLease(self._node, self._writer, self._keys, incarnation, (*peers, *later), self._authenticator)
        self.acquire_lease = self._lease.acquire_lease
        self.renew_lease = self._lease.renew_lease
        self.set_status = self._lease.set_status
        self.put_notice = self._lease.put_notice
        self.delete_notice = self._lease.delete_notice
        self.release_lease = self._lease.release_lease
        self._watched = lease_watcher.WatchedLease(own_url.near, access, run_key, run, worker, incarnation)
        self._notices = Notices(self._authenticator, log)

        self._read_busy = BusyTimer()
        self._readers = [
            OutboxReader(client, str(RedisUrl.of(url)), self._read_busy, self._authenticator)
            for client, url in zip(clients, by_url, strict=True)
        ]
        self._readers += [
            OutboxReader(unlocated_client(), f"the node of worker {peer}", self._read_busy, self._authenticator)
            for peer in sorted(self.unlocated_peers)
        ]
        self._reader_of = {peer: self._readers[k] for k, group in enumerate(self.servers) for peer in group}
        # The client and node name for each worker whose finish mark and retained boards (`retain_board`) are readable.
        self._node_of = {peer: (reader.client, reader.name) for peer, reader in self._reader_of.items()}
        for colocated in (number for number, url in located.items() if url.far == own_url.far):
            self._node_of.setdefault(colocated, (client, str(RedisUrl.of(own_url.near))))
        self._board_readers = [
            BoardReader(reader.client, reader.name, self._read_busy, self._authenticator) for reader in self._readers
        ]
        self._board_reader_of = {peer: self._board_readers[k] for k, group in enumerate(self.servers) for peer in group}
        self._chunk_reader = ChunkReader(self._locate, self._read_busy, self._authenticator)
        self.get_chunks = self._chunk_reader.get_chunks
        self._round_limits = RoundLimits(MAX_ENTRIES, REPLY_BYTES)
        # The host of each followed worker, from its newest lease.
        self._hosts: dict[int, str] = {}
        # The peers that had a lease at the latest poll. They read this worker's outbox.
        self._live: set[int] = set()
        # The servers on which this worker has named its connections as those of a worker with a lease.
        self._polled: set[int] = set()
        # By server, once it has answered: whether its peers' incarnations end with it. This worker's own node never
        # counts, because without it this worker cannot continue either.
        self._is_volatile = {server: False for server, url in enumerate(by_url) if url == own_url.near}
        # Bytes received through redis-py: states, and the rounds of `fetch_round`.
        self._fetched_bytes = 0
        self._bytes_lock = threading.Lock()
        for newcomer in newcomers:
            self.set_peer_url(newcomer, urls[newcomer])

    def _is_training(self, client: redis.Redis, peers: Sequence[int]) -> bool:
        """Whether a lease on this server shows a run in progress, which a worker can join without the other servers."""
        try:
            values: Any = client.mget([self._keys.lease(peer) for peer in peers])
        except redis.RedisError:
            return False
        leases = (self._authenticator.open_lease(peer, value) for peer, value in zip(peers, values, strict=True))
        return any(lease is not None and lease.is_training for lease in leases)

    @property
    def local_peers(self) -> Collection[int]:
        return [peer for peer, host in self._hosts.copy().items() if host == self._lease.host]

    @property
    def sequence(self) -> int:
        return self._writer.sequence

    @property
    def sent_bytes(self) -> int:
        return self._writer.traffic.sent_bytes

    @property
    def written_bytes(self) -> int:
        return self._writer.traffic.written_bytes

    @property
    def received_bytes(self) -> int:
        read_bytes = self._chunk_reader.received_bytes + sum(reader.received_bytes for reader in self._readers)
        return self._fetched_bytes + read_bytes + sum(board.received_bytes for board in self._board_readers)

    @property
    def retries(self) -> int:
        return self._node.retries

    @property
    def publish_busy_s(self) -> float:
        return self._writer.busy.total_s

    @property
    def slow_read_s(self) -> float:
        return self._read_busy.long_s

    @property
    def read_busy_s(self) -> float:
        return self._read_busy.total_s

    @property
    def is_stop_requested(self) -> bool:
        return self._lease.is_stop_requested

    def configure(
        self, max_entries: int, entry_bytes: int, least_entries: int | None = None, round_entries: int | None = None
    ) -> None:
        self._round_limits = RoundLimits(round_entries or MAX_ENTRIES, max(1, entry_bytes))
        self._writer.configure(max_entries, min(max_entries, least_entries or max_entries))

    def set_peer_url(self, peer: int, url: str) -> None:
        if peer in self._movable:
            far = RedisUrl.of(url).far
            located = make_client(self._own_url.near if far == self._own_url.far else far, self._access)
            client = self._node_of[peer][0]
            assert isinstance(client, NodeClient)
            before, client.connection_pool, client.fails_fast = client.connection_pool, located.connection_pool, True
            if peer not in self.unlocated_peers:
                before.disconnect(inuse_connections=False)
                self.disconnect(self.servers.index((peer,)))
            self._is_volatile.pop(self.servers.index((peer,)), None)
            if far == self._own_url.far:
                self._is_volatile[self.servers.index((peer,))] = False
            self.unlocated_peers.discard(peer)

    def release_lease_at_death(self) -> None:
        lease_watcher.watch(self._watched)

    def put_claim(self, peer: int, claim: bytes) -> None:
        key, (client, name) = self._keys.claim(self.worker), self._node_of[peer]
        with as_bus_errors(client, name):
            client.set(key, self._authenticator.encrypt_field(key, "", claim), ex=REPEATED_CLAIM_TTL_S)

    def get_claims(self, numbers: Sequence[int]) -> dict[int, bytes]:
        keys = {number: self._keys.claim(number) for number in numbers}
        with as_bus_errors(self._node.client, str(self._own_url)):
            values: Any = self._node.client.mget(list(keys.values())) if keys else []
        opened = map(self._authenticator.open_value, keys.values(), values, strict=True)
        return {number: claim for number, claim in zip(keys, opened, strict=True) if claim}

    def rejection_counts(self) -> dict[str, int]:
        return self._authenticator.refusals.counts()

    def unauthenticated_workers(self) -> dict[int, str]:
        return dict(self._authenticator.strangers)

    def get_notices(self) -> Mapping[int, str]:
        return self._notices.present

    def misplaced_leases(self) -> list[Lease]:
        return self._misplaced.leases(self._nodes)

    def misplacement_warnings(self, missing: Collection[int]) -> list[str]:
        return self._misplaced.lines(self._nodes, self._may_inspect, missing)

    def publish(self, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        with self.count_readers(len(self._live)):
            self._writer.publish(entries)

    def follow(self, peer: int, incarnation: str, after: int = 0) -> None:
        out = self._keys.out(peer, incarnation)
        direct = self._keys.direct(peer, incarnation, self.worker)
        self._reader_of[peer].follow(peer, incarnation, after, out, direct)

    def retains(self, peer: int, incarnation: str, after: int) -> bool:
        return self._reader_of[peer].retains(self._keys.out(peer, incarnation), after)

    def latest_sequence(self, peer: int, incarnation: str) -> int:
        return self._reader_of[peer].latest_sequence(self._keys.out(peer, incarnation))

    def get_finish_marks(self) -> dict[int, bytes]:
        by_node: dict[Node, dict[int, str]] = {}
        for worker, node in self._node_of.items():
            by_node.setdefault(node, {})[worker] = self._keys.finished(worker)

        values: dict[int, Any] = {}

        def read(node: Node) -> None:
            with contextlib.suppress(BusError), as_bus_errors(*node):
                values.update(zip(by_node[node], node[0].mget(list(by_node[node].values())), strict=True))

        ask_all(read, by_node)
        marks = {one: self._authenticator.open_value(self._keys.finished(one), values[one]) for one in sorted(values)}
        return {worker: mark for worker, mark in marks.items() if mark}

    def get_marks(self, name: str, of_all_runs: bool = False) -> dict[tuple[str, int], bytes]:
        client: Any = self._node.client
        pattern = re.compile(Keys("([^:]+)").finished("([0-9]+)", name))

        def read() -> list[tuple[re.Match[str], object]]:
            keys = {self._keys.finished(worker, name) for worker in self._node_of}
            if of_all_runs:
                with contextlib.suppress(redis.exceptions.NoPermissionError):
                    keys.update(key.decode(errors="replace") for key in client.keys(Keys("*").finished("*", name)))
            matches = list(filter(None, map(pattern.fullmatch, keys)))
            pipeline = client.pipeline(transaction=False)
            for key in matches:
                pipeline.get(key[0])
            return list(zip(matches, pipeline.execute(raise_on_error=False), strict=True))

        return {
            (key[1], int(key[2])): mark
            for key, value in self._node.with_retries(read, "read the marks")
            if isinstance(value, bytes) and (mark := self._authenticator.open_value(key[0], value))
        }

    def latest_incarnation(self, peer: int) -> str:
        client, name = self._node_of[peer]
        with as_bus_errors(client, name):
            value: Any = client.get(self._keys.incarnation(peer)) or b""
        return str(value.decode(errors="replace").partition(" ")[0])

    def receive(self, server: int, timeout_s: float) -> list[StreamEntry]:
        return self._readers[server].receive(timeout_s, self._round_limits.entry_bytes)

    def rewind(self, entry: StreamEntry) -> None:
        self._reader_of[entry.sender].rewind(entry)

    def poll_rounds(
        self, queries: Mapping[int, RoundQuery], timeout_s: float, reads_on: bool = True
    ) -> dict[int, PostedRound]:
        reader = self._board_reader_of[next(iter(queries))]
        return reader.poll_rounds(self._by_key(queries), timeout_s, self._round_limits, reads_on)

    def prefetch_rounds(self, queries: Mapping[int, RoundQuery]) -> None:
        self._board_reader_of[next(iter(queries))].prefetch_rounds(self._by_key(queries), self._round_limits)

    def stream_round(self, peer: int, query: RoundQuery, after: int | None = None) -> Iterator[RoundEntry]:
        key, (client, name) = self._keys.board(peer, query.incarnation, query.board), self._node_of[peer]
        board = BoardCursor(key, peer, query, self._authenticator, ReplayDetector())
        with as_bus_errors(client, name):
            for item in stream(client, key, board, after, self._read_busy):
                with self._bytes_lock:
                    self._fetched_bytes += len(item.entry.header) + len(item.entry.payload) if item.entry else 0
                yield item

    def fetch_round(self, peer: int, query: RoundQuery, max_bytes: int) -> PostedRound | None:
        entries: list[StreamEntry] = []
        for round, entry in self.stream_round(peer, query):
            if entry is None:
                return PostedRound(round, entries)
            entries.append(entry)
            max_bytes -= len(entry.header) + len(entry.payload)
            if max_bytes < 0:
                self._authenticator.refusals.note(peer, "oversized", f"round {round} on its board")
                return PostedRound(round, [])
        return None

    def _locate(self, query: ChunkQuery) -> tuple[Node, str]:
        return self._node_of[query.peer], self._keys.board(query.peer, query.incarnation, query.board)

    def _by_key(self, queries: Mapping[int, RoundQuery]) -> dict[str, tuple[int, RoundQuery]]:
        return {self._keys.board(peer, one.incarnation, one.board): (peer, one) for peer, one in queries.items()}

    def disconnect(self, server: int) -> None:
        self._board_readers[server].close()
        self._readers[server].disconnect()

    def get_leases(self, server: int, peers: Collection[int] | None = None) -> Mapping[int, Lease | None]:
        group = self.servers[server] if peers is None else tuple(peers)
        if self.unlocated_peers.intersection(group):
            return dict.fromkeys(group)
        reader = self._readers[server]
        keys = [key for peer in group for key in (self._keys.lease(peer), self._keys.notice(peer))]
        try:
            with as_bus_errors(reader.client, reader.name, lambda: self._live.difference_update(group)):
                values = dict(zip(keys, reader.client.mget(keys), strict=True))
                if server not in self._is_volatile:
                    self._is_volatile[server] = reader.client.is_volatile()
        except BusError as error:
            if self._is_volatile.get(server) and is_refused(error):
                raise NodeEndedError(str(error)) from None
            raise
        if self._may_inspect and self._lease.host is not None and server not in self._polled:
            self._polled.add(server)
            set_client_name(reader.client, client_name(self._keys.run, self.worker, has_claimed=True))
        leases = {peer: self._authenticator.open_lease(peer, values[self._keys.lease(peer)]) for peer in group}
        for peer, lease in leases.items():
            self._notices.note_refusal(peer, self._keys.notice(peer), values[self._keys.notice(peer)])
            if lease is None:
                self._live.discard(peer)
            else:
                self._live.add(peer)
                self._hosts[peer] = lease.host
                self._notices.note_clock(lease)
        return leases

    def ping(self, peer: int, size_bytes: int) -> None:
        reader = self._reader_of[peer]
        with as_bus_errors(reader.client, reader.name):
            reader.client.execute_command("PING", bytes(size_bytes))

    def get_state(self, peer: int, incarnation: str, names: Sequence[str]) -> dict[str, bytes]:
        key = self._keys.state(peer, incarnation)
        reader = self._reader_of[peer]
        with as_bus_errors(reader.client, reader.name):
            values = reader.client.hmget(key, list(names))
        present = {name: value for name, value in zip(names, values, strict=True) if value is not None}
        fields = self._authenticator.open_fields(peer, key, present)
        with self._bytes_lock:
            self._fetched_bytes += state_bytes(fields)
        return fields

    def close(self) -> None:
        lease_watcher.dismiss(self._watched)
        self._node.close()
        self._writer.hang_up()
        self._chunk_reader.close()
        for board in self._board_readers:
            board.close()
        for reader in self._readers:
            reader.close()
