"""`degan status` and `degan stop`, for a run folder or an experiment file that names nodes.

A folder describes a run on this machine, or names the hosts to ask. With a file, the nodes are queried.
"""

from __future__ import annotations

import contextlib
import json
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

from rich.live import Live
from rich.text import Text

from degan.errors import UsageError
from degan.features.study.stop_message import stop_message
from degan.reports.labels import Labels
from degan.settings import load
from degan.storage.runs import facts, final_weights, lock, polled, state
from degan.storage.runs.folder import METRICS, SETTINGS, Run, RunReader, check_single_run, read_latest
from degan.storage.runs.records import WorkerRecord
from degan.utils.durations import duration
from degan.utils.logs import Log
from degan.utils.paths import run_folder
from degan.utils.pid_files import holder
from launch import processes
from launch.cluster import slurm_queue
from launch.hosts import control, places
from launch.status import table
from launch.status.progress import WorkerRow
from launch.status.watch import ChangePrinter, Snapshot, Summary

WATCH_S = 2.0
# The table's width when the output is not a terminal.
WIDTH = 120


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
    folder = Path(target)
    if numbers or (folder.is_file() and _has_queue(target)):
        yield from _queue_snapshots(target, is_watched, numbers)
        return
    if folder.is_dir() and any(place.is_active for place in places.read(folder)):
        yield from _host_snapshots(folder, is_watched)
        return
    if folder.is_dir():
        check_single_run(folder)
        reader = RunReader(folder)
        yield _folder_snapshot(folder, reader)
        while is_watched:
            time.sleep(WATCH_S)
            yield _folder_snapshot(folder, reader)
        return
    # Import the bus only when nodes are queried.
    from launch.status import remote, remote_table

    with _explain_missing_target(target):
        settings = remote.settings_of(target)
        if isinstance(settings.peers, int) and (run := run_folder(None, settings.name)).is_dir():
            yield from _snapshots(str(run), is_watched, numbers)
            return
        for snapshot in remote.looks(target, WATCH_S if is_watched else None):
            states = {one["state"] for one in snapshot["workers"]}
            # If all workers are missing, the run has not started yet.
            is_over = states != {"missing"} and states <= remote.DISCONNECTED
            if settings.security.study is not None:
                # The sites of a study may return, even after days.
                is_over = is_over and not states.isdisjoint({"finished", polled.OTHER_MODEL})
            text = remote_table.as_text(snapshot, settings, WIDTH)
            yield Snapshot(text, snapshot, remote_table.summary(snapshot, settings), is_over)
            if not is_watched and remote.is_unreachable(snapshot) and (settings.security.study or settings.seats):
                raise UsageError(f"the relay does not answer: {snapshot['workers'][0]['why']}")


def _folder_snapshot(folder: Path, reader: RunReader) -> Snapshot:
    """With what Slurm knows of its job, and the nodes of its newcomers."""
    is_job = (folder / slurm_queue.SCRIPT).is_file() and (folder / slurm_queue.JOB).is_file()
    if is_job and not (folder / SETTINGS).exists():
        settings, (job_state, line) = load(folder / slurm_queue.JOB, is_start=False), slurm_queue.describe(folder)
        workers = [{"worker": number, "state": job_state or "missing"} for number in range(settings.places)]
        line = f"no worker has begun; {line}"
        if not job_state and (last := processes.last_lines(folder / slurm_queue.OUTPUT, 3)):
            line = "\n  ".join([f"{line}\nthe last lines of {folder / slurm_queue.OUTPUT}:", *last])
        return Snapshot(
            line,
            {"run": settings.name, "steps": settings.run.steps, "workers": workers},
            Summary.of(line),
            not job_state,
        )

    run = reader.read_latest()
    name = state.run_state(run).name
    if is_job and name in ("stopped", "failed"):
        job_state, line = slurm_queue.describe(folder)
        return _run_snapshot(run, dict.fromkeys(run.workers, job_state), [line])
    if name == "running" and run.joined and run.absent and run.experiment is not None:
        from launch.status import newcomers

        return _run_snapshot(run, joined=newcomers.records(run.experiment))
    return _run_snapshot(run)


def _has_queue(file: str) -> bool:
    from degan.features.study.organiser import commands as organiser

    return organiser.has_queue(file)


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


