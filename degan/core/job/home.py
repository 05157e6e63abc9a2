"""A worker's folder `wN` in the run folder. A lock on its file `pid` allows one process at a time."""

import contextlib
import os
import platform
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO

from degan.errors import UsageError, os_errors
from degan.storage.runs.folder import ENVIRONMENT, worker_folders
from degan.storage.runs.lines import read_object
from degan.utils.locks import is_locked
from degan.utils.logs import EVENTS, LOG, Log
from degan.utils.pid_files import hold, holder

# The time that a replaced worker has to end, after each signal.
TAKEOVER_TIMEOUT_S = 10.0
POLL_S = 0.1


@contextlib.contextmanager
def locked(folder: Path, worker: int, log: Log) -> Iterator[None]:
    """Create and lock the folder, and log into it. It is removed again if the worker writes nothing else.

    Raises:
        UsageError: the folder cannot be written, or another worker holds it.
    """
    with os_errors(f"cannot write to {folder}", "choose another --out"):
        folder.mkdir(parents=True, exist_ok=True)
        probe = folder / ".writable"
        probe.touch()
        probe.unlink()

    file = lock(folder, worker)
    try:
        log.log_to(folder / LOG)
        yield
    finally:
        file.close()
        _remove_if_unused(folder, log)


def lock(folder: Path, worker: int) -> IO[str]:
    """Write this process's pid to the folder's `pid` file, which stays locked while open.

    Raises:
        UsageError: another process holds the lock.
    """
    file = hold(folder / "pid")
    if file is None:
        other = (folder / "pid").read_text(encoding="ascii").strip() or "another one"
        record = {"host": platform.node(), "started": "just now", **read_object(folder / ENVIRONMENT)}
        raise UsageError(
            f"worker {worker} is already running on {record['host']} as process {other} ({record['started']}), "
            f"in {folder}; "
            "give this one another number or another --out, stop that one first, or replace it with --takeover"
        )
    return file


def take_over(folder: Path, worker: int, log: Callable[[str], None]) -> None:
    """End the process that holds a folder, by SIGTERM and then SIGKILL. Raises UsageError if it survives."""
    for signum in (signal.SIGTERM, signal.SIGKILL):
        pid = holder(folder / "pid")
        if pid is None:
            break
        log(f"taking worker {worker} over from process {pid}, which gets a {signum.name}")
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)
        deadline = time.monotonic() + TAKEOVER_TIMEOUT_S
        while _is_held(folder, pid) and time.monotonic() < deadline:
            time.sleep(POLL_S)
    if folder.exists():
        lock(folder, worker).close()


def idle_folders(run: Path) -> dict[int, Path]:
    """The workers' folders that have checkpoints, and whose workers do not run."""
    homes = worker_folders(run).items()
    return {
        number: home for number, home in homes if any(home.glob("checkpoints/[0-9]*")) and not is_locked(home / "pid")
    }


def why_not_new(idle: Mapping[int, Path], worker: int) -> str:
    """The line that forbids a new start beside these `idle_folders`; empty without any."""
    for number, folder in idle.items():
        return (
            f"worker {worker} would begin the run again, but {folder} has checkpoints; resume worker {number} too, "
            f"or if this host has a new number, rename that folder to w{worker}"
        )
    return ""


def _is_held(folder: Path, pid: int) -> bool:
    # A dying process shows no open files shortly before its locks are released.
    return holder(folder / "pid") == pid or is_locked(folder / "pid")


def _remove_if_unused(folder: Path, log: Log) -> None:
    with contextlib.suppress(OSError):
        own_files = {folder / "pid", folder / EVENTS} | ({log.log_file} if log.log_file else set())
        if set(folder.iterdir()) <= own_files:
            log.close_log()
            for path in own_files:
                path.unlink(missing_ok=True)
            folder.rmdir()
            folder.parent.rmdir()
