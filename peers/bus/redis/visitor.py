"""The access to a run's nodes of a worker that has no number yet. Its claim is the only write to another's node."""

import contextlib
from collections.abc import Callable
from typing import Any

import redis

from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.client import as_bus_errors, connect, disconnect, make_client
from peers.bus.redis.keys import Keys
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl
from peers.errors import BusError, DisagreementError, MessageError, SetupError
from peers.types import MAX_SEATS, Lease
from peers.wording import term

# The claim of a newcomer that has died blocks its number until a member has read it, or for so long.
CLAIM_TTL_S = 60


class Visitor:
    """Reads the members of a run, and claims a number. Threads may ask different nodes at once."""

    def __init__(self, run: str, access: Access | None, run_key: bytes | None):
        self._keys, self._access, self._run_key = Keys(run), access or Access(), run_key
        self._clients: dict[str, redis.Redis] = {}

    def connect(self, url: str, timeout_s: float, log: Callable[[str], None]) -> None:
        """Wait for a node. Raises UnreachableError, also for a wrong password."""
        disconnect(connect(RedisUrl.of(url).far, timeout_s, log, self._access))

    def members(self, url: str, field: str) -> list[tuple[Lease, bytes]]:
        """The lease of each worker on a node, and a field of its state hash, empty if it has none.

        Raises:
            BusError: the node does not answer.
            DisagreementError: the workers there have another run key.
        """
        client, opener = self._client(url), self._authenticator()
        found = []
        with as_bus_errors(client, str(RedisUrl.of(url))):
            values: Any = client.mget([self._keys.lease(worker) for worker in range(MAX_SEATS)])
            for lease in filter(None, map(opener.open_lease, range(MAX_SEATS), values, strict=True)):
                key = self._keys.state(lease.worker, lease.incarnation)
                (value,) = client.hmget(key, [field])
                with contextlib.suppress(MessageError):
                    found.append(
                        (lease, opener.open_fields(lease.worker, key, {field: value})[field] if value else b"")
                    )
        if opener.strangers and not found:
            raise DisagreementError(
                f"this worker cannot read the run at {RedisUrl.of(url)}: {next(iter(opener.strangers.values()))}; give "
                f"it the run's {term('run_key')}"
            )
        return found

    def claim(self, url: str, number: int, request: bytes) -> bool:
        """Write a request under a number, and return whether that was free. Raises SetupError."""
        key = self._keys.claim(number)
        sealed = bytes(self._authenticator().encrypt_field(key, "", request))
        try:
            with as_bus_errors(self._client(url), str(RedisUrl.of(url))):
                return bool(self._client(url).set(key, sealed, nx=True, ex=CLAIM_TTL_S))
        except BusError as error:
            raise SetupError(f"cannot ask to join: {error}") from None

    def withdraw(self, url: str, number: int) -> None:
        """Delete a claim, which a later run of the same name would read. Never fails."""
        with contextlib.suppress(redis.RedisError):
            self._client(url).delete(self._keys.claim(number))

    def close(self) -> None:
        for client in self._clients.values():
            disconnect(client)

    def _client(self, url: str) -> redis.Redis:
        if url not in self._clients:
            self._clients[url] = make_client(RedisUrl.of(url).far, self._access, fails_fast=True)
        return self._clients[url]

    def _authenticator(self) -> Authenticator:
        return Authenticator(self._run_key, self._keys, lambda line: None)
