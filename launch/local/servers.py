"""Finds, starts, checks and stops the run's local Redis servers.

The order of preference is `redis-server` or `valkey-server` on PATH, and then fakeredis's TCP server. The servers
persist nothing; the workers' checkpoints hold all state.

A worker reaches its own server through a Unix socket, which is cheaper than TCP. The others read over TCP, as they
would from another host. Without a socket, all connections use TCP.
"""

import contextlib
import importlib.metadata
import importlib.util
import os
import re
import shlex
import shutil
import signal
import socket
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from degan.errors import UsageError, os_errors
from degan.utils.installing import install_command
from degan.utils.sweeper import removed_if_killed
from launch import processes
from launch.hosts import nodes
from launch.interrupts import Interrupts
from launch.local.folder import RunFolder

KINDS = ("redis", "fake")
SERVERS = ("redis-server", "valkey-server")
HOST = "127.0.0.1"
MAX_ATTEMPTS = 5
START_TIMEOUT_S = 20.0
STOP_TIMEOUT_S = 5.0
POLL_S = 0.02
# A socket path is limited to 103 to 107 bytes, depending on the system.
MAX_SOCKET_BYTES = 100
INSTALL_HINTS = {
    "redis": "no redis-server or valkey-server on PATH; install one (apt install redis-server, brew install redis)",
    "fake": f"fakeredis is not installed; {install_command('local')}",
}


@dataclass(frozen=True)
class Program:
    """A server program: its kind and its path (None for fakeredis, which is a module)."""

    kind: str
    path: str | None

    def command(self, port: int, folder: Path, near: Path | None = None) -> list[str]:
        """Return a server's command line. `folder` is absolute; `near` is a Unix socket in addition to the port."""
        if self.path is None:
            return [sys.executable, "-m", "launch.local.fake", str(port)]
        # One argument per value: Redis 6 rejects the four values of a limit as a single argument.
        settings = [word for line in nodes.SETTINGS for word in shlex.split(f"--{line}")]
        command = [self.path, "--bind", HOST, "--port", str(port), "--daemonize", "no", *settings]
        command += ["--dir", str(folder), "--logfile", str(folder / "log.txt")]
        return command if near is None else [*command, "--unixsocket", str(near), "--unixsocketperm", "700"]

    def about(self) -> str:
        """Describe the program's kind, version and path."""
        if self.path is None:
            return f"fakeredis {importlib.metadata.version('fakeredis')}, a stand-in"
        try:
            output = processes.run([self.path, "--version"], START_TIMEOUT_S).output
        except UsageError:
            output = ""
        # "Redis server v=7.0.15 sha=..."; Valkey's output has the same form.
        version = next((word[2:] for word in output.split() if word.startswith("v=")), "of unknown version")
        return f"{Path(self.path).name} {version} ({self.path})"


def find(bus: str) -> Program:
    """Find the server program for `--bus`: one of `KINDS`, or for `auto` the first kind that is installed.

    Raises:
        UsageError: no program is installed; the message names what to install.
    """
    for kind in KINDS if bus == "auto" else (bus,):
        program = _find_kind(kind)
        if program is not None:
            return program
    if bus == "auto":
        raise UsageError(f"no Redis for the workers: {INSTALL_HINTS['redis']}, or {install_command('local')}")
    raise UsageError(f"--bus {bus}: {INSTALL_HINTS[bus]}, or use --bus auto")


def find_with_tls(since: int = 7, who: str = "the relay") -> str:
    """Return the path of the first server on PATH that has TLS and at least this major version, which `who` needs.

    Raises:
        UsageError: there is none; the message names the programs that were tried.
    """
    paths = _servers_on_path()
    for path in paths:
        with contextlib.suppress(UsageError):
            if _version_of(path) >= (since,):
                # This exits before listening: with TLS support for lack of a certificate, otherwise at the unknown
                # option.
                probe = processes.run([path, "--port", "0", "--tls-port", "1"], START_TIMEOUT_S)
                if "tls-cert-file" in probe.output + probe.errors:
                    return path
    cause = f"{', '.join(paths)} is older or has no TLS" if paths else "PATH has none"
    raise UsageError(
        f"{who} needs Redis {since} or newer, or Valkey, with TLS, but {cause}; install one (apt install redis-server, "
        "brew install redis)"
    )


