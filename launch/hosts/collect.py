"""Joins the run folders of several hosts into one run: `python -m launch collect A B --out C`.

How it works. Every host has the folders `wN` of its own workers. Each worker is taken from the folder that has its
records; the lines of metrics.jsonl come together by step, the class counts of the shards by worker. The files that a
run has only once come from the folder with the lowest worker, which has written them.

What always holds: the folders that are read stay as they are. The new folder appears whole, by one renaming, or not at
all. Two different records of one worker are never mixed.
"""

from __future__ import annotations

import contextlib
import heapq
import json
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.reports.page import write_page
from degan.reports.run_page import run_page
from degan.reports.text import many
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
    Run,
    check_is_one,
    read_run,
    worker_folders,
)
from degan.storage.runs.lines import parse, read_lines, read_object
from degan.storage.runs.model_names import OWN
from degan.storage.runs.records import whole
from degan.utils.atomic import beside, move_over
from degan.utils.console import as_line
from degan.utils.logs import EVENTS, LOG, Log, dated
from degan.utils.paths import expand
from degan.utils.pid_files import holder
from launch.hosts import places

CHECKPOINTS, MANIFEST = "checkpoints", "manifest.json"


@dataclass(frozen=True)
class Part:
    """A run folder, with the folders of its workers and the lines of their statistics as texts."""

    run: Run
    homes: Mapping[int, Path]
    stats: Mapping[int, list[str]]

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.run.folder


def command(runs: Sequence[str], out: str, no_checkpoints: bool, log: Log, real_images: bool = False) -> int:
    """`collect`: as `run`; a run that hosts still have folders of is copied from them."""
    with places.fetched(runs, real_images, log) as folders:
        return run(folders, out, not no_checkpoints, log)


def run(folders: Sequence[str], out: str, has_checkpoints: bool, log: Log, is_update: bool = False) -> int:
    """Join `folders` into the new run folder `out`, and write its report.

    Args:
        has_checkpoints: whether the checkpoints are copied too.
        is_update: `out` has an older copy of the run. Its files are replaced when the new ones are whole; what else a
            person keeps in that folder stays.

    Returns:
        The exit code: 0.

    Raises:
        UsageError: the folders are not of one run, or `out` cannot be written; nothing is written then.
    """
    target = expand(out, "--out")
    parts = [_read(path) for path in {Path(name).resolve(): Path(name) for name in folders}.values()]
    if not is_update:
        _check_target(target, parts)
    for part in parts[1:]:
        _check_same(parts[0], part)
    chosen = _choose(parts)
    place = target.resolve()
    temporary = beside(place)
    try:
        temporary.mkdir(parents=True)
        _fill(temporary, parts, chosen, has_checkpoints)
        for name in (LOG, EVENTS):
            if is_update and (place / name).is_file():
                # The launcher that has followed the run goes on with its own files.
                shutil.copyfile(place / name, temporary / name)
        joined = read_run(temporary)
        joined.folder = target
        write_page(temporary / "report.html", run_page(joined))
        if is_update:
            for path in temporary.iterdir():
                move_over(path, place / path.name)
        else:
            os.replace(temporary, place)
    except OSError as error:
        raise UsageError(f"cannot collect into {target}: {as_line(error)}") from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    for line in _summary(joined, chosen) + _unreadable(parts):
        log.show(line)
    log.show(f"report: {target / 'report.html'}")
    return 0


# --- what is there -----------------------------------------------------------------------------------


def _read(folder: Path) -> Part:
    check_is_one(folder)
    try:
        run, homes = read_run(folder), worker_folders(folder)
        stats = {number: _texts(home / STATS) for number, home in homes.items()}
    except OSError as error:
        raise UsageError(f"cannot read {error.filename or folder}: {error.strerror or error}") from None
    return Part(run, homes, stats)


def _texts(path: Path) -> list[str]:
    return [json.dumps(line, sort_keys=True) for line in read_lines(path)] if path.is_file() else []


def _check_target(target: Path, parts: Sequence[Part]) -> None:
    """Refuse a folder that has content, and one inside a folder that is read."""
    for part in parts:
        if part.folder.resolve() in target.resolve().parents:
            raise UsageError(f"--out {target} is inside {part.folder}; choose a folder outside")
    try:
        if os.path.lexists(target) and (not target.is_dir() or any(target.iterdir())):
            raise UsageError(f"--out {target} exists already; choose a new folder")
    except OSError as error:
        raise UsageError(f"cannot read {target}: {error.strerror or error}; choose another --out") from None


