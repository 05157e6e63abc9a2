"""Removes a temporary folder whose owner is killed, as by `kill -9`, and so cannot remove it itself."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

# `read` returns once every process has closed the other end of the pipe, however it has ended.
SWEEP = 'trap "" HUP INT TERM USR1 USR2; read -r _; rm -rf -- "$0"'


@contextlib.contextmanager
def removed_if_killed(folder: Path) -> Iterator[int]:
    """A context that removes the folder if this process dies within it. An orderly exit leaves the folder alone.

    Yields:
        A file descriptor. If a child inherits it, the folder stays until that child has ended too.

    Raises:
        OSError: no process can be started.
    """
    theirs, ours = os.pipe()
    try:
        sweeper = subprocess.Popen(
            ["/bin/sh", "-c", SWEEP, str(folder.absolute())],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            yield ours
        finally:
            sweeper.kill()
            sweeper.wait()
    finally:
        os.close(theirs)
        os.close(ours)
