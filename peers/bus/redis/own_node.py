"""This worker's own Redis node. Commands are retried while the server is unreachable or full."""

import contextlib
import random
import threading
import time
from collections.abc import Callable

import redis

from peers import activity
from peers.bus.outage import Outage
from peers.bus.redis.client import disconnect, drop_idle_connections
from peers.bus.redis.diagnosis import bus_error, explain_error, is_retryable, known_cause, quote
from peers.errors import BusError, UnreachableError

# The error codes for out of memory and out of disk space.
FULL_ERROR_CODES = ("OOM", "MISCONF")
# The global generator is the user's, and a retry must not change what a seeded script draws.
_JITTER = random.Random()


class OwnNode:
    """Runs commands on this worker's own node, with retries.

    Args:
        address: the server's address, for error messages.
        worker: this worker's number, for error messages.
        timeout_s: how long to retry an unreachable server.
        full_timeout_s: how long to retry a full server.

    Attributes:
        retries: how many commands were retried.
        make_room: called before each retry while the server is full.
    """

    def __init__(
        self,
        client: redis.Redis,
        address: str,
        worker: int,
        timeout_s: float,
        full_timeout_s: float,
        log: Callable[[str], None],
    ):
        self.client = client
        self.worker = worker
        self.log = log
        self.retries = 0
        self.make_room: Callable[[], None] = lambda: None
        self._address = address
        self._timeout_s = timeout_s
        self._full_timeout_s = full_timeout_s
        # One tracker per kind of command, because a full Redis refuses some kinds and accepts others.
        self._outages: dict[str, Outage] = {}
        self._closing = threading.Event()

    def with_retries[Answer](self, action: Callable[[], Answer], what: str, is_answered: bool = True) -> Answer:
        """Run `action`, retrying with jittered backoff until the timeout while the server is unreachable or full.

        Args:
            what: the kind of command, for messages.
            is_answered: whether the action waits for the replies. An action that only sends cannot end an outage.

        Raises:
            BusError: the timeout has expired.
            UnreachableError: retrying cannot help.
        """
        began = time.monotonic()
        delay_s = 0.05
        outage = self._outages.get(what)
        if outage is None:
            outage = self._outages.setdefault(what, Outage("own Redis", self.log))
        while True:
            try:
                result = action()
                if is_answered:
                    outage.record_success()
                return result
            except redis.RedisError as error:
                # A full Redis may accept entries again after `make_room`.
                is_full = quote(error).startswith(FULL_ERROR_CODES)
                timeout_s = self._full_timeout_s if is_full else self._timeout_s
                has_time = time.monotonic() - began < timeout_s and not self._closing.is_set()
                if not has_time or not is_retryable(error):
                    raise self.failed(f"worker {self.worker} cannot {what} on its own Redis", error) from None
                drop_idle_connections(self.client)
                self.retries += 1
                outage.fails(f"own Redis fails to {what} ({explain_error(error)}); trying for {timeout_s:g} s")
                if is_full:
                    with contextlib.suppress(redis.RedisError):
                        self.make_room()
                activity.safe_point()
                self._closing.wait(delay_s * _JITTER.uniform(0.5, 1.0))
                delay_s = min(2.0, delay_s * 2)

    def failed(self, what: str, error: redis.RedisError) -> BusError | UnreachableError:
        """Build the error for the user: an UnreachableError if retrying cannot help, otherwise a BusError."""
        cause = known_cause(error)
        if cause is not None and cause.is_final:
            return UnreachableError(
                self._address, f"{cause.seen} ({quote(error).rstrip('.')})", cause.fix, code=cause.code
            )
        return bus_error(what, error)

    def close(self) -> None:
        """Interrupt all retries, and close the client."""
        self._closing.set()
        disconnect(self.client)
