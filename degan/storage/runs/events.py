"""How the processes of a run have ended, from `events.jsonl`; `degan.utils.logs.Log.record` writes it.

| file | event | fields | meaning |
| --- | --- | --- | --- |
| the launcher's | starting | | it prepares a start |
| both | started | a worker's: process_s | earlier events belong to an earlier start |
| a worker's | finished | | it exited cleanly at the last step |
| a worker's | stopped | step | it exited cleanly earlier; `step` is that of its checkpoint, if it has trained |
| a worker's | failed | why | it has ended with an error |
| a worker's | activity | activity, done, part | an `evaluation`, its `baseline` or a `hang`, until the next event |
| a worker's | activity | activity, part | `saving` or `stopping`, every few seconds of a stop that makes progress |
| a worker's | activity | notice | a warning for the launcher to show at once |
| a worker's | warning | why, urgent | a script's worker has warned |
| a worker's | weights | see `final_weights` | the digest with which it has finished |
| both | resume | see `ResumeRecord` | the command that resumes the run |
| the launcher's | lost | worker, why | it was killed, or has failed; the others are not stopped |
| the launcher's | alone | worker, why | it has lost all its peers, and ended |
| the launcher's | no answer | worker, why | its process has had no heartbeat for as long as a lease lasts |
| the launcher's | restart | worker, command | the command that starts it again while the others train |
| the launcher's | returned | worker | it runs again |
| the launcher's | failed | worker, why | it is the cause of the run's exit code |
| the launcher's | stopped | worker | it was ended on request, before it could save |
| a mirror's | gone, no answer | worker, why | its lease has ended before the last step; its node does not answer |
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from degan.migrations import logs
from degan.storage.runs.lines import Line, Tail, read_lines
from degan.storage.runs.records import as_count
from degan.utils import heartbeat
from degan.utils.logs import EVENTS
from degan.utils.structs import convert_or_none

# The ends that an observer of the nodes can see. They do not tell a stop from a death.
POLLED_ENDS = ("gone", "no answer")
_OWN_ENDS = ("finished", "stopped", "failed")


class LifecycleEvent(NamedTuple):
    """A record of `events.jsonl`; `why` is the reason, for the user."""

    name: str
    worker: int | None = None
    why: str = ""
    is_urgent: bool = False
    step: int | None = None


class ResumeRecord(msgspec.Struct, frozen=True):
    """A shell command, the working directory for it, and the absolute path that the run folder had then."""

    command: str
    directory: str
    folder: str


def resume_record(folder: Path) -> ResumeRecord | None:
    """The command that was recorded in a run's or a worker's folder since its last start."""
    for line in reversed(_lines(folder)):
        if line.get("event") in ("resume", "started"):
            return convert_or_none(line, ResumeRecord)
    return None


def restart_command(run: Path, worker: int) -> str:
    """The launcher's command for a worker that has died since its last start; "" if there is none."""
    for line in reversed(_lines(run)):
        if line.get("event") == "started":
            break
        if line.get("event") == "restart" and line.get("worker") == worker:
            return str(line.get("command", ""))
    return ""


def is_starting(run: Path) -> bool:
    """Whether the launcher that holds a run folder has yet to start its workers."""
    return [line.get("event") for line in _lines(run)[-1:]] == ["starting"]


def has_process(home: Path) -> bool:
    """Whether a worker has recorded its process since its last end. Only such a worker has a heartbeat."""
    ends = [line for line in _lines(home) if line.get("event") in ("started", *_OWN_ENDS)]
    return bool(ends) and "process_s" in ends[-1]


def silence_s(home: Path) -> float:
    """For how long a running worker of this host has had no heartbeat; 0 until `heartbeat.SILENT_S`."""
    silent_s = time.time() - heartbeat.last_beat_s(home / EVENTS)
    return silent_s if silent_s >= heartbeat.SILENT_S and has_process(home) else 0.0


def past_deaths(run: Path, worker: int) -> list[str]:
    """The cause of each death after which a worker was started again; "" where no launcher has seen it."""
    deaths = []
    if launcher := _read(run, from_log=logs.launcher_events):
        why = None
        for event in launcher:
            if event.name == "lost" and event.worker == worker:
                why = event.why
            elif why is not None and (event.name, event.worker) in (("started", None), ("returned", worker)):
                deaths.append(why)
                why = None
        return deaths

    running = None
    for line in _lines(run / f"w{worker}"):
        if line.get("event") == "started":
            if running not in (None, line.get("process_s")):
                deaths.append("")
            running = line.get("process_s")
        elif line.get("event") in _OWN_ENDS:
            running = None
    return deaths


