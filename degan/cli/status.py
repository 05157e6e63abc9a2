"""`degan status` and `degan stop`, for a run folder or an experiment file that names nodes.

`launch.status` reads a folder or queries the nodes, and `degan.features.study` adds the sites and the queue of a study.
"""

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from rich.live import Live
from rich.text import Text

from degan.errors import UsageError
from degan.features.study.status.stop_message import stop_message
from degan.utils.logs import Log
from degan.utils.paths import run_folder
from launch.status import folder as by_folder
from launch.status.watch import WATCH_S, WIDTH, ChangePrinter, Snapshot


def show(target: str, as_json: bool, is_watched: bool, log: Log, numbers: Sequence[int] = ()) -> int:
    """Print how far each worker is; returns the exit code.

    Args:
        target: a run folder, or an experiment file that names nodes.
        is_watched: refresh until the run is over.
        numbers: the submitted experiments of a study to show; by default all.

    Raises:
        UsageError: the target is neither, its nodes cannot be queried, or the relay of a study does not answer.
    """
    with _screen(as_json, is_watched, log) as display:
        for snapshot in _snapshots(target, is_watched, numbers):
            display(snapshot)
            if snapshot.is_over:
                break
    return 0


@contextlib.contextmanager
def _screen(as_json: bool, is_watched: bool, log: Log) -> Iterator[Callable[[Snapshot], None]]:
    """Yield a function that shows a snapshot: redrawn in place on a terminal, and as its changes elsewhere."""
    if as_json:
        yield lambda snapshot: log.show(json.dumps(snapshot.plain, indent=None if is_watched else 2))
    elif is_watched and sys.stdout.isatty():
        with Live(auto_refresh=False) as live:
            yield lambda snapshot: live.update(Text(snapshot.text, no_wrap=True), refresh=True)
    else:
        yield ChangePrinter(log.show).update


def _snapshots(target: str, is_watched: bool, numbers: Sequence[int]) -> Iterator[Snapshot]:
    path = Path(target)
    if path.is_dir() and not numbers:
        yield from by_folder.snapshots(path, is_watched)
        return

    # A folder needs neither the bus nor the organiser's code.
    from degan.features.study.organiser import commands as organiser

    if numbers or (path.is_file() and organiser.has_queue(target)):
        yield from _queue_snapshots(target, is_watched, numbers)
        return
    with _explain_missing_target(target):
        yield from _node_snapshots(target, is_watched)


def _node_snapshots(file: str, is_watched: bool) -> Iterator[Snapshot]:
    from degan.features.study.status.study_run import run_of
    from launch.status import remote

    run = run_of(file)
    settings = run.settings
    if isinstance(settings.peers, int) and (folder := run_folder(None, settings.name)).is_dir():
        yield from by_folder.snapshots(folder, is_watched)
        return
    for look in run.looks(WATCH_S if is_watched else None):
        yield run.describe(look, WIDTH)
        if not is_watched and remote.is_unreachable(look) and (settings.security.study or settings.seats):
            raise UsageError(f"the relay does not answer: {look['workers'][0]['why']}")


def _queue_snapshots(file: str, is_watched: bool, numbers: Sequence[int]) -> Iterator[Snapshot]:
    from degan.features.study.organiser import queue_status

    while True:
        snapshot = queue_status.status(file, numbers, WIDTH)
        yield snapshot
        if not is_watched and snapshot.plain["why"]:
            raise UsageError(snapshot.plain["why"])
        if not is_watched:
            return
        time.sleep(WATCH_S)


@contextlib.contextmanager
def _explain_missing_target(target: str) -> Iterator[None]:
    """If the target does not exist, let the error say that it is neither a folder nor a file."""
    try:
        yield
    except UsageError as error:
        raise error if Path(target).exists() else UsageError(f"no run folder {target}; {error}") from None


def stop(target: str, log: Log, numbers: Sequence[int] = ()) -> int:
    """Ask all workers to end after the same step, and to save; returns the exit code.

    In a study a site stops only itself, and the organiser, who has the study's folder next to the experiment file,
    stops all sites.

    Args:
        target: see `show`.
        numbers: the submitted experiments to stop; by default the running ones, if the target has any.

    Raises:
        UsageError: no worker can be reached.
    """
    from degan.features.study.organiser import commands as organiser
    from degan.features.study.status.study_run import run_of

    if organiser.stop_experiments(target, numbers, log):
        return 0
    path = Path(target)
    if not path.is_dir():
        with _explain_missing_target(target):
            asked = run_of(target).ask_to_stop()
        if not asked:
            raise UsageError(f"no worker of {target} is connected, so there is nothing to stop; see degan status")
        log.show(stop_message(path))
    elif by_folder.stop(path, log):
        log.show(stop_message(path))
    return 0