def _servers_on_path() -> list[str]:
    candidates = (shutil.which(name, path=folder) for folder in os.get_exec_path() for name in SERVERS)
    return list(dict.fromkeys(path for path in candidates if path))


def _version_of(path: str) -> tuple[int, ...]:
    """The version of a server program; empty if it does not say."""
    with contextlib.suppress(UsageError):
        if found := re.search(r"\bv=(\d+(?:\.\d+)*)", processes.run([path, "--version"], START_TIMEOUT_S).output):
            return tuple(map(int, found[1].split(".")))
    return ()


def _find_kind(kind: str) -> Program | None:
    if kind == "redis":
        path = shutil.which("redis-server") or shutil.which("valkey-server")
        return Program(kind, path) if path else None
    return Program(kind, None) if importlib.util.find_spec("fakeredis") else None


def check_ports(first_port: int, count: int) -> None:
    """Refuse ports `first_port` to `first_port + count - 1` unless all are free.

    Raises:
        UsageError: a port is in use or is not a port number.
    """
    if not 1 <= first_port <= 65536 - count:
        raise UsageError(f"--port {first_port}: expected {count} ports between 1 and 65535")
    for port in range(first_port, first_port + count):
        with os_errors(f"--port {first_port}: port {port} cannot be used", "choose another --port"):
            _probe_port(port)


def _probe_port(port: int) -> int:
    """Bind a port for a moment, and return it; 0 picks a free one."""
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((HOST, port))
        return int(listener.getsockname()[1])


class SocketFolder:
    """A private folder with a short path for Unix sockets, removed however the launcher exits.

    Attributes:
        path: the folder; None if it cannot be created.
    """

    def __init__(self) -> None:
        self.path: Path | None = None
        self._cleaner = contextlib.ExitStack()
        try:
            # Not in the run folder: its path may be too long, and not every disk supports sockets.
            self.path = Path(tempfile.mkdtemp(prefix="degan-"))
            self._cleaner.enter_context(removed_if_killed(self.path))
        except OSError:
            self.close()

    def socket(self, name: str) -> Path | None:
        """Return the path for a server's socket; None if no socket is possible."""
        path = None if self.path is None else self.path / name
        return path if path is not None and len(os.fsencode(path)) <= MAX_SOCKET_BYTES else None

    def close(self) -> None:
        """Remove the folder. Idempotent."""
        if self.path is not None:
            shutil.rmtree(self.path, ignore_errors=True)
            self.path = None
        self._cleaner.close()


