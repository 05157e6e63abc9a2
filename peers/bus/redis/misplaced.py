"""Finds workers on other nodes than `urls` says, to explain why hosts with different settings never meet.

A worker writes only to its own node. If its host orders `urls` differently or uses another run name, its lease ends up
where no peer expects it. A waiting worker therefore also searches these places:

| where                            | what it reveals                                                 |
| -------------------------------- | --------------------------------------------------------------- |
| leases of this run, on each node | a different order of `urls`, or a duplicate worker number       |
| leases of other runs             | a different `run`; only workers that are also waiting count     |
| other databases                  | a different database number in a URL                            |
| this worker's node's client list | a different port or host: a reader whose lease is not found     |

An ACL user with only a worker's permissions can search only the first of these.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Collection, Mapping
from typing import Any

import msgspec
import redis

from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.diagnosis import printable
from peers.bus.redis.keys import Keys
from peers.bus.redis.url import DatabaseAddress, RedisUrl
from peers.types import Lease
from peers.wording import term

# How many extra worker numbers to search, because another host's settings may list more workers.
MORE_WORKERS = 8
SCAN_S, MAX_LINES = 0.3, 4
WAITING = ("waiting", "ready")
_lease_decoder = msgspec.msgpack.Decoder(Lease)


def client_name(run: str, worker: int) -> str:
    """Return the name of a worker's connections in CLIENT LIST."""
    return f"degan:{run}:{worker}"


class MisplacedWorkers:
    """Searches one worker's nodes for misplaced workers.

    Args:
        keys: the run's Redis keys.
        worker, incarnation: this worker's number and incarnation.
        places: each worker's address, from `urls`.
        run_key: the run key, or None.
    """

    def __init__(
        self,
        keys: Keys,
        worker: int,
        incarnation: str,
        places: Mapping[int, DatabaseAddress],
        run_key: bytes | None,
    ):
        self._keys = keys
        self._me = worker
        self._incarnation = incarnation
        self._places = places
        # A separate authenticator, so that this search neither logs nor counts rejections.
        self._authenticator = Authenticator(run_key, keys, lambda line: None)

    def lines(self, nodes: Mapping[str, redis.Redis], may_look: bool, missing: Collection[int]) -> list[str]:
        """Return one log line for each misplaced worker found.

        Args:
            nodes: a client for each URL, starting with this worker's own node.
            may_look: whether the ACL user may run commands beyond those of a worker.
            missing: workers that have no lease on their expected node.
        """
        own = dict(itertools.islice(nodes.items(), 1))
        searches = [(self._leases, nodes), (self._runs, nodes), (self._databases, nodes), (self._clients, own)]
        hints: dict[tuple[str, int], str] = {}
        for search, some in searches if may_look else searches[:1]:
            for url, client in some.items():
                # If the server refuses or fails this query, skip the hint.
                with contextlib.suppress(redis.RedisError, OSError, ValueError, KeyError, TypeError):
                    for run, worker, line in search(client, RedisUrl.of(url).place, missing):
                        hints.setdefault((run, worker), line)
        return list(hints.values())[:MAX_LINES]

    def _leases(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        name = str(node)
        numbers = range(len(self._places) + MORE_WORKERS)
        values = client.mget([self._keys.lease(number) for number in numbers])
        for number, value in zip(numbers, values, strict=True):
            lease = None if value is None else self._authenticator.open_lease(number, value)
            if lease is None or number != self._me and self._places.get(number) == node:
                continue
            if number == self._me:
                if lease.incarnation != self._incarnation:
                    yield self._keys.run, number, f"{_who(lease)} is worker {number} as well, on {name}"
            elif number >= len(self._places):
                more = f"{term('urls')} has {len(self._places)} workers on this host, but more on that one"
                yield self._keys.run, number, f"worker {number} of this run ({_who(lease)}) is on {name}: {more}"
            elif number in missing:
                other = f"{term('urls')} lists a different node for that worker on that host than on this one"
                yield self._keys.run, number, f"worker {number} ({_who(lease)}) is alive on {name}: {other}"

    def _runs(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        cursor = 0
        deadline = time.monotonic() + SCAN_S
        while time.monotonic() < deadline:
            answer: Any = client.scan(cursor, match="degan:*:lease", count=1000)
            cursor, keys = answer
            for key in map(bytes.decode, keys):
                run, _, number = key.removeprefix("degan:").removesuffix(":lease").rpartition(":")
                if run == self._keys.run or not number.isdecimal():
                    continue
                lease = _decoded(client.get(key))
                if lease is not None and lease.phase in WAITING:
                    line = f"worker {number} of the run {printable(run, 60)} ({_who(lease)}) waits on {node}"
                    yield run, int(number), f"{line}: its {term('run')} is not {self._keys.run}"
            if not cursor:
                return

    def _databases(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        pool = client.connection_pool
        for word in client.info("keyspace"):
            number = int(word.removeprefix("db"))
            if number == node.database:
                continue
            options = {**pool.connection_kwargs, "db": number}
            with redis.Redis(connection_pool=redis.ConnectionPool(pool.connection_class, **options)) as other:
                try:
                    yield from self._leases(other, node._replace(database=number), missing)
                finally:
                    other.connection_pool.disconnect()

    def _clients(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        name = str(node)
        mine = node.database
        for one in client.client_list():
            prefix, _, rest = one["name"].partition(":")
            run, _, number = rest.rpartition(":")
            # A reader from another run may be sharing the nodes legitimately; `_runs` reports those that are waiting.
            if prefix != "degan" or run != self._keys.run or not number.isdecimal():
                continue
            worker = int(number)
            host = one["addr"].rpartition(":")[0]
            who = f"worker {worker}"
            database = int(one["db"])
            if worker != self._me and database != mine:
                line = f"{who} reads database {database} of {name} from {host}"
                yield run, worker, f"{line}, and this worker writes to database {mine}"
            elif worker >= len(self._places):
                yield (
                    run,
                    worker,
                    f"{who} reads {name} from {host}, and {term('urls')} has {len(self._places)} workers here",
                )
            elif worker in missing and self._places[worker] != node:
                line = f"{who} reads {name} from {host}, and holds no lease at {self._places[worker]}"
                yield run, worker, f"{line}: its own {term('urls')} names another address for it"


def _who(lease: Lease) -> str:
    return printable(f"{lease.host.split('/', 1)[0]}, process {lease.pid}", 100)


def _decoded(value: Any) -> Lease | None:
    """Decode another run's lease without authentication, for display only."""
    try:
        return None if value is None else _lease_decoder.decode(value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
