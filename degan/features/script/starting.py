"""Workers that share a run folder wait until each script has reached its loop, or has ended.

A script may read its data for an hour first. The rendezvous cannot distinguish it from a script that has failed, and
would begin without it. A lock can: the system frees it however the process ends.
"""

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from degan.errors import UsageError
from degan.features.script import environment
from degan.settings.schema.modes.leader import MAX_PASS_S
from degan.utils.locks import POLL_S, acquire, is_locked

FILE = "starting"
TELL_AFTER_S = 5.0


class StartupLock:
    """A lock that is held until the script reaches its loop. It needs the worker's folder, which a launcher creates."""

    def __init__(self, home: Path):
        self._path = home.absolute() / FILE
        self._file = None
        with contextlib.suppress(OSError):
            self._file = acquire(self._path, timeout_s=4 * POLL_S)

    def end(self) -> None:
        if self._file is not None:
            # The script's forks inherit the lock, so the file itself must be deleted.
            self._path.unlink(missing_ok=True)
            self._file.close()
            self._file = None

    def await_others(self, log: Callable[[str], None]) -> None:
        """Release the lock, and wait for the other workers of the run folder."""
        self.end()
        began_s = time.monotonic()
        has_logged = False
        while others := [path.parent.name[1:] for path in self._path.parents[1].glob(f"w*/{FILE}") if is_locked(path)]:
            waited_s = time.monotonic() - began_s
            if waited_s > MAX_PASS_S:
                return
            if waited_s > TELL_AFTER_S and not has_logged:
                has_logged = True
                log(f"waiting for worker {', '.join(sorted(others))}, whose script has not reached degan.rounds")
            time.sleep(POLL_S)


def check_number(number: str | None) -> None:
    """Refuse a worker's number that would come from torchrun's variables. Raises UsageError."""
    if number is None and environment.is_under_torchrun():
        raise UsageError(
            "under torchrun, with URLs in `peers` or the local mode, all ranks of a script are one worker; give its "
            "number: -m degan.worker 0 ..."
        )


def lock(home: Path) -> StartupLock | None:
    """Take the startup lock; under torchrun only rank 0 holds it."""
    return None if environment.is_other_rank() else StartupLock(home)
