"""Subprocess helpers: `run` waits for a command's result, and `start` returns a process to watch and stop."""

import contextlib
import enum
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple, Protocol

from degan.errors import UsageError
from degan.utils.console import USAGE_ERROR

ROOT = Path(__file__).resolve().parent.parent
DIE_WITH_PARENT = ROOT / "degan" / "utils" / "die_with_parent.py"
POLL_S = 0.05
# A killed process exits almost at once; taking this long means that a disk or driver hangs.
KILL_TIMEOUT_S = 10.0
TAIL_BYTES = 16 * 1024
TAIL_LINES = 12
PIPE, DEVNULL = subprocess.PIPE, subprocess.DEVNULL
Child = subprocess.Popen[bytes]


class Process(Protocol):
    """The subset of `subprocess.Popen` that the launcher uses."""

    pid: int

    @property
    def returncode(self) -> int | None: ...

    def poll(self) -> int | None: ...

    def wait(self, timeout: float) -> int: ...

    def send_signal(self, number: int, /) -> None: ...

    def kill(self) -> None: ...


class Lifetime(enum.Enum):
    """How a child's lifetime and signals are tied to this process."""

    # It dies with the thread that starts it, even after `kill -9` (`degan.utils.die_with_parent`), and does not receive
    # the terminal's Ctrl-C.
    DIES_WITH_US = enum.auto()
    # It receives the terminal's signals, and those that a scheduler sends to this process group.
    IN_OUR_GROUP = enum.auto()
    # It has its own session, and may outlive this process.
    FREE = enum.auto()


class CommandResult(NamedTuple):
    code: int
    output: str
    errors: str


def run(
    command: Sequence[str], timeout_s: float | None = None, environment: Mapping[str, str] | None = None
) -> CommandResult:
    """Run a command to its end.

    Raises:
        UsageError: it cannot be started, or has not ended in time.
    """
    try:
        result = subprocess.run(
            command, stdin=DEVNULL, capture_output=True, errors="replace", timeout=timeout_s, env=environment
        )
    except subprocess.TimeoutExpired as error:
        raise UsageError(f"{command[0]} took longer than {error.timeout:.0f} s and was stopped") from None
    except OSError as error:
        raise UsageError(f"cannot run {command[0]}: {error.strerror or error}") from None
    return CommandResult(result.returncode, result.stdout, result.stderr)


def start(
    command: Sequence[str],
    output: IO[bytes] | int | None,
    errors: IO[bytes] | int | None = subprocess.STDOUT,
    *,
    bond: Lifetime = Lifetime.DIES_WITH_US,
    environment: Mapping[str, str] | None = None,
    stdin: int | None = DEVNULL,
    passed: Sequence[int] = (),
    folder: Path | None = None,
) -> Child:
    """Start a command.

    Args:
        output, errors, stdin: a file, `PIPE`, `DEVNULL`, or None to inherit. By default, errors go to the output.
        environment: defaults to `environment_for_degan()`.
        passed: descriptors that the child gets under the same numbers.
        folder: the working directory.
    """
    wrapper = (
        [sys.executable, "-I", "-S", str(DIE_WITH_PARENT), str(os.getpid())] if bond is Lifetime.DIES_WITH_US else []
    )
    return subprocess.Popen(
        [*wrapper, *command],
        stdin=stdin,
        stdout=output,
        stderr=errors,
        env=environment_for_degan() if environment is None else environment,
        cwd=folder,
        start_new_session=bond is not Lifetime.IN_OUR_GROUP,
        pass_fds=passed,
    )


def ignore_signals(numbers: Iterable[signal.Signals], command: Sequence[str]) -> list[str]:
    """Wrap a command so that it starts with these signals ignored."""
    names = " ".join(number.name.removeprefix("SIG") for number in numbers)
    return ["sh", "-c", f'trap "" {names}; exec "$@"', "sh", *command]


