"""Tells a run from another that has later taken its folder.

A report outlives the place of its run, so its commands name the run in `VARIABLE`.
"""

import contextlib
import hashlib
import os
from pathlib import Path

from degan.errors import UsageError
from degan.storage.runs.folder import STATS, worker_folders
from degan.utils.logs import LOG

VARIABLE = "DEGAN_RUN_ID"


def of(folder: Path) -> str:
    """A digest of the first line that a run has written, which has its time; "" if there is none."""
    homes = [folder, *worker_folders(folder).values()]
    for path in (home / name for name in (LOG, STATS) for home in homes):
        with contextlib.suppress(OSError), path.open("rb") as file:
            if (line := file.readline()).endswith(b"\n"):
                return hashlib.sha256(line).hexdigest()[:12]
    return ""


def check(folder: Path) -> None:
    """Raise UsageError if the command is meant for another run. The processes that it starts are not checked again."""
    expected = os.environ.pop(VARIABLE, "")
    if expected and expected != of(folder):
        raise UsageError(
            f"{folder} does not hold the run of this command ({VARIABLE}); if that run was moved, "
            "`degan status` of its new folder prints the command"
        )
