"""Merges the run folders of several hosts into one: `degan collect A B --out C`.

Each host has the folders `wN` of its own workers. Each worker is taken from the folder that has its records. The
records of metrics.jsonl are merged by step, and the shards' class counts by worker. Files that exist once per run come
from the folder with the lowest worker, which wrote them.

Invariants: a source folder is modified only by what its hosts send. The new folder appears atomically, by one rename.
Two diverging histories of one worker are never mixed.
"""

import contextlib
import heapq
import json
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from degan.errors import UsageError, os_errors
from degan.reports.page import write_page
from degan.reports.pages.run_page import run_page
from degan.reports.text import many
from degan.storage.runs import lock, snapshots
from degan.storage.runs.folder import (
    DATA,
    ENVIRONMENT,
    METRICS,
    PRIVACY,
    REALS,
    SETTINGS,
    SHARDS,
    STATS,
    WITHOUT_PEERS,
    YIELDED,
    Run,
    check_single_run,
    read_run,
    worker_folders,
)
from degan.storage.runs.lines import parse, read_lines, read_object
from degan.storage.runs.model_names import PER_WORKER
from degan.storage.runs.records import as_count
from degan.utils.atomic import atomic_folder
from degan.utils.console import format_os_error
from degan.utils.logs import EVENTS, LOG, Log, add_timestamps
from degan.utils.option_checks import no_effect
from degan.utils.paths import expand
from degan.utils.pid_files import holder
from launch.hosts import control, places
from launch.local import pages
from launch.placement import CHECKPOINTS, is_complete


@dataclass(frozen=True)
class SourceRun:
    """A source run folder, with its workers' folders and their statistics as lines of text."""

    run: Run
    homes: Mapping[int, Path]
    stats: Mapping[int, list[str]]

    @property
    def folder(self) -> Path:
        return self.run.folder


def command(runs: Sequence[str], out: str | None, no_checkpoints: bool, log: Log, real_images: bool = False) -> int:
    """The `collect` command: like `run`, but a run that still has folders on its hosts is first fetched from them."""
    if out is None and (len(runs) > 1 or no_checkpoints or not places.read(Path(runs[0]))):
        why = places.copy_notice(Path(runs[0])) or "--out is required, except to fetch one whole run from its hosts"
        raise UsageError(f"{why}; name a new folder with --out")
    if out is None:
        lock.check_free(Path(runs[0]))
    if real_images and not any(places.read(Path(one)) for one in runs):
        raise no_effect("--real-images", "these runs have no folders on hosts to fetch from")
    with contextlib.ExitStack() as stack:
        folders = [str(stack.enter_context(control.fetched(Path(one), real_images, log))) for one in runs]
        if out is None:
            pages.report(Path(runs[0]), log)
            return 0
        return run(folders, out, not no_checkpoints, log)


def run(folders: Sequence[str], out: str, has_checkpoints: bool, log: Log) -> int:
    """Merge `folders` into the new run folder `out`, and write its report.

    Args:
        has_checkpoints: whether the checkpoints are copied too.

    Returns:
        The exit code: 0.

    Raises:
        UsageError: the folders belong to different runs, or `out` cannot be written. Nothing is written then.
    """
    target = expand(out, "--out")
    all_sources = [_read(path) for path in {Path(name).resolve(): Path(name) for name in folders}.values()]
    _check_target(target, all_sources)
    for source in all_sources[1:]:
        _check_same_run(all_sources[0], source)
    chosen = _choose_sources(all_sources)
    try:
        with atomic_folder(target.resolve()) as temporary:
            _merge_into(temporary, all_sources, chosen, has_checkpoints)
            merged = read_run(temporary)
            merged.folder = target
            write_page(temporary / "report.html", run_page(merged))
    except OSError as error:
        raise UsageError(f"cannot collect into {target}: {format_os_error(error)}") from None
    for line in [*_summary(merged, chosen), *_absent(merged, chosen), *_unreadable_notes(all_sources)]:
        log.show(line)
    log.show(f"report: {target / 'report.html'}")
    return 0