def split_args(option: str, text: str) -> list[str]:
    """Split an option's value into another program's arguments, as a shell does. Raises UsageError."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"{option} {text}: {str(error).lower()}; quote it as you would for a shell") from None


def environment_for_degan(one_thread: bool = False) -> dict[str, str]:
    """Return a copy of the environment in which Python finds this degan.

    Args:
        one_thread: one OpenMP and one MKL thread, unless the user has set these.
    """
    environment = dict(os.environ)
    if ROOT.name not in ("site-packages", "dist-packages"):
        paths = [str(ROOT), *filter(None, [environment.get("PYTHONPATH")])]
        environment["PYTHONPATH"] = os.pathsep.join(paths)
    # `-m launch` must not find a launch.py of the current folder.
    environment["PYTHONSAFEPATH"] = "1"
    environment["PYTHONUNBUFFERED"] = "1"
    if one_thread:
        environment.setdefault("OMP_NUM_THREADS", "1")
        environment.setdefault("MKL_NUM_THREADS", "1")
    return environment


def stop[P: Process](
    processes: Iterable[P],
    number: signal.Signals | None,
    grace_s: float,
    tick: Callable[[], bool] = lambda: False,
) -> list[P]:
    """Send the signal `number`, unless it is None, wait up to `grace_s`, and then kill the remaining processes.

    Args:
        tick: called between two polls; True ends the wait.

    Returns:
        The processes that had to be killed. All have exited, except those that even SIGKILL cannot end.
    """
    running = [process for process in processes if process.poll() is None]
    deadline = time.monotonic() + grace_s
    if number is not None:
        # Workers that share a process get one signal together.
        for process in {process.pid: process for process in running}.values():
            process.send_signal(number)
    while running and time.monotonic() < deadline and not tick():
        time.sleep(POLL_S)
        running = [process for process in running if process.poll() is None]
    for process in running:
        kill(process)
    for process in running:
        # It exits once its disk or driver responds again; the caller has other processes to stop.
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(KILL_TIMEOUT_S)
    return running


def wait(process: Process, timeout_s: float, tick: Callable[[], bool]) -> bool:
    """Wait for the end of `process`; kill it after `timeout_s`, or when `tick`, called between two polls, returns True.

    Returns:
        Whether the process ended by itself.
    """
    return not stop([process], None, timeout_s, tick)


def kill(process: Process) -> None:
    """Kill a process and all processes in its session; does nothing if it has exited."""
    if process.poll() is None:
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError, PermissionError:
            # The child has not made its own session yet, or the session has ended already.
            process.kill()


def signal_pid(pid: int | None, number: signal.Signals) -> None:
    """Send a signal to a process that is not a child of this one; does nothing if it does not exist."""
    if pid is not None:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def describe_exit(code: int | None) -> str:
    """Describe an exit status: `exit code 2`, or `killed by SIGKILL`."""
    assert code is not None, "the process has ended"
    if code >= 0:
        return f"exit code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"killed by signal {-code}"


def read_output(file: IO[bytes], start: int) -> bytes:
    """The output of a child from byte `start` on.

    The child shares this file's position for its writes, so the read does not move the position.
    """
    return os.pread(file.fileno(), max(0, os.fstat(file.fileno()).st_size - start), start)


def output_lines(file: IO[bytes]) -> list[str]:
    """The lines that a child has written to its output, without empty ones."""
    return _lines(read_output(file, 0))


def failure(action: str, code: int | None, lines: list[str], fix: str = "") -> UsageError:
    """Build the error for a failed child: its own last line for a user error, or else how it exited.

    Args:
        action: what failed, for the beginning of the error.
        lines: the lines of its standard error.
        fix: what the user can do if the child gives no advice.
    """
    if code == USAGE_ERROR and lines:
        # An error in custom code has its traceback below that line.
        first = max((number for number, line in enumerate(lines) if line.startswith("degan: ")), default=-1)
        return UsageError("\n".join(lines[first:]).removeprefix("degan: "))
    head = "; ".join(filter(None, [f"{action} failed ({describe_exit(code)})", fix, "its last lines:"]))
    return UsageError("\n  ".join([head, *lines[-TAIL_LINES:]]))


def last_lines(path: Path, count: int = TAIL_LINES, start: int = 0) -> list[str]:
    """Return the last lines of a file from byte `start` on; [] if it cannot be read."""
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(start, size - TAIL_BYTES))
            return _lines(file.read())[-count:]
    except OSError:
        return []


def _lines(data: bytes) -> list[str]:
    return [line.rstrip() for line in data.decode("utf-8", "replace").splitlines() if line.strip()]
