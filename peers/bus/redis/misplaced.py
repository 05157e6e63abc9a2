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

import contextlib
import itertools
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any

import redis

from peers.bus.parallel import ask_all
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.diagnosis import printable
from peers.bus.redis.keys import Keys
from peers.bus.redis.url import DatabaseAddress, RedisUrl
from peers.types import Lease, decode_record
from peers.wording import term

# How many extra worker numbers to search, because another host's settings may list more workers.
EXTRA_WORKER_NUMBERS = 8
SCAN_TIMEOUT_S, MAX_LINES = 0.3, 4
CLAIMED = "+lease"


def client_name(run: str, worker: int, has_claimed: bool = False) -> str:
    """Return the name of a worker's connections in CLIENT LIST, which shows whether it has written its lease."""
    return f"degan:{run}:{worker}" + (CLAIMED if has_claimed else "")


class MisplacedWorkers:
    """Searches one worker's nodes for misplaced workers.

    Args:
        places: each worker's address, from `urls`.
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
        self._addresses = places
        # A separate authenticator, so that this search neither logs nor counts rejections.
        self._authenticator = Authenticator(run_key, keys, lambda line: None)

    def lines(self, nodes: Mapping[str, redis.Redis], may_inspect: bool, missing: Collection[int]) -> list[str]:
        """Return one log line for each misplaced worker found.

        Args:
            nodes: a client for each URL, starting with this worker's own node.
            may_inspect: whether the ACL user may run commands beyond those of a worker.
            missing: workers that have no lease on their expected node.
        """
        own_url = next(iter(nodes))

        def search_node(url: str) -> list[tuple[int, str, int, str]]:
            searches: list[Callable[..., Any]] = [self._search_leases, self._runs, self._search_databases]
            if url == own_url:
                searches.append(partial(self._search_clients, nodes))
            found = []
            for rank, search in enumerate(searches if may_inspect else searches[:1]):
                # If the server refuses or fails this query, skip the hint.
                with contextlib.suppress(redis.RedisError, OSError, ValueError, KeyError, TypeError):
                    for run, worker, line in search(nodes[url], RedisUrl.of(url).place, missing):
                        found.append((rank, run, worker, line))
            return found

        hints: dict[tuple[str, int], str] = {}
        for _, run, worker, line in sorted(itertools.chain(*ask_all(search_node, nodes)), key=lambda hint: hint[0]):
            hints.setdefault((run, worker), line)
        return list(hints.values())[:MAX_LINES]

    def leases(self, nodes: Mapping[str, redis.Redis]) -> list[Lease]:
        """Return the leases of this run that are not on the node of their number. A silent node has none."""

        def search_node(url: str) -> list[tuple[Lease, bool]]:
            node = RedisUrl.of(url).place
            with contextlib.suppress(redis.RedisError, OSError):
                return [(one, self._addresses.get(number) == node) for number, one in self._leases_on(nodes[url])]
            return []

        found = list(itertools.chain(*ask_all(search_node, nodes)))
        # One node may be listed under two names.
        placed = {lease.incarnation for lease, is_placed in found if is_placed}
        return [lease for lease, _ in found if lease.incarnation not in placed]

    def _leases_on(self, client: redis.Redis) -> Iterator[tuple[int, Lease]]:
        numbers = range(len(self._addresses) + EXTRA_WORKER_NUMBERS)
        values: Any = client.mget([self._keys.lease(number) for number in numbers])
        for number, value in zip(numbers, values, strict=True):
            if value is not None and (lease := self._authenticator.open_lease(number, value)) is not None:
                yield number, lease

    def _search_leases(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        name = str(node)
        for number, lease in self._leases_on(client):
            if number != self._me and self._addresses.get(number) == node:
                continue
            if number == self._me:
                if lease.incarnation != self._incarnation:
                    yield self._keys.run, number, f"{_describe_process(lease)} is worker {number} as well, on {name}"
            elif number >= len(self._addresses):
                more = f"{term('urls')} has {len(self._addresses)} workers on this host, but more on that one"
                yield (
                    self._keys.run,
                    number,
                    f"worker {number} of this run ({_describe_process(lease)}) is on {name}: {more}",
                )
            elif number in missing:
                other = f"{term('urls')} lists a different node for that worker on that host than on this one"
                yield (
                    self._keys.run,
                    number,
                    f"worker {number} ({_describe_process(lease)}) is alive on {name}: {other}",
                )

    def _runs(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        cursor = 0
        deadline = time.monotonic() + SCAN_TIMEOUT_S
        while time.monotonic() < deadline:
            answer: Any = client.scan(cursor, match="degan:*:lease", count=1000)
            cursor, keys = answer
            for key in map(bytes.decode, keys):
                run, _, number = key.removeprefix("degan:").removesuffix(":lease").rpartition(":")
                if run == self._keys.run or not number.isdecimal():
                    continue
                value: Any = client.get(key)
                lease = decode_record(value, Lease)  # Not authenticated, so for display only.
                if lease is not None and lease.is_meeting:
                    line = (
                        f"worker {number} of the run {printable(run, 60)} ({_describe_process(lease)}) waits on {node}"
                    )
                    yield run, int(number), f"{line}: its {term('run')} is not {self._keys.run}"
            if not cursor:
                return

    def _search_databases(self, client: redis.Redis, node: DatabaseAddress, missing: Collection[int]) -> Any:
        pool = client.connection_pool
        for db_name in client.info("keyspace"):
            number = int(db_name.removeprefix("db"))
            if number == node.database:
                continue
            options = {**pool.connection_kwargs, "db": number}
            with redis.Redis(connection_pool=redis.ConnectionPool(pool.connection_class, **options)) as other:
                try:
                    yield from self._search_leases(other, node._replace(database=number), missing)
                finally:
                    other.connection_pool.disconnect()

    def _search_clients(
        self, nodes: Mapping[str, redis.Redis], client: redis.Redis, node: DatabaseAddress, missing: Collection[int]
    ) -> Any:
        name = str(node)
        own_database = node.database
        for connection in client.client_list():
            prefix, _, rest = connection["name"].removesuffix(CLAIMED).partition(":")
            run, _, number = rest.rpartition(":")
            # A reader from another run may be sharing the nodes legitimately; `_runs` reports those that are waiting.
            if prefix != "degan" or run != self._keys.run or not number.isdecimal():
                continue
            worker = int(number)
            host = connection["addr"].rpartition(":")[0]
            who = f"worker {worker}"
            database = int(connection["db"])
            if worker != self._me and database != own_database:
                line = f"{who} reads database {database} of {name} from {host}"
                yield run, worker, f"{line}, and this worker writes to database {own_database}"
            elif worker >= len(self._addresses):
                yield (
                    run,
                    worker,
                    f"{who} reads {name} from {host}, and {term('urls')} has {len(self._addresses)} workers here",
                )
            elif worker in missing and connection["name"].endswith(CLAIMED) and self._lacks_lease(nodes, worker, node):
                line = f"{who} reads {name} from {host}, and holds no lease at {self._addresses[worker]}"
                yield run, worker, f"{line}: its own {term('urls')} names another address for it"

    def _lacks_lease(self, nodes: Mapping[str, redis.Redis], worker: int, own_node: DatabaseAddress) -> bool:
        """Whether a worker on another node has no lease there. It may have arrived since the caller's poll."""
        address = self._addresses[worker]
        clients = [client for url, client in nodes.items() if RedisUrl.of(url).place == address]
        return address != own_node and all(client.get(self._keys.lease(worker)) is None for client in clients[:1])


def _describe_process(lease: Lease) -> str:
    return printable(f"{lease.host.split('/', 1)[0]}, process {lease.pid}", 100)
