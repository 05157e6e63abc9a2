"""PID files, which a worker or a server holds while it runs.

The process writes its ID into the file, and keeps the file open and locked. `holder` checks whether the process with
that ID has this very file open, because IDs are reused. It uses no timestamps, which may come from another machine's
clock. However a process exits, the system closes its files.
"""

import os
from pathlib import Path
from typing import IO

from degan.utils.locks import NoLocksError, acquire, is_locked

# Checking the lock (as a report does) holds it briefly, so `hold` waits this long.
LOCK_TIMEOUT_S = 0.2


def hold(path: Path) -> IO[str] | None:
    """Write this process's id into a file, and hold the file until the returned object is closed.

    Returns:
        None if another process holds the file; `holder` names it if it is on this host.

    Raises:
        OSError: the file cannot be written.
    """
    if holder(path) is not None:
        return None
    try:
        file = acquire(path, LOCK_TIMEOUT_S)
    except NoLocksError:
        file = path.open("r+", encoding="ascii")
    if file is not None:
        hand_over(file, os.getpid())
    return file


def hand_over(file: IO[str], pid: int) -> None:
    """Write a PID into a held file. A child that has inherited the file keeps holding it after this process exits."""
    file.seek(0)
    file.write(f"{pid}\n")
    file.truncate()
    file.flush()


def holder(path: Path) -> int | None:
    """The PID of the local process that holds a file; None if there is none."""
    try:
        pid, held = int(path.read_text(encoding="ascii")), path.stat()
    except OSError, ValueError:
        return None
    try:
        # psutil lists open files by path, which differs between a container and its host.
        # Without /proc, or for another user's process, only the lock can be checked.
        files = os.listdir(f"/proc/{pid}/fd") if os.path.isdir("/proc/self/fd") else None
    except PermissionError:
        files = None
    except OSError:
        return None
    if files is None:
        return pid if is_locked(path) else None
    return pid if any(_is_same(f"/proc/{pid}/fd/{file}", held) for file in files) else None


def _is_same(path: str, held: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(path), held)
    except OSError:
        # It was closed meanwhile.
        return False
