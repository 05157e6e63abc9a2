"""The Redis of a task. It also shows the other tasks how this one fares, because the store may not outlive a node."""

import contextlib
import ipaddress
import signal
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import quote

from degan.errors import UsageError
from launch.hosts import agent, nodes, protected
from launch.local import servers
from peers.bus.redis.secret import RunSecret

STATE_KEY = "degan-task"
# A task is `STOPPING` from a signal until its worker has ended, and then `INTERRUPTED`. `GONE` is never stored.
RUNNING, STOPPING, INTERRUPTED, ENDED, FAILED, GONE = "running", "stopping", "interrupted", "ended", "failed", "gone"


@contextlib.contextmanager
def serving(
    folder: Path, secret: RunSecret, is_one_node: bool, ignored: Sequence[signal.Signals]
) -> Iterator[int | str]:
    """Run a server that dies with this process. Raises UsageError.

    Args:
        is_one_node: whether all tasks are on this machine. Then a server without TLS can use a private Unix socket.
        ignored: a scheduler may send these to all processes of a job, and the workers need Redis to stop together.

    Yields:
        Its port, or the URL of its socket.
    """
    try:
        program, has_tls = protected.find_program(), True
    except UsageError as error:
        program, has_tls = agent.describe()["redis"], False
        if program is None or not is_one_node:
            raise UsageError(f"{socket.gethostname()}: {error}") from None

    if not has_tls:
        path = folder / "redis.sock"
        url = f"unix://{quote(str(path))}"
        conf = "\n".join(["port 0", f'unixsocket "{path}"', *nodes.SETTINGS])
        with protected.running(program, folder, {nodes.CONF: conf}, url, secret, ignored):
            yield url
        return

    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    url = nodes.NodeAddress(servers.HOST, port).url
    with protected.running(program, folder, protected.files(secret, port), url, secret, ignored):
        yield port


def urls_of(routes: Sequence[tuple[str, str, int | str]]) -> list[str]:
    """`routes` has each task's address, the address at which it reaches the store, and what `serving` has yielded."""
    # On the store's own node, its name may resolve to a loopback address.
    outside = next((store for _, store, _ in routes if store and not _is_loopback(store)), "")
    hosts = [(outside if outside and _is_loopback(own) else own, port) for own, _, port in routes]
    return [port if isinstance(port, str) else nodes.NodeAddress(host, port).url for host, port in hosts]


def _is_loopback(address: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return False


def show(url: str, secret: RunSecret, state: str) -> None:
    with protected.visiting(url, secret) as client:
        client.set(STATE_KEY, state)


def state_at(url: str, secret: RunSecret) -> str:
    with protected.visiting(url, secret) as client:
        value = client.get(STATE_KEY)
        return value.decode() if isinstance(value, bytes) else RUNNING
    return GONE
