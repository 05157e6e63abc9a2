"""Moves what a run has stored after a step to `wN/yielded/resume-K`, when it trains those steps again.

    resume-1/000500/  snapshots/  fakes-*.png    the worker's checkpoints, snapshots and grids
             run/fakes-*.png                     the grids of the run folder
             stats.jsonl                         a copy of the statistics as they were

No resume, command or report looks there.
"""

import contextlib
import itertools
import shutil
from pathlib import Path

from degan.storage.runs.folder import STATS, YIELDED
from degan.storage.runs.images import grids_in
from degan.storage.runs.ranking import CHECKPOINTS, checkpoints_in
from degan.storage.runs.snapshots import FOLDER, snapshots_of


def later_checkpoints(home: Path, step: int) -> list[int]:
    return [one for one in checkpoints_in(home / CHECKPOINTS) if one > step]


def move_after(home: Path, step: int, run: Path | None = None) -> Path | None:
    """Set a worker's later files aside; returns their new folder, if there are any. Raises OSError.

    Args:
        run: the run folder, if its grids go too.
    """
    sources = {
        "": [*checkpoints_in(home / CHECKPOINTS).items(), *grids_in(home).items()],
        FOLDER: list(snapshots_of(home).items()),
        "run": list(grids_in(run).items()) if run else [],
    }
    later = [(name, path) for name, files in sources.items() for saved, path in files if saved > step]
    if not later:
        return None

    aside = next(one for count in itertools.count(1) if not (one := home / YIELDED / f"resume-{count}").exists())
    for name, path in later:
        (aside / name).mkdir(parents=True, exist_ok=True)
        # Another worker may move or thin out the run's grids.
        with contextlib.suppress(FileNotFoundError):
            path.rename(aside / name / path.name)
    if checkpoints_in(aside):
        with contextlib.suppress(OSError):
            shutil.copy2(home / STATS, aside)
    return aside


def steps_of(home: Path) -> set[int]:
    """The steps of the checkpoints that a worker has set aside."""
    return {step for folder in home.glob(f"{YIELDED}/resume-*") for step in checkpoints_in(folder)}
