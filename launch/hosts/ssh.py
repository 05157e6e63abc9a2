"""A host and its agent, reached with the system's ssh, so the user's configuration, keys and known hosts apply."""

import base64
import contextlib
import hashlib
import json
import os
import re
import shlex
import tarfile
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from types import SimpleNamespace
from typing import IO, Any

from degan.errors import UsageError, is_out_of_space
from launch import package, processes
from launch.hosts import boot

OPTIONS: tuple[str, ...] = ("-T", "-o", "BatchMode=yes", "-o", "ServerAliveInterval=15", "-o", "ConnectTimeout=15")
# An alias for interactive logins may have a command of its own. OpenSSH before 7.6 does not know that option, and a
# narrower pattern would replace the user's.
OPTIONS += ("-o", "IgnoreUnknown=*", "-o", "RemoteCommand=none")
# Every shell, including tcsh and fish, parses this the same way: it has no quote, backslash or "!".
EXEC_HEX = "import sys;exec(bytes.fromhex(sys.argv[1]))"
FRAME = re.compile(rb"degan:([0-9]+)\n")
# A host may load Python from a slow disk, and a response may be megabytes over a slow link.
START_TIMEOUT_S, RESPONSE_TIMEOUT_S = 90.0, 600.0
# How long ssh gets to exit after its output has closed.
EXIT_TIMEOUT_S = 5.0
# ssh's exit code for a failed connection; otherwise it returns the command's.
SSH_FAILED = 255
NO_OUTPUT = "it exited without output; check that its ~/.bashrc does not end the shell or redirect the output"
FIXES = {
    "Permission denied": "set up login without a password: ssh-copy-id {target}",
    "Host key verification failed": "log in by hand once, and verify its key: ssh {target}",
    "timed out": "check that it is up, that no firewall drops packets, and that no tunnel needs a lower MTU",
}


class ConnectionLostError(Exception):
    """The connection has ended. Processes started on the host keep running."""


