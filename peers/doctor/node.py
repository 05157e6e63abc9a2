"""A connected node under inspection. Queries stop once the server fails to respond."""

import functools
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import redis

from peers.bus.redis.client import open_link
from peers.bus.redis.diagnosis import READING_CONNECTIONS, WRITING_CONNECTIONS, printable, quote
from peers.bus.redis.keys import Keys
from peers.bus.redis.resp import ReplyError, command
from peers.bus.redis.secret import USER
from peers.bus.redis.tls import Access
from peers.errors import NotReportedError
from peers.types import Lease

PROBE_TTL_S = 60


@dataclass(frozen=True)
class NodeRequirements:
    """The input of the checks: a node, and what the run requires of it.

    Attributes:
        url: as configured; `?socket=PATH` applies if the node is this host's.
        workers: the workers that write to this node.
        is_own: whether the node belongs to this host.
        needed_bytes: the payload bytes that the run may store on the node.
        step_bytes: the bytes that one peer reads from the node per step.
        lease_s, beat_s: the lease duration, and the heartbeat interval.
        is_dead: returns whether the process that wrote a lease is known to have exited.
        readers: how many workers of the run read this node.
        access: the credentials for the node, and the trusted CA.
        worker: the worker whose ACL user is used, if each has its own; None for the first of `workers`.
    """

    url: str
    run: str
    workers: tuple[int, ...]
    is_own: bool
    needed_bytes: int
    step_bytes: int
    lease_s: float
    beat_s: float
    is_dead: Callable[[Lease], bool]
    readers: int = 0
    access: Access = Access()
    run_key: bytes | None = None
    worker: int | None = None

    @property
    def writer(self) -> int:
        """The worker under whose prefix the checks try to write."""
        return self.worker if self.worker in self.workers else self.workers[0]

    @property
    def connections(self) -> int:
        """How many connections the workers of the run keep to this node."""
        return WRITING_CONNECTIONS * len(self.workers) + READING_CONNECTIONS * self.readers

    @property
    def is_secured(self) -> bool:
        """Whether the ACL user has only a worker's permissions, plus INFO."""
        return self.access.is_used_for(self.url)


class InspectedNode:
    """Queries one server, and caches the results that later checks need.

    Args:
        visit: the node, and what the run requires of it.

    Attributes:
        gone: why the server stopped responding; empty while it responds.
        probes: the keys that test write permission, by Redis type.
        refused: the error for each refused command; set by the checks `reading` and `writing`.
        leases: the leases of the node's own workers; set by the check `run`.
        run_bytes: the total size of the run's keys, as far as the server reports it; set by the check `left_over`, None
            until then.
        round_trip_s, bytes_s: set by the checks `round_trip` and `goodput`; 0 until then.
    """

    def __init__(self, client: redis.Redis, visit: NodeRequirements):
        self._client = client
        self.visit = visit
        self.gone = ""
        self._cache: dict[tuple[str, ...], Any] = {}
        self.keys = Keys(visit.run)
        token = os.urandom(6).hex()
        self.probes = {kind: self.keys.probe(visit.writer, token, kind) for kind in ("string", "stream", "hash")}
        self.refused: dict[str, str] = {}
        self.leases: list[Lease] = []
        self.run_bytes: int | None = None
        self.round_trip_s = 0.0
        self.bytes_s = 0.0

    def check(self) -> None:
        """Raise NotReportedError if the server has stopped answering."""
        if self.gone:
            raise NotReportedError(self.gone)

    def use[Answer](self, query: Callable[[redis.Redis], Answer]) -> Answer:
        """Call `query` with the client, and convert its errors to NotReportedError."""
        self.check()
        try:
            return query(self._client)
        except (OSError, redis.ConnectionError, redis.TimeoutError) as error:
            self.gone = f"it stopped answering: {quote(error)}"
            raise NotReportedError(self.gone) from None
        except redis.RedisError as error:
            raise NotReportedError(quote(error)) from None

    def ask(self, *words: str) -> Any:
        """Run a command and return redis-py's result. Raises NotReportedError."""
        return self.use(lambda client: client.execute_command(*words))  # type: ignore[no-untyped-call]

    def may(self, *words: str) -> bool:
        """Whether a command succeeds."""
        try:
            self.ask(*words)
            return True
        except NotReportedError:
            return False

    def refusals(self, commands: Sequence[tuple[str, ...]]) -> dict[str, str]:
        """Send pipelined commands, and return the server's error for each refused one, by command name.

        Raises:
            NotReportedError: the server has stopped answering.
        """

        def send(client: redis.Redis) -> dict[str, str]:
            refused: dict[str, str] = {}
            link = open_link(client, 64 * 1024)
            try:
                link.send_small(b"".join(command(*(word.encode() for word in args)) for args in commands))
                for name, *_ in commands:
                    answer = link.read()
                    if isinstance(answer, ReplyError):
                        refused.setdefault(name, quote(answer))
            finally:
                link.close()
            return refused

        return self.use(send)

    # --- cached queries that several checks share -----------------------------------------------------

    def _ask_cached(self, *args: str) -> Any:
        self.check()
        if args not in self._cache:
            self._cache[args] = self.ask(*args)
        return self._cache[args]

    def info(self) -> dict[str, Any]:
        """Return the result of INFO. Raises NotReportedError."""
        info_fields: dict[str, Any] = self._ask_cached("INFO")
        return info_fields

    def hello(self) -> dict[str, str]:
        """Return the result of HELLO, which every user may run. Raises NotReportedError."""
        reply = self._ask_cached("HELLO")[:12]
        return {text(name): text(value) for name, value in zip(reply[::2], reply[1::2], strict=True)}

    def config(self, name: str) -> str:
        """Return one setting of the server. Raises NotReportedError."""
        return text(self._ask_cached("CONFIG GET", name)[name])

    @functools.cached_property
    def may_configure(self) -> bool:
        """Whether the user may run CONFIG. Managed services and a worker's ACL user deny it."""
        return not self.visit.is_secured and self.may("CONFIG GET", "maxmemory")

    @functools.cached_property
    def user(self) -> str:
        try:
            return text(self.ask("ACL WHOAMI"))
        except NotReportedError:
            # If ACL is denied, use the user name from the URL.
            return str(self.login.get("username") or "default")

    @property
    def has_secret(self) -> bool:
        """Whether the server has the run's secret, so that the user has not configured it."""
        return self.visit.access.has_secret_for(self.visit.url) and self.user == USER

    @property
    def login(self) -> dict[str, Any]:
        """The credentials with which the client has connected."""
        return self._client.connection_pool.connection_kwargs


def text(value: Any) -> str:
    return printable(value) if isinstance(value, bytes) else str(value)
