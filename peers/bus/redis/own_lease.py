"""This worker's lease: the exclusive right to its number, renewed as long as the worker lives."""

import contextlib
from collections.abc import Callable, Collection
from typing import Any

import redis

from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.client import drop_idle_connections
from peers.bus.redis.keys import KEY_TTL_S, Keys
from peers.bus.redis.notices import NOTICE_TTL_S
from peers.bus.redis.own_node import OwnNode
from peers.bus.redis.writer import Writer
from peers.errors import DisagreementError, DuplicateError
from peers.types import Lease

# How long the previous incarnation's entries remain for peers that still read them. Kept short, because every restart
# adds another copy.
PREVIOUS_INCARNATION_TTL_S = 60


class OwnLease:
    """Claims, renews and releases the lease; see `peers.bus.interface.Bus`.

    Args:
        writer: the writer whose keys are renewed with the lease.
        peers: the peers to which this worker may have direct streams.
        authenticator: encrypts and verifies leases and stop requests.

    Attributes:
        is_stop_requested: whether the user has left a stop request on this node.
        host: this worker's host, from the lease; None before the claim.
    """

    def __init__(
        self,
        node: OwnNode,
        writer: Writer,
        keys: Keys,
        incarnation: str,
        peers: Collection[int],
        authenticator: Authenticator,
    ):
        self.is_stop_requested = False
        self.host: str | None = None
        self._node = node
        self._writer = writer
        self._keys = keys
        self._worker = node.worker
        self._incarnation = incarnation
        self._peers = peers
        self._authenticator = authenticator
        self._status = b""

    def acquire_lease(self, lease: Lease, ttl_s: float, may_replace: Callable[[Lease], bool]) -> Lease | None:
        key = self._keys.lease(self._worker)
        value = self._authenticator.seal_lease(lease)
        ttl_ms = int(ttl_s * 1000)

        def take(pipeline: redis.client.Pipeline) -> Lease | None:
            old = self._authenticator.open_lease(self._worker, pipeline.get(key))
            if self._worker in self._authenticator.strangers:
                raise DisagreementError(
                    f"another process is worker {self._worker}: {self._authenticator.strangers[self._worker]}; stop "
                    "that process, or wait until its lease expires"
                )
            # The lease may be this incarnation's own, if the reply to an earlier attempt was lost.
            if old is not None and old.incarnation != self._incarnation and not may_replace(old):
                raise DuplicateError(self._worker, old.host, old.pid)
            pipeline.multi()
            pipeline.set(key, value, px=ttl_ms)
            return old

        # The key is watched, so that only one of two workers that start at once gets the worker number.
        def claim() -> Lease | None:
            # redis-py's annotation does not allow the callable's return value.
            transaction: Any = self._node.client.transaction
            old: Lease | None = transaction(take, key, value_from_callable=True)
            return old

        old = self._node.with_retries(claim, "claim its number")
        self.host = lease.host
        self._node.with_retries(lambda: self._expire_previous_incarnation(ttl_s), "claim its number")
        return old

    def _expire_previous_incarnation(self, ttl_s: float) -> None:
        """Shorten the TTL of the previous incarnation's keys: peers replay and join only from the current one."""
        keys = self._keys
        me = self._worker
        key = self._keys.incarnation(self._worker)
        value: Any = self._node.client.get(key) or b""
        previous, *boards = value.decode(errors="replace").split(" ")
        pipeline = self._node.client.pipeline(transaction=False)
        if previous not in ("", self._incarnation):
            streams = [keys.out(me, previous), *(keys.direct(me, previous, peer) for peer in self._peers)]
            self._writer.previous_streams = streams
            for name in (keys.state(me, previous), *streams, *boards):
                pipeline.expire(name, max(PREVIOUS_INCARNATION_TTL_S, int(2 * ttl_s)))
        pipeline.delete(keys.notice(me))
        pipeline.set(key, self._writer.incarnation_value(), ex=KEY_TTL_S)
        pipeline.execute()

    def renew_lease(self, lease: Lease, ttl_s: float, may_restore: bool = True) -> str:
        key = self._keys.lease(self._worker)
        status_key, stop_key = self._keys.news(self._worker), self._keys.stop(self._worker)
        try:
            value, request = self._node.client.mget([key, stop_key])
            old = self._authenticator.open_lease(self._worker, value)
            if old is not None and old.incarnation != self._incarnation:
                return "taken"
            if request is not None and request == self._authenticator.mac_value(stop_key, self._incarnation.encode()):
                self.is_stop_requested = True
            if old is None:
                if not may_restore:
                    self._writer.check_writable()
                    return "expired"
                self._writer.check_all_retained()
            pipeline = self._node.client.pipeline(transaction=False)
            pipeline.set(key, self._authenticator.seal_lease(lease), px=int(ttl_s * 1000))
            if self._status:
                pipeline.set(status_key, self._authenticator.encrypt_field(status_key, "", self._status), ex=KEY_TTL_S)
            for name, seconds in self._writer.key_ttls_s().items():
                pipeline.expire(name, seconds)
            pipeline.execute()
        except redis.RedisError as error:
            drop_idle_connections(self._node.client)
            raise self._node.failed("cannot renew the lease", error) from None
        return "restored" if old is None else "held"

    def set_status(self, status: bytes) -> None:
        self._status = status

    def put_notice(self, line: str, seconds: int | None = None) -> None:
        key = self._keys.notice(self._worker)
        with contextlib.suppress(redis.RedisError):
            self._node.client.set(
                key, self._authenticator.encrypt_field(key, "", line.encode()), ex=seconds or NOTICE_TTL_S
            )

    def delete_notice(self) -> None:
        with contextlib.suppress(redis.RedisError):
            self._node.client.delete(self._keys.notice(self._worker))

    def release_lease(self) -> None:
        key = self._keys.lease(self._worker)
        try:
            old = self._authenticator.open_lease(self._worker, self._node.client.get(key))
            if old is not None and old.incarnation == self._incarnation:
                self._node.client.delete(key)
        except redis.RedisError:
            pass  # The lease expires by itself.
