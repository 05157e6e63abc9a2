"""A Redis that only holders of a run's secret can use (`peers.bus.redis.secret`): its files, and its start."""

import contextlib
import hashlib
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import redis

from degan.errors import UsageError
from degan.utils.atomic import PRIVATE, write_atomically
from launch import processes
from launch.hosts import nodes
from launch.local import servers
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.secret import USER, RunSecret
from peers.bus.redis.tls import Access

PEM, LOG = "node.pem", "redis.txt"
# The first major version with TLS and users.
TLS_SINCE = 6


def find_program() -> str:
    """Return the path of a server that has TLS. Raises UsageError."""
    return servers.find_with_tls(TLS_SINCE, "a worker")


def files(secret: RunSecret, port: int, folder: str = ".", bind: str = "") -> dict[str, str]:
    """Return the server's files by name.

    Args:
        folder: where the server finds them.
        bind: its only address; empty for all.
    """
    digest = hashlib.sha256(secret.password.encode()).hexdigest()
    lines = [
        *([f"bind {bind}"] if bind else []),
        "port 0",
        f"tls-port {port}",
        *(f"tls-{kind}-file {folder}/{PEM}" for kind in ("cert", "key", "ca-cert")),
        "tls-auth-clients yes",
        "user default off resetpass",
        f"user {USER} on #{digest} ~* +@all -@admin -@scripting +client",
        "tcp-keepalive 60",
        *nodes.SETTINGS,
    ]
    return {nodes.CONF: "\n".join(lines) + "\n", PEM: secret.pem}


@contextlib.contextmanager
def running(
    program: str,
    folder: Path,
    texts: Mapping[str, str],
    url: str,
    secret: RunSecret,
    ignored: Sequence[signal.Signals] = (),
) -> Iterator[processes.Child]:
    """Run a server that dies with this thread, and yield it once it answers at `url`. Raises UsageError.

    Args:
        folder, texts: a private folder, and the files to write there.
        ignored: signals that must not end the server.
    """
    for name, text in texts.items():
        write_atomically(folder / name, text, mode=PRIVATE)

    # Redis would replace an ignored signal's handler, but keeps a mask.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ignored)
    try:
        with open(folder / LOG, "wb") as log:
            server = processes.start([program, str(folder / nodes.CONF)], log, folder=folder)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        deadline_s = time.monotonic() + servers.START_TIMEOUT_S
        while not answers(url, secret):
            if server.poll() is not None or time.monotonic() > deadline_s:
                raise UsageError(f"Redis did not start: {'; '.join(processes.last_lines(folder / LOG, 3))}")
            time.sleep(processes.POLL_S)
        yield server
    finally:
        processes.stop([server], None, 0)


def answers(url: str, secret: RunSecret) -> bool:
    """Whether a server at this URL accepts a holder of the secret."""
    with visiting(url, secret) as client:
        return bool(client.ping())
    return False


@contextlib.contextmanager
def visiting(url: str, secret: RunSecret) -> Iterator[redis.Redis]:
    """A client for a few commands. An error of the server or of the connection ends the context in silence."""
    client = make_client(url, Access(secret=secret))
    try:
        with contextlib.suppress(redis.RedisError):
            yield client
    finally:
        disconnect(client)