def _check_same(first: Part, other: Part) -> None:
    """Refuse two folders of different runs; the settings that are private to a host may differ."""
    both = f"{first.folder} and {other.folder} do not belong to the same run"
    mine, theirs = first.run.shared_settings, other.run.shared_settings
    for part, settings in ((first, mine), (other, theirs)):
        if not settings:
            raise UsageError(f"{part.folder} has no readable {SETTINGS}, which identifies its run")
    for key in {**mine, **theirs}:
        if mine.get(key) != theirs.get(key):
            one, two = (json.dumps(settings.get(key), default=str) for settings in (mine, theirs))
            raise UsageError(f"{both}: {key} is {one} in the first and {two} in the second")
    shards = first.run.shards, other.run.shards
    if shards[0] and shards[1] and shards[0].classes != shards[1].classes:
        raise UsageError(f"{both}: the classes of their data differ ({SHARDS})")
    digests = _digests(first), _digests(other)
    if mine.get("data.split.kind") != "own" and digests[0] and digests[1] and digests[0] != digests[1]:
        raise UsageError(f"{both}: their workers have found different data (the digest in wN/{DATA})")


def _digests(part: Part) -> set[str]:
    """The digests of the data that the workers have found; empty in a folder of an older version."""
    digests = (read_object(home / DATA).get("digest") for home in part.homes.values())
    return {str(digest) for digest in digests if digest}


def _choose(parts: Sequence[Part]) -> dict[int, Part]:
    """The folder from which each worker is taken: the one with most lines, if all others have the beginning of these.

    Raises:
        UsageError: two folders have different records of one worker.
    """
    chosen: dict[int, Part] = {}
    for part in parts:
        for number in part.stats:
            known = chosen.get(number, part)
            shorter, longer = sorted((known, part), key=lambda each: len(each.stats[number]))
            if longer.stats[number][: len(shorter.stats[number])] != shorter.stats[number]:
                raise UsageError(
                    f"worker {number} is in {known.folder} and in {part.folder} with different records; "
                    "leave out the folder that is not of this run, or that is older"
                )
            chosen[number] = part if _progress(part, number) > _progress(known, number) else known
    return dict(sorted(chosen.items()))


def _progress(part: Part, number: int) -> tuple[int, int]:
    """The lines of a worker, and its newest checkpoint, which may be later than its last line."""
    folder = part.homes[number] / CHECKPOINTS
    steps = [int(path.name) for path in folder.glob("[0-9]*") if path.name.isdecimal()]
    return len(part.stats[number]), max(steps, default=0)


# --- the new folder ----------------------------------------------------------------------------------


def _fill(target: Path, parts: Sequence[Part], chosen: Mapping[int, Part], has_checkpoints: bool) -> None:
    # By the lowest worker of each; a folder that gives no worker has nothing that another has not.
    sources = list({id(part): part for part in chosen.values()}.values()) or list(parts)
    for number, part in chosen.items():
        _copy_worker(part.homes[number], target / f"w{number}", has_checkpoints)
    grids = {path.name for part in sources for path in part.folder.glob("fakes*.png")}
    names = {SETTINGS, REALS, PRIVACY, EVENTS, *grids}
    if len(sources) == 1:
        names.add(ENVIRONMENT)
    for name in sorted(names):
        _copy_first([part.folder / name for part in sources], target / name)
    for part in sources:
        # The logs of the launcher's Redis servers.
        for path in part.folder.glob("redis*/log.txt"):
            (target / path.parent.name).mkdir(exist_ok=True)
            _copy_first([path], target / path.parent.name / path.name)
    metrics = _metrics(parts, chosen)
    if metrics:
        (target / METRICS).write_text("".join(f"{line}\n" for line in metrics), encoding="utf-8")
    shards = _shards(sources, chosen)
    if shards:
        (target / SHARDS).write_text(json.dumps(shards), encoding="utf-8")
    _write_log(target / LOG, sources, chosen)


def _copy_first(candidates: Sequence[Path], target: Path) -> None:
    """Copy the first of these files that exists; no effect where none does or the target is there."""
    first = next((path for path in candidates if path.is_file()), None)
    if first is not None and not target.exists():
        shutil.copy2(first, target)


def _copy_worker(home: Path, target: Path, has_checkpoints: bool) -> None:
    target.mkdir()
    for path in sorted(home.iterdir()):
        # The process of the `pid` file runs on another folder.
        if path.name not in ("pid", CHECKPOINTS, WITHOUT_PEERS) and (has_checkpoints or path.name not in OWN):
            _copy(path, target / path.name)
    _end_with_a_line(target / STATS)
    if not has_checkpoints or not (home / CHECKPOINTS).is_dir():
        return
    (target / CHECKPOINTS).mkdir()
    for source in sorted((home / CHECKPOINTS).iterdir()):
        copied = target / CHECKPOINTS / source.name
        # A worker that trains on removes its old checkpoints.
        with contextlib.suppress(FileNotFoundError):
            _copy(source, copied)
        if copied.is_dir() and not _is_whole(copied):
            shutil.rmtree(copied)