# --- reading the sources -----------------------------------------------------------------------------


def _read(folder: Path) -> SourceRun:
    check_single_run(folder)
    try:
        run, homes = read_run(folder), worker_folders(folder)
        stats = {number: _canonical_lines(home / STATS) for number, home in homes.items()}
    except OSError as error:
        raise UsageError(f"cannot read {error.filename or folder}: {error.strerror or error}") from None
    return SourceRun(run, homes, stats)


def _canonical_lines(path: Path) -> list[str]:
    return [json.dumps(line, sort_keys=True) for line in read_lines(path)] if path.is_file() else []


def _check_target(target: Path, all_sources: Sequence[SourceRun]) -> None:
    """Refuse a target that is not empty, or is inside a source folder."""
    for source in all_sources:
        if source.folder.resolve() in target.resolve().parents:
            raise UsageError(f"--out {target} is inside {source.folder}; choose a folder outside")
    with os_errors(f"cannot read {target}", "choose another --out"):
        if os.path.lexists(target) and (not target.is_dir() or any(target.iterdir())):
            raise UsageError(f"--out {target} exists already; choose a new folder")


def _check_same_run(first: SourceRun, other: SourceRun) -> None:
    """Refuse two folders of different runs; the settings that are private to a host may differ."""
    both = f"{first.folder} and {other.folder} do not belong to the same run"
    mine, theirs = first.run.shared_settings, other.run.shared_settings
    for source, settings in ((first, mine), (other, theirs)):
        if not settings:
            raise UsageError(f"{source.folder} has no readable {SETTINGS}, which identifies its run")
    for key in {**mine, **theirs}:
        # A launcher's copy does not have the room for newcomers that it has given its workers.
        if mine.get(key) != theirs.get(key) and key not in ("bus.max_workers", "bus.begin_with"):
            one, two = (json.dumps(settings.get(key), default=str) for settings in (mine, theirs))
            fix = "; if a host has missed a resume, leave its folder out" if key.startswith(("run.", "bus.")) else ""
            raise UsageError(f"{both}: {key} is {one} in the first and {two} in the second{fix}")
    shards = first.run.shards, other.run.shards
    if shards[0] and shards[1] and shards[0].classes != shards[1].classes:
        raise UsageError(f"{both}: the classes of their data differ ({SHARDS})")
    digests = _digests(first), _digests(other)
    if mine.get("data.split.kind") != "own" and digests[0] and digests[1] and digests[0] != digests[1]:
        raise UsageError(f"{both}: their workers have found different data (see the digest in wN/{DATA})")


def _digests(source: SourceRun) -> set[str]:
    """The digests of the data that the workers have found; empty in a folder of an older version."""
    digests = (read_object(home / DATA).get("digest") for home in source.homes.values())
    return {str(digest) for digest in digests if digest}


def _choose_sources(all_sources: Sequence[SourceRun]) -> dict[int, SourceRun]:
    """Choose each worker's source: the folder with the most log records. All other copies must be prefixes of it.

    Raises:
        UsageError: two folders have different records of one worker.
    """
    chosen: dict[int, SourceRun] = {}
    for part in all_sources:
        for number in part.stats:
            known = chosen.get(number, part)
            shorter, longer = sorted((known, part), key=lambda each: len(each.stats[number]))
            if longer.stats[number][: len(shorter.stats[number])] != shorter.stats[number]:
                raise UsageError(
                    f"worker {number} is in {known.folder} and in {part.folder} with different records; leave out the "
                    "folder that is older or belongs to another run"
                )
            chosen[number] = part if _progress(part, number) > _progress(known, number) else known
    return dict(sorted(chosen.items()))


def _progress(source: SourceRun, number: int) -> tuple[int, int]:
    """Return a worker's record count and its latest checkpoint step, which may be later than its last record."""
    folder = source.homes[number] / CHECKPOINTS
    steps = [int(path.name) for path in folder.glob("[0-9]*") if path.name.isdecimal()]
    return len(source.stats[number]), max(steps, default=0)


