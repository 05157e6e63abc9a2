"""Nodes that cannot serve a run, one of each kind: real servers in another mode or state, and other servers."""

import contextlib
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import redis

from tests.support import servers


@dataclass(frozen=True)
class Unfit:
    """A kind of node.

    Attributes:
        start: a context with the URL of such a node.
        seen: what a person reads of its cause.
        fix: a part of what to do.
        is_seen_by_peers: whether a worker of another host sees it too.
    """

    name: str
    start: Callable[[], contextlib.AbstractContextManager[str]]
    seen: str
    fix: str
    is_seen_by_peers: bool = True


def _server(*options: str, commands: tuple[str, ...] = (), end: str = "") -> Callable:
    """A server with options, after some commands; `end` takes the place of the database in its URL."""

    @contextlib.contextmanager
    def start() -> Iterator[str]:
        with servers.redis_server(options=options) as url, redis.Redis.from_url(url) as client:
            for command in commands:
                client.execute_command(*command.split())
            yield url.removesuffix("/0") + (end or "/0")

    return start


@contextlib.contextmanager
def _cluster() -> Iterator[str]:
    # By default the second port is 10,000 above the first, and may be none.
    with servers.redis_server(options=("--cluster-enabled", "yes", "--cluster-port", str(servers.free_port()))) as url:
        yield url


def _user(*rules: str) -> Callable:
    @contextlib.contextmanager
    def start() -> Iterator[str]:
        with servers.redis_server() as url, redis.Redis.from_url(url) as client:
            client.execute_command("ACL SETUSER", "someone", "on", ">secret", "~*", "+@all", *rules)
            yield url.replace("redis://", "redis://someone:secret@")

    return start


@contextlib.contextmanager
def _replica() -> Iterator[str]:
    with servers.redis_server() as primary, servers.redis_server() as url, redis.Redis.from_url(url) as client:
        client.replicaof("127.0.0.1", primary.rpartition(":")[2].partition("/")[0])
        yield url


@contextlib.contextmanager
def _sentinel() -> Iterator[str]:
    port = servers.free_port()
    with tempfile.TemporaryDirectory() as folder:
        conf = Path(folder) / "sentinel.conf"
        conf.write_text(f"port {port}\nbind 127.0.0.1\ndir {folder}\n", encoding="ascii")
        with servers.process([shutil.which("redis-server") or "redis-server", str(conf), "--sentinel"], port) as url:
            yield url


@contextlib.contextmanager
def _no_disk() -> Iterator[str]:
    """A server whose snapshot has failed: its folder is gone."""
    with (
        tempfile.TemporaryDirectory() as parent,
        servers.redis_server(options=("--save", "3600 1000000", "--enable-protected-configs", "yes")) as url,
        redis.Redis.from_url(url) as client,
    ):
        gone = Path(parent) / "gone"
        gone.mkdir()
        client.config_set("dir", str(gone))
        gone.rmdir()
        client.set("x", "1")
        client.bgsave()
        deadline = time.monotonic() + 20
        while client.info("persistence")["rdb_last_bgsave_status"] == "ok":
            assert time.monotonic() < deadline
            time.sleep(0.01)
        yield url


@contextlib.contextmanager
def greeter(greeting: bytes) -> Iterator[str]:
    """A server that sends a greeting at once, and hangs up at the first word of the client."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def greet(one: socket.socket) -> None:
            with contextlib.suppress(OSError), one:
                one.sendall(greeting)
                one.recv(65536)

        def serve() -> None:
            with contextlib.suppress(OSError):
                while True:
                    threading.Thread(target=greet, args=server.accept()[:1], daemon=True).start()

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield f"redis://127.0.0.1:{server.getsockname()[1]}"
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join(10)


@contextlib.contextmanager
def _tls() -> Iterator[str]:
    """A Redis that speaks TLS, named by a URL for one that does not."""
    port = servers.free_port()
    with tempfile.TemporaryDirectory() as folder:
        key, certificate = Path(folder) / "key", Path(folder) / "crt"
        words = [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "1",
        ]
        words += ["-subj", "/CN=localhost", "-keyout", str(key), "-out", str(certificate)]
        subprocess.run(words, check=True, capture_output=True, timeout=30)
        plain = servers.free_port()
        options = ("--tls-port", str(port), "--tls-cert-file", str(certificate), "--tls-key-file", str(key))
        with servers.redis_server(plain, (*options, "--tls-ca-cert-file", str(certificate))):
            yield f"redis://127.0.0.1:{port}"


PROTECTED = b"-DENIED Redis is running in protected mode because protected mode is enabled\r\n"
BUFFER = ("--client-output-buffer-limit", "normal", "100kb", "50kb", "5")

KINDS = (
    Unfit("replica", _replica, "read-only replica", "its primary"),
    Unfit("cluster", _cluster, "a node of a Redis Cluster", "cluster-enabled no"),
    Unfit("sentinel", _sentinel, "a Redis Sentinel", "SENTINEL get-master-addr-by-name"),
    Unfit("protected mode", lambda: greeter(PROTECTED), "in protected mode", "requirepass"),
    Unfit("password", _server(commands=("CONFIG SET requirepass right",)), "requires a password", "redis://:PASSWORD@"),
    Unfit("TLS", _tls, "it expects TLS", "rediss://"),
    Unfit("SSH", lambda: greeter(b"SSH-2.0-OpenSSH_9.6\r\n"), "an SSH server", "correct the port"),
    # The client that waits for the start of the server is one of the two.
    Unfit("clients", _server("--maxclients", "2"), "maxclients is 2; this run needs", "maxclients"),
    Unfit("database", _server(end="/99"), "no database", "databases"),
    Unfit("memory", _server("--maxmemory", "3mb"), "this run needs", "CONFIG SET maxmemory", False),
    Unfit(
        "eviction",
        _server("--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"),
        "allkeys-lru",
        "noeviction",
        False,
    ),
    Unfit("buffers", _server(*BUFFER), "every reader is cut off", "client-output-buffer-limit", False),
    Unfit("disk", _no_disk, "cannot save to its disk", "free disk space"),
    Unfit("renamed", _server("--rename-command", "MULTI", ""), "lacks a command", "rename-command", False),
    Unfit("renamed read", _server("--rename-command", "XREAD", ""), "lacks a command", "rename-command"),
    Unfit("user", _user("-xadd"), "may not XADD", "ACL SETUSER someone", False),
    Unfit("user's keys", _user("resetkeys", "~other:*"), "may not", "ACL SETUSER"),
    Unfit(
        "replicas", _server("--min-replicas-to-write", "1"), "refuses writes without replicas", "min-replicas", False
    ),
)