def _copy(source: Path, target: Path) -> None:
    """Copy a file, or a folder with its content; hidden files are half-written ones."""
    if source.name.startswith("."):
        return
    if source.is_dir():
        target.mkdir()
        for path in sorted(source.iterdir()):
            _copy(path, target / path.name)
    elif source.is_file():
        shutil.copy2(source, target)


def _is_whole(checkpoint: Path) -> bool:
    files = read_object(checkpoint / MANIFEST).get("files")
    return isinstance(files, dict) and bool(files) and all((checkpoint / name).is_file() for name in files)


def _end_with_a_line(path: Path) -> None:
    """Remove the half line at the end of a file that a worker was writing while it was copied."""
    if path.is_file():
        data = path.read_bytes()
        begun = data[data.rfind(b"\n") + 1 :]
        if parse(begun)[1]:
            os.truncate(path, len(data) - len(begun))


def _metrics(parts: Sequence[Part], chosen: Mapping[int, Part]) -> list[str]:
    """The lines of all workers by step; each worker's from its own folder, in their order there.

    A worker that went back to a checkpoint wrote a step twice, and the later line counts: so the order of one worker's
    lines is kept.
    """
    by_worker: dict[int | None, dict[int, list[tuple[int, str]]]] = {}
    for at, part in enumerate(parts):
        path = part.folder / METRICS
        for line in read_lines(path) if path.is_file() else []:
            lines = by_worker.setdefault(whole(line.get("worker")), {}).setdefault(at, [])
            lines.append((whole(line.get("step")) or 0, json.dumps(line)))
    taken = []
    for number, by_part in by_worker.items():
        own = next(
            (at for at, part in enumerate(parts) if part is chosen.get(number if number is not None else -1)), -1
        )
        taken.append(by_part.get(own) or max(by_part.values(), key=len))
    return [text for _, text in heapq.merge(*taken, key=lambda pair: pair[0])]


def _shards(sources: Sequence[Part], chosen: Mapping[int, Part]) -> dict[str, Any]:
    """The class counts of all workers; with a split of the hosts' own data each host knows its own workers' alone."""
    known = [part.run.shards for part in sources if part.run.shards is not None]
    if not known:
        return {}
    counts = max((shards.counts for shards in known), key=len)
    for number, part in chosen.items():
        own = part.run.shards.counts if part.run.shards is not None else []
        if number < min(len(own), len(counts)) and own[number]:
            counts[number] = own[number]
    return {"classes": known[0].classes, "counts": [[int(value) for value in row] for row in counts]}


def _write_log(path: Path, sources: Sequence[Part], chosen: Mapping[int, Part]) -> None:
    """The launchers' logs, and a line for each folder that was joined."""
    logs = [part.folder / path.name for part in sources]
    text = "".join(log.read_text(encoding="utf-8", errors="replace") for log in logs if log.is_file())
    for part in sources:
        numbers = ", ".join(str(number) for number, taken in chosen.items() if taken is part)
        text += dated(f"collected from {part.folder.resolve()}: workers {numbers or 'none'}")
    path.write_text(text, encoding="utf-8", errors="replace")


# --- what a person reads -----------------------------------------------------------------------------


def _summary(joined: Run, chosen: Mapping[int, Part]) -> list[str]:
    """A line for each worker: its step, its folder, and whether the worker goes on."""
    planned, lines = joined.planned_steps, []
    for number, part in chosen.items():
        step = joined.workers[number].step if number in joined.workers else None
        reached = "no statistics" if step is None else f"step {step:,}" + (f" of {planned:,}" if planned else "")
        record = part.run.hosts.get(number, {})
        start = f" ({record['host']}, started {record['started']})" if {"host", "started"} <= record.keys() else ""
        lines.append(f"worker {number}: {reached}, from {part.folder}{start}{_going_on(part, number)}")
    for number in range(joined.size):
        if number not in chosen:
            address = joined.absent.get(number, "")
            lines.append(f"worker {number}{f' ({address})' if address else ''} is in none of these folders")
    return lines


def _unreadable(parts: Sequence[Part]) -> list[str]:
    """Lines that the new metrics.jsonl does not have. The other files are copied with all of their lines."""
    return [
        f"{part.folder / METRICS}: {many(part.run.unreadable[METRICS], 'line')} could not be read and not taken"
        for part in parts
        if METRICS in part.run.unreadable
    ]


def _going_on(part: Part, number: int) -> str:
    pid = holder(part.homes[number] / "pid")
    return "" if pid is None else f"; process {pid} still trains it, so it is collected as of this step"