def recorded_ends(run: Path) -> dict[int, LifecycleEvent]:
    """The launcher's last event about each worker that has ended, in the order of their ends."""
    ends: dict[int, LifecycleEvent] = {}
    for event in launcher_events(run):
        if event.worker is None:
            continue
        if event.name == "returned":
            ends.pop(event.worker, None)
        else:
            ends[event.worker] = event
    return ends


def launcher_events(run: Path) -> list[LifecycleEvent]:
    """The events of the launcher since its last start."""
    return _since_start(_read(run, from_log=logs.launcher_events))


def worker_end_event(folder: Path) -> LifecycleEvent | None:
    """How the worker of a folder has ended; None if it has recorded no end since its last start."""
    return next(reversed(_since_start(_read(folder))), None)


def warnings_of(folder: Path) -> list[str]:
    """The distinct warnings that the worker of a folder has recorded since its last start."""
    events = _since_start(_read(folder, ignored=()))
    return list(dict.fromkeys(event.why for event in events if event.name == "warning"))


def run_warnings(run: Path, workers: Iterable[int]) -> dict[str, list[int]]:
    """Each warning with the workers that have recorded it; the urgent ones first."""
    events = [(one, worker) for worker in workers for one in _since_start(_read(run / f"w{worker}", ignored=()))]
    # A worker's urgent warning lists all files so far, and so replaces its earlier ones.
    urgent = {worker: event for event, worker in events if event.is_urgent}
    events = [(one, worker) for worker, one in urgent.items()] + [pair for pair in events if not pair[0].is_urgent]
    warnings: dict[str, list[int]] = {}
    for event, worker in dict.fromkeys(events):
        if event.name == "warning":
            warnings.setdefault(event.why.removeprefix("warning: "), []).append(worker)
    return warnings


def hangs_of(folder: Path) -> int:
    """How often the training of a folder's worker has hung."""
    return sum(line.get("activity") == "hang" for line in _lines(folder))


class ActivityTracker:
    """Tracks a worker's current activity outside the training loop.

    Attributes:
        name: one of `degan.utils.logs.Activity`, or None.
        done: the completed fraction of the activity, or of its `part`, if known.
        counts: the number of records of each activity so far.
        notices: those since the worker's last start.
        has_finished: whether it has recorded its last step since then.
    """

    def __init__(self, folder: Path) -> None:
        self._tail = Tail(folder / EVENTS)
        self.name: str | None = None
        self.done: float | None = None
        self.part = ""
        self.counts: Counter[str] = Counter()
        self.notices: list[str] = []
        self.has_finished = False

    def update(self) -> None:
        for lines in self._tail.batches():
            for line in lines:
                self.counts[str(line.get("activity"))] += 1
                if line.get("event") == "started":
                    self.notices, self.has_finished = [], False
                elif line.get("event") == "finished":
                    self.has_finished = True
                elif "notice" in line:
                    self.notices.append(str(line["notice"]))
            if lines := [line for line in lines if line.get("event") != "warning" and "notice" not in line]:
                self._apply_record(lines[-1])

    def _apply_record(self, line: Line) -> None:
        name, done = line.get("activity"), line.get("done")
        self.name = name if isinstance(name, str) else None
        self.done = done if isinstance(done, float) else None
        self.part = str(line.get("part", ""))


def _lines(folder: Path) -> list[Line]:
    try:
        return read_lines(folder / EVENTS)
    except OSError:
        return []


def _read(
    folder: Path,
    ignored: tuple[str, ...] = ("activity", "warning", "weights", "resume", "restart", "starting"),
    from_log: Callable[[Path], list[Line]] = logs.worker_events,
) -> list[LifecycleEvent]:
    try:
        lines = read_lines(folder / EVENTS)
    except OSError:
        lines = from_log(folder)
    lines = [line for line in lines if line.get("event") not in ignored]
    return [
        LifecycleEvent(
            str(line.get("event")),
            as_count(line.get("worker")),
            str(line.get("why", "")),
            "urgent" in line,
            as_count(line.get("step")),
        )
        for line in lines
    ]


def _since_start(events: list[LifecycleEvent]) -> list[LifecycleEvent]:
    starts = [index for index, event in enumerate(events) if event.name == "started"]
    return events[starts[-1] + 1 :] if starts else events
