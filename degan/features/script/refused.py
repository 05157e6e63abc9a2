"""Lets the corrected command of a refused script run as it is, without `--out` or `--resume`. No torch.

| the run in the folder | the command |
| --- | --- |
| has stopped in the middle, because a save was refused | continues it |
| has no checkpoint, or was refused at its start or after its last round | starts again, and keeps the old folder |
"""

import contextlib
import itertools
import os
from pathlib import Path

from degan.errors import os_errors
from degan.features.script.files import writers
from degan.storage.runs.folder import ENVIRONMENT, METRICS, SETTINGS, SHARDS, worker_folders
from degan.storage.runs.ranking import CHECKPOINTS, checkpoints_in
from degan.utils.logs import EVENTS, LOG

# In a worker's folder, from a refusal to its next start.
FILE = "refused"
CONTINUE, START_AGAIN = "continue", "start again"


def mark(home: Path, can_continue: bool) -> None:
    with contextlib.suppress(OSError):
        (home / FILE).write_text(CONTINUE if can_continue else START_AGAIN)


def clear(home: Path) -> None:
    with contextlib.suppress(OSError):
        (home / FILE).unlink()


def _marks(run: Path) -> set[str]:
    return {path.read_text() for path in run.glob(f"w[0-9]*/{FILE}")}


def has_trained(run: Path) -> bool:
    return any(checkpoints_in(folder) for folder in run.glob(f"w[0-9]*/{CHECKPOINTS}"))


def continues(run: Path) -> bool:
    return _marks(run) == {CONTINUE} and has_trained(run)


def starts_again(run: Path) -> bool:
    marks = _marks(run)
    return bool(marks) and (run / SETTINGS).exists() and (START_AGAIN in marks or not has_trained(run))


def set_aside(run: Path) -> Path:
    """Move the refused run's files into a folder inside it; returns that. Raises UsageError.

    The user's files may be in the run folder too, so only the settings, the workers' folders and the results move.
    """
    aside = next(one for count in itertools.count(1) if not (one := run / f"{FILE}-{count}").exists())
    with os_errors(f"cannot move the refused run to {aside}", "choose another --out"):
        aside.mkdir()
        files = [run / name for name in (writers.FOLDER, EVENTS, METRICS, LOG, "report.html", ENVIRONMENT, SHARDS)]
        for path in filter(Path.exists, [*worker_folders(run).values(), *files, run / SETTINGS]):
            os.rename(path, aside / path.name)
    return aside