def _safe_members(archive: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield an archive's files and folders, owned by this user. Symbolic links and devices are skipped.

    Raises:
        tarfile.TarError: a path escapes the archive's folder.
    """
    for member in archive:
        if not (member.isfile() or member.isdir() or member.islnk()):
            continue
        for path in map(PurePosixPath, (member.name, member.linkname)):
            if path.is_absolute() or ".." in path.parts:
                raise tarfile.TarError(f"{str(path)!r} is outside of the folder")

        member.uid = os.getuid()
        member.gid = os.getgid()
        member.uname = ""
        member.gname = ""
        member.mode = member.mode & 0o755 | (0o700 if member.isdir() else 0o600)
        yield member


@dataclass(eq=False)
class Host:
    """One host.

    Attributes:
        target: as given to ssh: a name, user@name, or ssh://user@name:port.
        address: where the other hosts reach this one; an IPv6 address has no brackets.
        python: the remote interpreter that has degan.
        ssh: the SSH command.
        has_address: whether the user gave the address; otherwise `launch.hosts.reach` may find a better one.
        port: the port of its Redis; 0 for any free one.
        publishes_on: the target of the host whose Redis its workers use; empty if it has its own.
        brings_code: whether this machine's degan is copied there, instead of using an installed one.
        packages: the remote folder of that copy, once it exists.
        gives_real_images: whether `fetch` also copies real images from the host's private data.
        kept_images: the files with such images that the last `fetch` left on the host.
    """

    target: str
    address: str
    python: str = "python3"
    ssh: tuple[str, ...] = ("ssh",)
    brings_code: bool = False
    has_address: bool = False
    port: int = 0
    publishes_on: str = ""
    packages: str = ""
    gives_real_images: bool = False
    kept_images: list[str] = field(default_factory=list)
    _agent: processes.Child | None = None
    _errors: IO[bytes] | None = None
    _other_output: deque[str] = field(default_factory=lambda: deque(maxlen=3))
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def ask(self, do: str, **words: Any) -> dict[str, Any]:
        """Send a request to the agent, starting it if necessary, and return the response.

        Raises:
            ConnectionLostError: there is no connection.
            UsageError: the request failed on the host.
        """
        with self._lock:
            self._send(do=do, **words)
            return self._answer(RESPONSE_TIMEOUT_S)

    def fetch(self, folder: str, target: Path, **request: Any) -> dict[str, Any]:
        """Copy a run folder of the host; `request` and the result are those of `agent._pack`.

        Raises:
            OSError: this machine's disk is full.
            UsageError: any other failure.
        """
        problem: Exception | None = None
        try:
            with self._lock:
                request |= {"real_images": True} if self.gives_real_images else {}
                self._send(do="pack", folder=folder, **request)
                frames = self._frames()
                packed: Any = SimpleNamespace(read=lambda size: next(frames, b""))
                try:
                    with tarfile.open(fileobj=packed, mode="r|") as archive:
                        archive.extractall(target, _safe_members(archive))
                except (OSError, tarfile.TarError) as error:
                    problem = error if is_out_of_space(error) else UsageError(f"{self.target}: {error}")
                # Drain the rest of the message after the archive. The agent's response, with any error, follows.
                deque(frames, maxlen=0)
                response = self._answer(RESPONSE_TIMEOUT_S)
                self.kept_images = list(response.get("kept", []))
        except (ConnectionLostError, UsageError) as error:
            problem = error
        if problem is not None and is_out_of_space(problem):
            raise problem
        if problem is not None:
            raise UsageError(f"cannot copy {folder} from {problem}")
        return response

    def another_connection(self) -> Host:
        """For transfers that must not delay this connection's requests."""
        return replace(self, _agent=None, _other_output=deque(maxlen=3), _lock=threading.Lock())

    def cut(self) -> None:
        """Kill the connection, even while a request is waiting for its response."""
        if (agent := self._agent) is not None:
            processes.kill(agent)

    def close(self) -> None:
        """End the connection, and the agent with it."""
        with self._lock:
            if self._agent is not None:
                self.cut()
                self._close_and_explain()

    @property
    def line(self) -> str:
        """Its entry in `--hosts`."""
        address = (f"[{self.address}]" if ":" in self.address else self.address) + (
            f":{self.port}" if self.port else ""
        )
        options = {"address": address if self.has_address else "", "python": self.python, "redis": self.publishes_on}
        return " ".join([self.target, *(f"{name}={value}" for name, value in options.items() if value)])

    @property
    def has_redis(self) -> bool:
        """Whether it runs a Redis of its own."""
        return not self.publishes_on

    @property
    def redis_host(self) -> str:
        """The target of the host that runs its workers' Redis."""
        return self.publishes_on or self.target

    @property
    def interpreter(self) -> str:
        """The shell prefix for running a degan command on the host."""
        return (f"env PYTHONPATH={shlex.quote(self.packages)} " if self.packages else "") + self._python

    @property
    def _python(self) -> str:
        # A shell expands ~ only outside quotes.
        home = "~/" if self.python.startswith("~/") else ""
        return home + shlex.quote(self.python.removeprefix(home))

    def _send(self, **fields: Any) -> None:
        if self._agent is None:
            self._start()
        self._write(json.dumps(fields))

    def _write(self, line: str) -> None:
        assert self._agent is not None and self._agent.stdin is not None
        # A lost connection is detected when the answer is read.
        with contextlib.suppress(OSError):
            self._agent.stdin.write(line.encode() + b"\n")
            self._agent.stdin.flush()

    def _start(self) -> None:
        if self.brings_code and not self.packages:
            self.packages = f"~/.degan/packages-{hashlib.sha256(package.archive()).hexdigest()[:12]}"
        text = Path(boot.__file__).read_bytes().hex()
        command = f"{self._python} -I -S -W ignore -c '{EXEC_HEX}' {text} {shlex.quote(self.packages)}"
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        self._other_output.clear()
        self._agent = processes.start(
            [*self.ssh, *OPTIONS, self.target, command],
            processes.PIPE,
            self._errors,
            bond=processes.Lifetime.FREE,
            environment=os.environ,
            stdin=processes.PIPE,
        )
        # A ~/.bashrc may exec another shell, which drops the command and reads one from stdin instead.
        self._write(command)
        response = self._answer(START_TIMEOUT_S)
        if "wants" in response:
            self._write(json.dumps({"packages": base64.b64encode(package.archive()).decode()}))
            response = self._answer(RESPONSE_TIMEOUT_S)
        if self.packages:
            self.packages = response["root"]

    def _answer(self, timeout_s: float) -> dict[str, Any]:
        """Read the agent's next message. Raises ConnectionLostError, UsageError."""
        assert self._agent is not None
        agent = self._agent
        timed_out = threading.Event()

        def give_up() -> None:
            timed_out.set()
            processes.kill(agent)

        watchdog = threading.Timer(timeout_s, give_up)
        watchdog.start()
        try:
            response: dict[str, Any] = json.loads(b"".join(self._frames()))
        except ConnectionLostError as error:
            if not timed_out.is_set():
                raise
            cause = str(error).removeprefix(f"{self.target}: ")
            last_output = "" if cause == NO_OUTPUT else f"; its last output: {cause}"
            fix = "check that its ~/.bashrc does not start another shell or wait for input"
            raise ConnectionLostError(
                f"{self.target}: no answer within {timeout_s:.0f} s; {fix}{last_output}"
            ) from None
        except ValueError:
            self.cut()
            raise ConnectionLostError(
                f"{self.target}: its answer cannot be read ({self._close_and_explain()})"
            ) from None
        finally:
            watchdog.cancel()
        if "error" in response:
            raise UsageError(f"{self.target}: {response['error']}")
        return response

    def _frames(self) -> Iterator[bytes]:
        """Yield the next message's frames, and keep other lines as the host's output. Raises ConnectionLostError."""
        assert self._agent is not None and self._agent.stdout is not None
        while line := self._agent.stdout.readline():
            if frame := FRAME.fullmatch(line):
                if frame[1] == b"0":
                    return
                yield self._agent.stdout.read(int(frame[1]))
            elif line.strip():
                self._other_output.append(line.decode("utf-8", "replace").strip())
        raise ConnectionLostError(f"{self.target}: {self._close_and_explain()}")

    def _close_and_explain(self) -> str:
        """Close the ended connection, and return the reason from its last output."""
        assert self._agent is not None and self._errors is not None
        agent, errors, self._agent = self._agent, self._errors, None
        for pipe in filter(None, (agent.stdin, agent.stdout)):
            with contextlib.suppress(OSError):
                pipe.close()
        processes.stop([agent], None, EXIT_TIMEOUT_S)
        errors.seek(0)
        lines = errors.read().decode("utf-8", "replace").strip().splitlines() or list(self._other_output)
        errors.close()
        # A shell may print more after the line about this command.
        relevant = [line for line in lines if self.python.removeprefix("~") in line or "Error: " in line]
        why = (relevant or lines or [NO_OUTPUT])[-1].strip()
        is_ssh_error = agent.returncode == SSH_FAILED
        if not is_ssh_error and any(phrase in why for phrase in ("No module named", "not found", "No such file")):
            why = f"{self.python} has no degan there ({why}); install it, or choose another --python"
        fixes = [fix.format(target=self.target) for phrase, fix in FIXES.items() if is_ssh_error and phrase in why]
        return "; ".join([why, *fixes])
