"""Watches and stops a run by its folder, which describes a run on this machine or names the hosts to ask."""

import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

from degan.errors import UsageError
from degan.reports.labels import Labels
from degan.settings import load
from degan.storage.runs import facts, final_weights, lock, losses, resume_command, state
from degan.storage.runs.folder import METRICS, SETTINGS, Run, RunReader, check_single_run, read_latest
from degan.storage.runs.records import WorkerRecord
from degan.utils.durations import duration
from degan.utils.logs import Log
from degan.utils.pid_files import holder
from launch import processes
from launch.cluster import slurm_queue
from launch.hosts import control, places
from launch.status import table
from launch.status.progress import WorkerRow
from launch.status.watch import WATCH_S, WIDTH, Snapshot, Summary

ACTIVE = ("training", "queued", "starting")


def snapshots(folder: Path, is_watched: bool) -> Iterator[Snapshot]:
    """One snapshot, or with `is_watched` one every `WATCH_S` seconds. Raises UsageError: it is not a single run."""
    if any(place.is_active for place in places.read(folder)):
        yield from _host_snapshots(folder, is_watched)
        return
    check_single_run(folder)
    reader = RunReader(folder)
    yield _folder_snapshot(folder, reader)
    while is_watched:
        time.sleep(WATCH_S)
        yield _folder_snapshot(folder, reader)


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
    return _run_snapshot(run, has_hints=True)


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
    has_hints: bool = False,
) -> Snapshot:
    """`states` are those that the folder cannot show; `joined` are `launch.status.newcomers.records`.

    With `has_hints`, the text of a run that has ended names the command that continues it.
    """
    for one in joined:
        if (number := one["worker"]) in run.absent or number not in run.workers:
            run.absent.pop(number, None)
            run.workers[number] = WorkerRecord(number)
            run.workers[number].add(one["stats"])
            states = {**states, number: one["state"]}
    live = [number for number, name in states.items() if name in ACTIVE]
    known = state.worker_states(run, live)
    rows = []
    for number, worker in run.workers.items():
        now = known.get(number, state.WorkerState("training" if lock.is_held(run.folder) else "stopped"))
        name = states.get(number) or now.name
        rows.append(WorkerRow(worker, run.planned_steps or 0, run, name, settings=run.experiment, saved=now.saved))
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
    lost = losses.lost_workers(run, live)
    # The table and the line of lagging workers show those whose end has no known cause.
    told = [known[one.worker].why or one.sentence for one in lost if known[one.worker].why or one.has_left]
    told += losses.consequences(run, lost, live)
    hints = resume_command.hints(run, run_state, lost) if has_hints else []
    text = "\n".join([text, *told, *hints])
    workers = [{"worker": row.worker, "state": row.state, **row.record.line} for row in rows]
    for row, fields in zip(rows, workers, strict=True):
        if row.saved:
            fields["step"] = row.saved
    data = {"run": run.name, "steps": run.planned_steps, "workers": workers}
    summary = Summary.of(*told, *notes).join(table.summary(rows))
    return Snapshot(
        text,
        data,
        summary,
        all(row.state not in ACTIVE for row in rows) and {row.state for row in rows} != {"unreachable"},
    )


def stop(folder: Path, log: Log) -> bool:
    """Ask the workers to save and stop; returns whether they are on this machine. For hosts it logs the outcome.

    Raises:
        UsageError: no worker can be reached.
    """
    if not (any(folder.glob("w[0-9]*")) or (folder / METRICS).exists()):
        raise UsageError(f"{folder} is not a run folder; name the folder that has experiment.yaml")
    if _signal_local_worker(folder):
        return True
    if notice := places.copy_notice(folder):
        raise UsageError(f"{notice}; stop the original")
    if control.stop(folder, log):
        return False
    raise UsageError(
        f"no worker of {folder} trains on this machine; give the experiment file that lists the nodes instead"
    )


def _signal_local_worker(folder: Path) -> bool:
    """Signal a worker on this machine, which notifies the others; False if there is none."""
    pids = [pid for home in sorted(folder.glob("w[0-9]*")) if (pid := holder(home / "pid")) is not None]
    if pids:
        processes.signal_pid(pids[0], signal.SIGUSR2)
    return bool(pids)