# --- the new folder ----------------------------------------------------------------------------------


def _merge_into(
    target: Path, all_sources: Sequence[SourceRun], chosen: Mapping[int, SourceRun], has_checkpoints: bool
) -> None:
    # Ordered by their lowest worker. A folder that contributes no worker has nothing unique.
    sources = list({id(source): source for source in chosen.values()}.values()) or list(all_sources)
    for number, source in chosen.items():
        _copy_worker(source.homes[number], target / f"w{number}", has_checkpoints)
    grids = {path.name for source in sources for path in source.folder.glob("fakes*.png")}
    names = {SETTINGS, REALS, PRIVACY, EVENTS, *grids}
    if len(sources) == 1:
        names.add(ENVIRONMENT)
    for name in sorted(names):
        _copy_first([source.folder / name for source in sources], target / name)
    for source in sources:
        # The logs of the launcher's Redis servers.
        for path in source.folder.glob("redis*/log.txt"):
            (target / path.parent.name).mkdir(exist_ok=True)
            _copy_first([path], target / path.parent.name / path.name)
    metrics = _merge_metrics(all_sources, chosen)
    if metrics:
        (target / METRICS).write_text("".join(f"{line}\n" for line in metrics), encoding="utf-8")
    shards = _merge_shards(sources, chosen)
    if shards:
        (target / SHARDS).write_text(json.dumps(shards), encoding="utf-8")
    _write_log(target / LOG, sources, chosen)


def _copy_first(candidates: Sequence[Path], target: Path) -> None:
    """Copy the first of these files that exists, unless the target already exists."""
    first = next((path for path in candidates if path.is_file()), None)
    if first is not None and not target.exists():
        shutil.copy2(first, target)


def _copy_worker(home: Path, target: Path, has_checkpoints: bool) -> None:
    target.mkdir()
    for path in sorted(home.iterdir()):
        # Skip `pid`: its process is working in the source folder.
        if path.name not in ("pid", CHECKPOINTS, snapshots.FOLDER, WITHOUT_PEERS) and (
            has_checkpoints or path.name not in (*PER_WORKER, YIELDED)
        ):
            _copy(path, target / path.name)
    _drop_partial_line(target / STATS)
    if not has_checkpoints or not (home / CHECKPOINTS).is_dir():
        return
    for snapshot in snapshots.snapshots_of(home).values():
        (target / snapshots.FOLDER).mkdir(exist_ok=True)
        # A worker that is still training may thin them out.
        with contextlib.suppress(FileNotFoundError):
            shutil.copy2(snapshot, target / snapshots.FOLDER)
    (target / CHECKPOINTS).mkdir()
    for source in sorted((home / CHECKPOINTS).iterdir()):
        copied = target / CHECKPOINTS / source.name
        # A worker that is still training may delete its old checkpoints.
        with contextlib.suppress(FileNotFoundError):
            _copy(source, copied)
        if copied.is_dir() and not is_complete(copied):
            shutil.rmtree(copied)


def _copy(source: Path, target: Path) -> None:
    """Copy a file or a folder recursively, skipping hidden files, which are partly written."""
    if source.name.startswith("."):
        return
    if source.is_dir():
        target.mkdir()
        for path in sorted(source.iterdir()):
            _copy(path, target / path.name)
    elif source.is_file():
        shutil.copy2(source, target)


def _drop_partial_line(path: Path) -> None:
    """Remove the partial last line of a file that a worker was writing during the copy."""
    if path.is_file():
        data = path.read_bytes()
        partial_line = data[data.rfind(b"\n") + 1 :]
        if parse(partial_line)[1]:
            os.truncate(path, len(data) - len(partial_line))


