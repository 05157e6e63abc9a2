"""A client that remembers how far away its node is, and whether it is silent.

A silent node is switched off, frozen, or behind a firewall that drops packets, so each command would wait for a
timeout. Instead its commands fail at once, and one thread pings it until it answers or refuses.

A node that has never answered is silent after one timeout. Any other may be behind a saturated link, and is silent only
if the first ping times out as well. Bulk transfers have their own connections and timeouts, and are never held back.
"""

import copy
import math
import threading
import time
from typing import Any

import redis

from peers.bus.redis.diagnosis import PARSE_ERRORS

# A failure that takes this long counts as a timeout. In a LAN, a host that is off gives "no route" after 3 s.
SLOW_FAILURE_S = 1.0
# The limits of what a reader requests ahead: in round trips, and in bytes, which the server must buffer.
AHEAD_ROUND_TRIPS = 4
MAX_AHEAD_BYTES = 16 * 1024 * 1024


class NodeClient(redis.Redis):
    """A redis-py client of one node. Thread-safe.

    Attributes:
        fails_fast: whether commands fail at once while the node is silent.
        round_trip_s: the duration of the fastest command so far.
    """

    def __init__(self, *arguments: Any, **options: Any):
        self.fails_fast = False
        self.round_trip_s = math.inf
        self._silence: redis.RedisError | None = None
        self._answered_s = -math.inf
        self._is_probing = False
        self._probe_lock = threading.Lock()
        super().__init__(*arguments, **options)

    def execute_command(self, *arguments: Any, **options: Any) -> Any:
        if self.fails_fast and (silence := self._silence) is not None:
            raise copy.copy(silence) from silence
        began_s = time.monotonic()
        try:
            reply = super().execute_command(*arguments, **options)  # type: ignore[no-untyped-call]
        except redis.RedisError as error:
            with self._probe_lock:
                if self.fails_fast and not self._is_probing and _is_timeout(error, began_s):
                    self._is_probing = True
                    self._silence = error if self._answered_s == -math.inf else None
                    threading.Thread(target=self._probe, name="degan-probe", daemon=True).start()
            raise
        self._answered_s = time.monotonic()
        self.round_trip_s = min(self.round_trip_s, self._answered_s - began_s)
        return reply

    def scale_ahead(self, took_s: float) -> float:
        """The factor by which to scale a request that took so long, so that it fills the link and no more."""
        return AHEAD_ROUND_TRIPS * (self.round_trip_s / took_s if took_s > self.round_trip_s else 1.0)

    def is_volatile(self) -> bool:
        """Whether the server says that it has neither an append-only file nor a replica. Raises redis.RedisError."""
        try:
            info: Any = self.info()
        except redis.ResponseError:
            return False
        return bool(info.get("aof_enabled") == 0 and info.get("connected_slaves") == 0)

    def close(self) -> None:
        self.fails_fast = False
        super().close()

    def _probe(self) -> None:
        """Ping the node until it answers or refuses, or this client is closed."""
        try:
            while self.fails_fast:
                began_s = time.monotonic()
                try:
                    super().execute_command("PING")  # type: ignore[no-untyped-call]
                    return
                except redis.RedisError as error:
                    if not _is_timeout(error, began_s) or self._answered_s > began_s:
                        return
                    self._silence = error
                except (OSError, *PARSE_ERRORS):
                    return
        finally:
            with self._probe_lock:
                self._silence = None
                self._is_probing = False


class _NoConnection(redis.Connection):
    def connect(self) -> None:
        raise redis.ConnectionError("its address is not known yet")


def unlocated_client() -> NodeClient:
    """A client whose commands fail, until it gets the `connection_pool` of a real one."""
    return NodeClient(connection_pool=redis.ConnectionPool(connection_class=_NoConnection))


def _is_timeout(error: redis.RedisError, began_s: float) -> bool:
    is_unanswered = isinstance(error, redis.ConnectionError | redis.TimeoutError)
    return is_unanswered and time.monotonic() - began_s >= SLOW_FAILURE_S
