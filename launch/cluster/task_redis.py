"""The Redis of a task. It also shows the other tasks how this one fares, because the store may not outlive a node."""

from __future__ import annotations

import contextlib
import ipaddress
import signal
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path

import redis

from degan.errors import UsageError
from degan.utils.atomic import PRIVATE, write_atomically
from launch import processes
from launch.hosts import agent, nodes
from launch.local import servers
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.tls import Access

STATE_KEY = "degan-task"
# A task is `STOPPING` from a signal until its worker has ended, and then `INTERRUPTED`. `GONE` is never stored.
RUNNING, STOPPING, INTERRUPTED, ENDED, FAILED, GONE = "running", "stopping", "interrupted", "ended", "failed", "gone"


@contextlib.contextmanager
def serving(folder: Path, password: str, ignored: Sequence[signal.Signals]) -> Iterator[int]:
    """Run a server that dies with this process, and yield its port. Raises UsageError."""
    if (program := agent.describe()["redis"]) is None:
        raise UsageError(f"{socket.gethostname()}: {servers.INSTALL_HINTS['redis']}")
    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    write_atomically(folder / nodes.CONF, nodes.password_conf(port, password), mode=PRIVATE)

    # A scheduler may signal all processes of a job, and the workers need Redis to stop together. It would replace
    # an ignored signal's handler, but keeps a mask.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ignored)
    try:
        with open(folder / "redis.txt", "wb") as log:
            server = processes.start([program, str(folder / nodes.CONF)], log, folder=folder)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        agent.await_redis(server, port, folder / "redis.txt")
        yield port
    finally:
        processes.stop([server], None, 0)


def urls_of(routes: Sequence[tuple[str, str, int]], password: str) -> list[str]:
    """`routes` has each task's address, the address at which it reaches the store, and its port."""
    # On the store's own node, its name may resolve to a loopback address.
    outside = next((store for _, store, _ in routes if store and not _is_loopback(store)), "")
    hosts = [(outside if outside and _is_loopback(own) else own, port) for own, _, port in routes]
    return [f"redis://:{password}@{f'[{host}]' if ':' in host else host}:{port}" for host, port in hosts]


def _is_loopback(address: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return False


def show(url: str, state: str) -> None:
    with _client(url) as client:
        client.set(STATE_KEY, state)


def state_at(url: str) -> str:
    state = GONE
    with _client(url) as client:
        value = client.get(STATE_KEY)
        state = value.decode() if isinstance(value, bytes) else RUNNING
    return state


@contextlib.contextmanager
def _client(url: str) -> Iterator[redis.Redis]:
    client = make_client(url, Access(), fails_fast=True)
    try:
        with contextlib.suppress(redis.RedisError):
            yield client
    finally:
        disconnect(client)