def _merge_metrics(all_sources: Sequence[SourceRun], chosen: Mapping[int, SourceRun]) -> list[str]:
    """Merge all workers' metric records by step, taking each worker's records from its chosen folder.

    A worker that resumed from a checkpoint wrote some steps twice, and the later record wins. The order of each
    worker's records is therefore preserved.
    """
    by_worker: dict[int | None, dict[int, list[tuple[int, str]]]] = {}
    for index, source in enumerate(all_sources):
        path = source.folder / METRICS
        for line in read_lines(path) if path.is_file() else []:
            lines = by_worker.setdefault(as_count(line.get("worker")), {}).setdefault(index, [])
            lines.append((as_count(line.get("step")) or 0, json.dumps(line)))
    streams = []
    for number, by_source in by_worker.items():
        preferred = None if number is None else chosen.get(number)
        chosen_index = next((index for index, source in enumerate(all_sources) if source is preferred), -1)
        streams.append(by_source.get(chosen_index) or max(by_source.values(), key=len))
    return [text for _, text in heapq.merge(*streams, key=lambda pair: pair[0])]


def _merge_shards(sources: Sequence[SourceRun], chosen: Mapping[int, SourceRun]) -> dict[str, Any]:
    """Merge the class counts of all workers. With the split `own`, each host knows only its own workers' counts."""
    known = [source.run.shards for source in sources if source.run.shards is not None]
    if not known:
        return {}
    counts = max((shards.counts for shards in known), key=len)
    for number, source in chosen.items():
        own = source.run.shards.counts if source.run.shards is not None else []
        if number < min(len(own), len(counts)) and own[number]:
            counts[number] = own[number]
    return {"classes": known[0].classes, "counts": [[int(value) for value in row] for row in counts]}


def _write_log(path: Path, sources: Sequence[SourceRun], chosen: Mapping[int, SourceRun]) -> None:
    """Concatenate the launchers' logs, and add a line for each merged folder."""
    logs = [source.folder / path.name for source in sources]
    text = "".join(log.read_text(encoding="utf-8", errors="replace") for log in logs if log.is_file())
    for source in sources:
        numbers = ", ".join(str(number) for number, taken in chosen.items() if taken is source)
        text += add_timestamps(f"collected from {source.folder.resolve()}: workers {numbers or 'none'}")
    path.write_text(text, encoding="utf-8", errors="replace")
    if first := next(filter(Path.is_file, logs), None):
        shutil.copymode(first, path)


# --- the summary -------------------------------------------------------------------------------------


def _summary(merged: Run, chosen: Mapping[int, SourceRun]) -> list[str]:
    """Return a line for each worker: its step, its folder, and whether it is still running."""
    planned = merged.planned_steps
    lines = []
    for number, source in chosen.items():
        step = merged.workers[number].step if number in merged.workers else None
        reached = "no statistics" if step is None else f"step {step:,}" + (f" of {planned:,}" if planned else "")
        record = source.run.hosts.get(number, {})
        start = f" ({record['host']}, started {record['started']})" if {"host", "started"} <= record.keys() else ""
        lines.append(f"worker {number}: {reached}, from {source.folder}{start}{_running_note(source, number)}")
    return lines


def _absent(merged: Run, chosen: Mapping[int, SourceRun]) -> list[str]:
    lines = []
    for number in range(merged.size):
        if number not in chosen:
            address = merged.absent.get(number, "")
            lines.append(f"worker {number}{f' ({address})' if address else ''} is in none of these folders")
    return lines


def _unreadable_notes(all_sources: Sequence[SourceRun]) -> list[str]:
    """Report the unreadable lines that the new metrics.jsonl omits. All other files are copied completely."""
    return [
        f"{part.folder / METRICS}: {many(part.run.unreadable[METRICS], 'line')} could not be read, and will be missing"
        for part in all_sources
        if METRICS in part.run.unreadable
    ]


def _running_note(source: SourceRun, number: int) -> str:
    pid = holder(source.homes[number] / "pid")
    return "" if pid is None else f"; process {pid} still trains it, so it is collected as of this step"
