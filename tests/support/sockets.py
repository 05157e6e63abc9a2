"""The network sockets of real processes, from Linux's /proc."""

import contextlib
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

# The states in /proc/net/tcp and /proc/net/udp.
CONNECTED, LISTENING = "01", "0A"


@dataclass
class Sockets:
    """What some processes have had open.

    Attributes:
        listening: the local ports that accept TCP connections, or UDP datagrams from anywhere.
        connected: the remote TCP ports, by process.
    """

    listening: set[int] = field(default_factory=set)
    connected: dict[int, set[int]] = field(default_factory=dict)

    def add(self, pid: int) -> None:
        """Add the present sockets of a process and of its descendants."""
        for member in _tree(pid):
            # A process may end at any time.
            with contextlib.suppress(OSError):
                for protocol, state, local, remote in _sockets(member):
                    if state == LISTENING or (protocol == "udp" and state != CONNECTED):
                        self.listening.add(local)
                    elif protocol == "tcp" and state == CONNECTED:
                        self.connected.setdefault(member, set()).add(remote)


@contextlib.contextmanager
def watch(*pids: int) -> Iterator[Sockets]:
    """Sample the sockets of these processes and their descendants, ten times a second."""
    found, is_over = Sockets(), threading.Event()

    def sample() -> None:
        while not is_over.wait(0.1):
            for pid in pids:
                found.add(pid)

    with ThreadPoolExecutor(1) as pool:
        sampling = pool.submit(sample)
        try:
            yield found
        finally:
            is_over.set()
        sampling.result()


def _tree(pid: int) -> Iterator[int]:
    yield pid
    children = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                children += Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
    for child in children:
        yield from _tree(int(child))


def _sockets(pid: int) -> Iterator[tuple[str, str, int, int]]:
    """The protocol, state, local port and remote port of each socket of a process."""
    targets = set()
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            targets.add(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
    if not any(target.startswith("socket:") for target in targets):
        return
    for table in ("tcp", "tcp6", "udp", "udp6"):
        path = Path(f"/proc/{pid}/net/{table}")
        for line in path.read_text().splitlines()[1:] if path.exists() else ():
            _, local, remote, state, *_, inode = line.split()[:10]
            if f"socket:[{inode}]" in targets:
                yield table[:3], state, *(int(address.rpartition(":")[2], 16) for address in (local, remote))