def _host_snapshots(folder: Path, is_watched: bool) -> Iterator[Snapshot]:
    """Ask the hosts, because the launcher that updates the folder may have ended."""
    with control.viewed(folder, Log()) as remote:
        while True:
            remote.poll()
            states = {number: "training" for place in remote.active for number in place.live}
            states |= {number: "unreachable" for place in remote.active if place.problem for number in place.workers}
            notes = [place.problem for place in remote.active if place.problem]
            # When the run has ended, the hosts may have no folder any more.
            is_ended = not any(place.is_active for place in places.read(folder))
            if not is_ended and not lock.is_held(folder):
                notes.append(f"no launcher fetches its checkpoints; to watch or resume it: {remote.resume_command}")
            yield _run_snapshot(read_latest(folder if is_ended else remote.run), states, notes, remote.find_newcomers())
            if not is_watched:
                return
            time.sleep(WATCH_S)
            for place in remote.places:
                place.problem = ""


def _run_snapshot(
    run: Run,
    states: Mapping[int, str] = MappingProxyType({}),
    notes: Sequence[str] = (),
    joined: Sequence[Mapping[str, Any]] = (),
) -> Snapshot:
    """`states` are those that the folder cannot show; `joined` are `launch.status.newcomers.records`."""
    for one in joined:
        if (number := one["worker"]) in run.absent or number not in run.workers:
            run.absent.pop(number, None)
            run.workers[number] = WorkerRecord(number)
            run.workers[number].add(one["stats"])
            states = {**states, number: one["state"]}
    rows = [
        WorkerRow(
            worker,
            run.planned_steps or 0,
            run,
            states.get(number) or state.worker_state(run, number),
            settings=run.experiment,
        )
        for number, worker in run.workers.items()
    ]
    here = [row for row in rows if row.worker not in run.absent] or rows
    text = table.format_table(here, table.LIVE_COLUMNS, width=WIDTH)
    if len(here) < len(rows):
        text += f"\nnot in this folder: {Labels.of(run.experiment).names(sorted(run.absent))}"
    if behind := facts.lagging_workers(run):
        text += f"\nbehind: {', '.join(map(Labels.of(run.experiment).name, sorted(behind)))}"
    if difference := final_weights.disagreement(run.folder):
        text += f"\n{difference}"
    text = "\n".join([text, *notes])
    run_state = state.run_state(run, [row.worker for row in rows if row.state == "training"])
    if run_state.left_s is not None:
        text += f"\nabout {duration(run_state.left_s)} left"
    if run_state.why:
        text += f"\n{run_state.why}"
    workers = [{"worker": row.worker, "state": row.state, **row.record.line} for row in rows]
    data = {"run": run.name, "steps": run.planned_steps, "workers": workers}
    summary = Summary.of(run_state.why, *notes).join(table.summary(rows))
    return Snapshot(
        text,
        data,
        summary,
        all(row.state not in ("training", "queued", "starting") for row in rows)
        and {row.state for row in rows} != {"unreachable"},
    )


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

    if organiser.stop_experiments(target, numbers, log):
        return 0
    folder = Path(target)
    if not folder.is_dir():
        from launch.status import remote

        with _explain_missing_target(target):
            asked = remote.ask_to_stop(target)
        if not asked:
            raise UsageError(f"no worker of {target} is connected, so there is nothing to stop; see degan status")
    elif not (any(folder.glob("w[0-9]*")) or (folder / METRICS).exists()):
        raise UsageError(f"{folder} is not a run folder; name the folder that has experiment.yaml")
    elif not _signal_local_worker(folder):
        if notice := places.copy_notice(folder):
            raise UsageError(f"{notice}; stop the original")
        if control.stop(folder, log):
            return 0
        raise UsageError(
            f"no worker of {folder} trains on this machine; give the experiment file that lists the nodes instead"
        )
    log.show(stop_message(folder))
    return 0


def _signal_local_worker(folder: Path) -> bool:
    """Signal a worker on this machine, which notifies the others; False if there is none."""
    pids = [pid for home in sorted(folder.glob("w[0-9]*")) if (pid := holder(home / "pid")) is not None]
    if pids:
        processes.signal_pid(pids[0], signal.SIGUSR2)
    return bool(pids)