class Server:
    """One server process, its port, its socket (if it has one) and its log."""

    def __init__(self, program: Program, folder: Path, fixed_port: int | None, near: Path | None = None) -> None:
        self.program = program
        self.folder = folder
        self.log = folder / "log.txt"
        self._unix_socket = near
        self.version = importlib.metadata.version("fakeredis") if program.path is None else None
        self._fixed_port = fixed_port
        self._start()

    def _start(self) -> None:
        self._log_start = self.log.stat().st_size if self.log.exists() else 0
        self.port = _probe_port(0) if self._fixed_port is None else self._fixed_port
        with open(self.log, "ab") as log:
            command = self.program.command(self.port, self.folder, self._unix_socket)
            self.process = processes.start(command, log)

    def wait(self, interrupts: Interrupts, timeout_s: float) -> None:
        """Wait until the server responds. If another process took the free port first, retry with a new one.

        Raises:
            UsageError: the server exited or does not respond; the message has the last lines of its log.
        """
        attempts = 1
        deadline = time.monotonic() + timeout_s
        while not self._is_ready():
            interrupts.check()
            if self.process.poll() is not None:
                log_tail = " ".join(self.last_lines()).lower()
                if self._unix_socket is not None and "unix socket" in log_tail:
                    self._unix_socket = None
                    self._start()
                    continue
                is_port_taken = "address already in use" in log_tail
                if not is_port_taken or self._fixed_port is not None or attempts == MAX_ATTEMPTS:
                    raise self._start_error(f"did not start ({processes.describe_exit(self.process.returncode)})")
                attempts += 1
                self._start()
            if time.monotonic() > deadline:
                raise self._start_error(f"did not answer within {timeout_s:.0f} s")
            interrupts.wait(POLL_S)

    def _start_error(self, what: str) -> UsageError:
        lines = self.last_lines() or ["(its log is empty)"]
        return UsageError("\n  ".join([f"the {self.program.kind} server on port {self.port} {what}:", *lines]))

    def _is_ready(self) -> bool:
        import redis
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        client = redis.Redis(
            HOST,
            self.port,
            protocol=2,
            socket_timeout=1.0,
            socket_connect_timeout=1.0,
            retry=Retry(NoBackoff(), 0),
        )
        with contextlib.closing(client):
            try:
                client.ping()
                if self.program.path is None:
                    return self.process.poll() is None
                info = client.info("server")
            except redis.RedisError:
                return False
        self.version = info.get("valkey_version") or info.get("redis_version")
        # Another server that took the port may respond too. Only on Linux is the child the server process itself.
        return not sys.platform.startswith("linux") or info.get("process_id") == self.process.pid

    def last_lines(self) -> list[str]:
        """The last lines of the server's log since its start."""
        return processes.last_lines(self.log, start=self._log_start)

    @property
    def url(self) -> str:
        """The URL for all workers."""
        return f"redis://{HOST}:{self.port}/0"

    @property
    def worker_url(self) -> str:
        """The URL for the server's own worker: with the socket, if there is one."""
        if self._unix_socket is None or not self._unix_socket.is_socket():
            return self.url
        return f"{self.url}?socket={quote(str(self._unix_socket))}"


class Servers:
    """All servers of a run. `stop` ends every started server, also after an error."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self._servers: list[Server] = []
        self._sockets: SocketFolder | None = None
        self._reported_ports: set[int] = set()

    def start(self, folder: RunFolder, count: int, first_port: int | None, interrupts: Interrupts) -> list[str]:
        """Start `count` servers and wait until all answer.

        Args:
            first_port: the first port; None for any free ones.

        Returns:
            Their URLs, for the workers.

        Raises:
            UsageError: a server did not start; the message has the last lines of its log.
        """
        # fakeredis' server supports ports only.
        self._sockets = SocketFolder() if self.program.path is not None else None
        for index in range(count):
            home = folder.folder(f"redis{index}").resolve()
            unix_socket = self._sockets.socket(str(index)) if self._sockets is not None else None
            self._servers.append(
                Server(self.program, home, None if first_port is None else first_port + index, unix_socket)
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        for server in self._servers:
            server.wait(interrupts, max(1.0, deadline - time.monotonic()))
        return [server.worker_url for server in self._servers]

    @property
    def addresses(self) -> list[str]:
        """The servers' TCP URLs, for the log."""
        return [server.url for server in self._servers]

    @property
    def version(self) -> str | None:
        """The version of the first server."""
        return self._servers[0].version if self._servers else None

    def newly_dead(self) -> list[Server]:
        """Return the servers that have exited unexpectedly since the last call."""
        dead = [s for s in self._servers if s.process.poll() is not None and s.port not in self._reported_ports]
        self._reported_ports.update(server.port for server in dead)
        return dead

    def stop(self) -> None:
        """End all servers; they have nothing to save."""
        processes.stop([server.process for server in self._servers], signal.SIGTERM, STOP_TIMEOUT_S)
        if self._sockets is not None:
            self._sockets.close()
