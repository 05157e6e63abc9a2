"""Owns the Redis of a worker that was started by hand: `python -m degan.worker.keeper FILE URL BIND`.

FILE has the run's secret, and URL is the server's on this host; see `main`. The keeper prints why it cannot start, or
nothing, and closes its output. It outlives the worker (`launch.hosts.own_node`), because the peers still read the node.

| state of the node | the keeper |
| --- | --- |
| a worker of any host is connected | stays |
| a finished worker's peer has not finished, and may return for the final model | stays until that record expires |
| otherwise | ends after `IDLE_S` |

Unless a worker is connected, it also ends when a keeper of the same user with another secret needs the port.
"""

import contextlib
import os
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import msgspec
import redis

from degan.errors import UsageError
from degan.settings.credentials import load_secret
from degan.utils.sweeper import removed_if_killed
from launch.hosts import protected
from peers.bus.parallel import ask_all
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.url import RedisUrl

IDLE_S, POLL_S, PEER_POLL_S = 20.0, 0.5, 4.0
# Longer than a poll of a silent peer.
RELEASE_TIMEOUT_S = 10.0
# In a keeper's folder. Another keeper deletes it to ask for the port.
CLAIM = "port-claim"
# The connections of workers have names that begin with this; see `peers.bus.redis.misplaced.client_name`.
WORKER_PREFIX = "degan:"
FINISH_PREFIX = "degan-node:"


class Finish(msgspec.Struct, frozen=True):
    """The record of a finished worker at its node, under `finish_key`.

    Attributes:
        urls: each worker's node; None if they cannot all be asked, as in a run that takes newcomers.
        time_s: distinguishes two runs with the same settings.
    """

    run: str
    step: int
    urls: tuple[str, ...] | None
    time_s: float


def finish_key(run: str, worker: int) -> str:
    return f"{FINISH_PREFIX}{run}:{worker}"


class Absentees:
    """Finds out whether a worker of a finished run has yet to finish. The node of one that has may be gone by now."""

    def __init__(self, secret: RunSecret):
        self._secret = secret
        self._finished: set[tuple[Finish, int]] = set()

    def exist(self, client: redis.Redis) -> bool:
        values: list[Any] = [client.get(key) for key in client.scan_iter(f"{FINISH_PREFIX}*", 1000)]
        records = [msgspec.json.decode(value, type=Finish) for value in values if value]
        peers = {(record, worker) for record in records for worker in range(len(record.urls or ()))}
        ask_all(self._poll, peers - self._finished)
        return not peers <= self._finished or any(record.urls is None for record in records)

    def _poll(self, peer: tuple[Finish, int]) -> None:
        record, worker = peer
        assert record.urls is not None, "only listed workers are polled"
        with protected.visiting(record.urls[worker], self._secret) as client:
            value: Any = client.get(finish_key(record.run, worker))
            # A lower step is from before an extension.
            if value and msgspec.json.decode(value, type=Finish).step >= record.step:
                self._finished.add(peer)


def keep(url: str, secret: RunSecret, claim: Path) -> None:
    """Return when the server is no longer needed, or does not answer."""
    claim.touch()
    absentees, is_awaited = Absentees(secret), False
    used_at_s, next_poll_s = time.monotonic(), 0.0
    with protected.visiting(url, secret) as client:
        while is_awaited or time.monotonic() < used_at_s + IDLE_S:
            time.sleep(POLL_S)
            is_asked = not claim.exists()
            claim.touch()
            try:
                connections: Any = client.client_list()
                if any(one["name"].startswith(WORKER_PREFIX) for one in connections):
                    used_at_s = time.monotonic()
                elif is_asked:
                    return
                if time.monotonic() > next_poll_s:
                    is_awaited = absentees.exist(client)
                    next_poll_s = time.monotonic() + PEER_POLL_S
            except redis.TimeoutError:
                # On a busy machine, a server that is slow to answer is still in use.
                used_at_s = time.monotonic()


def folder_prefix(port: int) -> str:
    return f"degan-node-{port}-"


def ask_to_release(port: int) -> None:
    """Ask this user's keepers of a port to end, unless a worker is connected."""
    for folder in Path(tempfile.gettempdir()).glob(f"{folder_prefix(port)}*"):
        with contextlib.suppress(OSError):
            (folder / CLAIM).unlink()


def _claim_port(url: str, bind: str, secret: RunSecret) -> bool:
    """Wait until the port is free; False if another worker of the run has started the server. Raises UsageError."""
    port = RedisUrl.of(url).place.port
    deadline_s = time.monotonic() + RELEASE_TIMEOUT_S
    while True:
        try:
            socket.create_server((bind, port), family=socket.AF_INET6 if ":" in bind else socket.AF_INET).close()
            return True
        except OSError as error:
            if protected.answers(url, secret):
                return False
            if time.monotonic() > deadline_s:
                raise UsageError(
                    f"port {port} cannot be used ({os.strerror(error.errno or 0)}); end the program or the run with "
                    "another secret that has it, or choose another port in `peers`"
                ) from None
        ask_to_release(port)
        time.sleep(POLL_S)


def main(file: str, url: str, bind: str = "") -> int:
    """Run the server, at the address `bind` or else at all; returns the exit code."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    port = RedisUrl.of(url).place.port
    try:
        secret, program = load_secret(file), protected.find_program()
        if not _claim_port(url, bind, secret):
            return 0
        with (
            tempfile.TemporaryDirectory(prefix=folder_prefix(port)) as name,
            removed_if_killed(Path(name)),
            protected.running(program, Path(name), protected.files(secret, port, bind=bind), url, secret),
            open(os.devnull, "wb") as nowhere,
        ):
            for stream in (sys.stdout, sys.stderr):
                os.dup2(nowhere.fileno(), stream.fileno())
            keep(url, secret, Path(name, CLAIM))
    except (UsageError, OSError) as error:
        print(error)
        return 2
    return 0
