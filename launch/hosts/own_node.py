"""The Redis of a worker that was started by hand with `security.secret`: the worker starts it if none is running.

`launch.hosts.keeper` owns the server, and ends it when nobody needs it.
"""

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import redis

from degan.errors import UsageError
from degan.settings import Experiment
from degan.settings.credentials import load_secret, secret_file
from launch import processes
from launch.hosts import keeper, protected
from launch.hosts.nodes import NodeAddress
from launch.placement import checkpoints_of
from peers.bus.redis.client import SOCKET_TIMEOUT_S, disconnect, make_client
from peers.bus.redis.keys import Keys
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.tls import Access, answers_without_tls
from peers.bus.redis.url import RedisUrl

POLL_S = 2.0


@contextlib.contextmanager
def serving(settings: Experiment, url: str, log: Callable[[str], None]) -> Iterator[None]:
    """A context in which this worker's node runs, unless it is the user's server or another host's.

    Raises:
        UsageError: the secret cannot be used, or the server cannot start.
    """
    file = secret_file(settings)
    if file is None or not _is_ours(settings, url, load_secret(file)):
        yield
        return

    node = _Node(os.path.abspath(os.path.expanduser(file)), url)
    try:
        if not node.answers():
            node.start()
            log(f"started a Redis at {RedisUrl.of(url)}, which only holders of {file} can use")
    except UsageError as error:
        if is_here(url):
            raise UsageError(f"cannot start the Redis at {RedisUrl.of(url)}: {error}") from None
        log(f"{RedisUrl.of(url)} is no address of this host, and no Redis can start here: {error}")
        yield
        return

    watcher = threading.Thread(target=node.watch, args=(log,), name="degan-node", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        node.is_left.set()
        watcher.join()


def _is_ours(settings: Experiment, url: str, secret: RunSecret) -> bool:
    """Whether the server at this URL is a keeper's on this host, or should be."""
    node = RedisUrl.of(url)
    if not node.takes_secret or node.near != node.far:
        return False
    is_elsewhere = not is_here(url)
    listed = settings.peers if isinstance(settings.peers, list) else []
    if is_elsewhere and (node.is_tls or sum(str(RedisUrl.of(one)) == str(node) for one in listed) > 1):
        return False
    with contextlib.suppress(OSError, UnicodeError):
        if answers_without_tls(socket.create_connection((node.place.host, node.place.port), SOCKET_TIMEOUT_S)):
            return False
    # Behind NAT, a host does not know its public address. So a node of this worker alone is its own, unless it runs.
    return not is_elsewhere or protected.answers(_loopback_url(node), secret) or not protected.answers(url, secret)


def _loopback_url(node: RedisUrl) -> str:
    return NodeAddress(_only_address(node) or "127.0.0.1", node.place.port).url


def _only_address(node: RedisUrl) -> str:
    """Where the server of a loopback URL listens; empty for any other, which listens at all addresses."""
    if not node.is_local:
        return ""
    return "127.0.0.1" if node.place.host == "localhost" else node.place.host


class _Node:
    """A keeper's server, and a connection that tells the keeper that a worker needs it."""

    def __init__(self, file: str, url: str):
        node = RedisUrl.of(url)
        self._arguments = [file, _loopback_url(node), _only_address(node)]
        self._client = make_client(_loopback_url(node), Access(secret=load_secret(file)))
        self._client.connection_pool.connection_kwargs["client_name"] = keeper.WORKER_PREFIX
        self.is_left = threading.Event()

    def answers(self) -> bool:
        with contextlib.suppress(redis.RedisError):
            return bool(self._client.ping())
        return False

    def start(self) -> None:
        """Raises UsageError."""
        # The shell exits at once, so that the keeper is no child of the worker.
        command = ["sh", "-c", '"$@" &', "sh", sys.executable, "-m", "degan.worker.keeper", *self._arguments]
        output, _ = processes.start(command, processes.PIPE, bond=processes.Lifetime.FREE).communicate()
        if not self.answers():
            raise UsageError(output.decode(errors="replace").strip().rpartition("\n")[2] or "it has ended at once")

    def watch(self, log: Callable[[str], None]) -> None:
        """Restart the server whenever it ends, until the worker leaves."""
        while not self.is_left.wait(POLL_S):
            try:
                self._client.ping()
            except redis.TimeoutError:
                continue
            except redis.RedisError:
                if not self.answers():
                    with contextlib.suppress(UsageError):
                        self.start()
                        log("this worker's Redis had ended, and was started again")
        disconnect(self._client)


def record_finish(settings: Experiment, worker: int, url: str, home: Path) -> None:
    """If this worker has left a finish mark, tell the keepers, for as long as that lasts. Raises as `load_secret`."""
    file = secret_file(settings)
    if file is None or not RedisUrl.of(url).takes_secret:
        return

    secret, keep_s = load_secret(file), 0
    with protected.visiting(url, secret) as client:
        keep_s = client.ttl(Keys(settings.name).finished(worker))
    if keep_s <= 0:
        return

    listed = settings.peers if isinstance(settings.peers, list) else []
    urls = None
    # A record has no password of a user's server.
    if not settings.bus.max_workers and all(RedisUrl.of(one).takes_secret for one in listed):
        urls = tuple(map(_first_database, listed))
    record = keeper.Finish(settings.name, max(checkpoints_of(home), default=0), urls, time.time())
    with protected.visiting(_first_database(url), secret) as client:
        client.set(keeper.finish_key(settings.name, worker), msgspec.json.encode(record), ex=keep_s)


def _first_database(url: str) -> str:
    node = RedisUrl.of(url)
    return node.at(node.place._replace(database=0))


def is_here(url: str) -> bool:
    """Whether a node is on this host: one of its addresses can be bound here."""
    place = RedisUrl.of(url).place
    if not place.port:
        return True
    try:
        addresses = socket.getaddrinfo(place.host, 0, type=socket.SOCK_STREAM)
    except OSError, UnicodeError, ValueError:
        return False
    for family, kind, protocol, _, address in addresses:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(address)
                return True
        except OSError:
            continue
    return False
