"""Redis servers for the tests, each a child process on a free port, ended by its own pid."""

import contextlib
import itertools
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

import redis

from launch.local.servers import INSTALL_HINTS, find

# Below the ports that the system assigns to outgoing connections and to listeners on port 0.
PORTS, BLOCK = range(20_000, 32_000), 250
START_S = 120.0


def free_port() -> int:
    """A port that nobody else takes, not even while its server restarts."""
    return next(_free_ports)


def _ports() -> Iterator[int]:
    """The free ports of one block, in turn; this process holds the block by listening on its first port."""
    for first in PORTS[::BLOCK]:
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", first)).detach()
            break
    else:
        raise AssertionError(f"all blocks of {PORTS} are taken")

    for port in itertools.cycle(range(first + 1, first + BLOCK)):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        yield port


_free_ports = _ports()


@contextlib.contextmanager
def process(command: list[str], port: int) -> Iterator[str]:
    """Run a server until it answers; yields its URL."""
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    client = redis.Redis(port=port, socket_timeout=5)
    try:
        deadline = time.monotonic() + START_S
        while True:
            try:
                client.ping()
                break
            except redis.RedisError:
                assert child.poll() is None, f"{command[0]} ended with {child.returncode}"
                assert time.monotonic() < deadline, f"{command[0]} does not answer"
                time.sleep(0.02)
        yield f"redis://127.0.0.1:{port}/0"
    finally:
        client.close()
        child.kill()
        child.wait(10)


@contextlib.contextmanager
def redis_server(port: int | None = None, options: tuple[str, ...] = ()) -> Iterator[str]:
    """The real server on PATH. Without one the test fails, and does not skip."""
    port = port or free_port()
    program = find("auto")
    assert program.path is not None, f"the tests need a real server: {INSTALL_HINTS['redis']}"
    with (
        tempfile.TemporaryDirectory() as folder,
        process(
            [program.path, "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", folder, *options], port
        ) as url,
    ):
        yield url


@contextlib.contextmanager
def fake_server(port: int | None = None) -> Iterator[str]:
    port = port or free_port()
    with process([sys.executable, "-m", "launch.local.fake", str(port)], port) as url:
        yield url
