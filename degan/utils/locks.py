"""File locks, which the operating system holds for as long as the file is open.

They work between processes, between threads, and on NFS between hosts. A process releases its locks however it exits,
even by `kill -9`.

`filelock.FileLock` does not fit. Its release also ends the lock of a child that has inherited the file, it has no
shared lock for `is_locked`, and its audit hook slows down `id` and `copy.deepcopy` in the user's script.
"""

import contextlib
import fcntl
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO

POLL_S = 0.05


class NoLocksError(OSError):
    """The file system has no locks."""


def acquire(path: Path, timeout_s: float = 0.0, on_wait: Callable[[], None] = lambda: None) -> IO[str] | None:
    """Lock a file, creating it if missing. The holder may write to it, and may remove it before closing it.

    Args:
        timeout_s: how long to wait for another holder.
        on_wait: called once, before the wait.

    Returns:
        The open file; None after the timeout.

    Raises:
        NoLocksError: the file system has no locks.
        OSError: the file cannot be written.
    """
    deadline = time.monotonic() + timeout_s
    file = _try_to_lock(path)
    if file is None and timeout_s > 0:
        on_wait()
    # A blocking flock has no deadline.
    while file is None and time.monotonic() < deadline:
        time.sleep(POLL_S)
        file = _try_to_lock(path)
    return file


def is_locked(path: Path) -> bool:
    """Whether a process has locked a file, on this host or, if the file system reports it, on another."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        pass
    return False


def _try_to_lock(path: Path) -> IO[str] | None:
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(open(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "r+", encoding="utf-8"))
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        except OSError as error:
            raise NoLocksError(error.errno, error.strerror, str(path)) from None
        if not os.fstat(file.fileno()).st_nlink:
            # The previous holder has removed the file since it was opened here.
            return None
        stack.pop_all()
        return file
