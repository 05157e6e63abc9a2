"""An operating-system lock that allows one launch per run folder at a time.

The lock file is beside the folder, so a run that fails to start leaves no folder. The kernel releases the lock when the
process ends, also after `kill -9` or a power cut. On NFS it holds for all hosts.
"""

import contextlib
import os
import platform
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO

from degan.errors import UsageError, os_errors
from degan.utils.locks import acquire, is_locked

# How long a launch retries the lock, because its holder may be about to exit.
LOCK_RETRY_S = 1.0


@contextlib.contextmanager
def held(folder: Path, warn: Callable[[str], None]) -> Iterator[None]:
    """Lock a run folder against other launches, on any host, for the duration of the context.

    Args:
        folder: the run folder, which need not exist yet.
        warn: called if the file system has no locks; the launch continues without one.

    Raises:
        UsageError: another process holds the folder, or its parent folder cannot be made.
    """
    path = _lock_path(folder)
    missing = [parent for parent in path.parents if not parent.exists()]
    with os_errors(f"cannot write to {folder}", "choose another --out"):
        path.parent.mkdir(parents=True, exist_ok=True)
    try:
        file = _acquire(path, folder)
    except OSError as error:
        warn(f"cannot lock {path}: {error.strerror or error}; start nothing else in {folder} until this run ends")
        file = None
    with file or contextlib.nullcontext():
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                if file is not None:
                    path.unlink()
                # Remove the parents created above, if they are still empty.
                for parent in missing:
                    parent.rmdir()


def check_free(folder: Path) -> None:
    """Refuse a run folder that a process holds. Raises UsageError."""
    if _lock_path(folder).exists():
        with held(folder, lambda text: None):
            pass


def is_held(folder: Path) -> bool:
    """Whether a process holds a run folder."""
    return is_locked(_lock_path(folder))


def _lock_path(folder: Path) -> Path:
    resolved = folder.resolve()
    return resolved.parent / f".{resolved.name}.lock"


def _acquire(path: Path, folder: Path) -> IO[str]:
    """Lock the file and write this process's name. Raises OSError if it cannot be locked, UsageError if it is held."""
    file = acquire(path, LOCK_RETRY_S)
    if file is None:
        raise UsageError(
            f"{folder} is in use by {_holder(path)}; wait until it ends, stop it by Ctrl-C or kill, "
            "or choose another --out"
        )
    # The lock is still valid if the name cannot be written, as on a full disk.
    with contextlib.suppress(OSError):
        name = f"process {os.getpid()} on {platform.node()} since {time.strftime('%Y-%m-%d %H:%M:%S')}"
        file.truncate(0)
        os.write(file.fileno(), name.encode())
        os.fsync(file.fileno())
    return file


def _holder(path: Path) -> str:
    """The process that a lock file names."""
    try:
        return path.read_text(encoding="utf-8") or "another process"
    except OSError:
        return "another process"
