"""Follows the growing files of a running run: one `WorkerRow` for each worker, and the overall progress."""

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

import degan.settings
from degan.errors import UsageError
from degan.reports.labels import Labels
from degan.settings import Experiment
from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import choice, events, next_command, state
from degan.storage.runs.events import ActivityTracker
from degan.storage.runs.feed import RecordFeed
from degan.storage.runs.folder import METRICS
from degan.storage.runs.lines import Tail
from degan.storage.runs.records import Records, WorkerRecord, planned_steps
from launch.local.folder import RunFolder

EVALUATING, FINISHING = "evaluating", "finishing"
BASELINE = f"{EVALUATING} the baseline"


class TrackedWorker(Protocol):
    """A worker as `ProgressBoard` needs it: a local or remote process, or a thread."""

    number: int
    stats: Tail

    def state(self, seen: bool) -> str:
        """starting, training, finished, alone or died; `seen`: whether the worker has reported a step."""

    def stage(self) -> str:
        """What the worker does before its first step."""


@dataclass
class WorkerRow:
    """One worker's row in a table: its own records, and all workers' records for run-level values.

    `stage` is what a worker does instead of training steps. `settings` are the run's, if known. `ended` is
    the step at which early stopping has ended it, and `saved` that of the checkpoint with which it has stopped.
    """

    record: WorkerRecord
    total: int
    records: Records
    state: str = "starting"
    stage: str = ""
    settings: Experiment | None = None
    ended: int | None = None
    saved: int | None = None
    labels: Labels = field(init=False)

    def __post_init__(self) -> None:
        self.labels = Labels.of(self.settings)

    @property
    def worker(self) -> int:
        return self.record.number

    @property
    def step(self) -> int:
        """The step that the worker has reached. Its newest record may be of an earlier one."""
        if self.state == "finished":
            return self.ended or self.total
        return self.saved or self.record.step or 0


class RunProgress(NamedTuple):
    """The steps of the slowest worker, out of `total`, and the seconds since the start and to the end.

    `left_s` is None if no speed is known yet. `stage` is what the workers do while none of them takes steps.
    """

    step: int
    total: int
    elapsed_s: float
    left_s: float | None
    stage: str = ""


class ProgressBoard:
    """Follows the files of a run; `update` is cheap enough for a few calls a second.

    The records cover the whole run, including the steps before a resume.
    """

    def __init__(
        self, folder: RunFolder, workers: Sequence[TrackedWorker], total: int, settings: Experiment | None = None
    ) -> None:
        self._began_s = time.monotonic()
        # The first known step of the slowest worker, and its time.
        self._first: tuple[int, float] | None = None
        self._feed = RecordFeed(Tail(folder.path / METRICS))
        self._feed.records.evaluates_once = settings is not None and settings.evaluates_once
        for worker in workers:
            self._feed.follow(worker.number, worker.stats)
        self.records = self._feed.records
        self.rows = [
            WorkerRow(self.records.workers[worker.number], total, self.records, settings=settings) for worker in workers
        ]
        self._workers = workers
        self._folder = folder
        # A script may set the number of steps; a worker then writes it into the run's settings when it starts.
        self._is_total_pending = settings is not None and settings.script.sets_steps
        self._activities = [ActivityTracker(worker.stats.path.parent) for worker in workers]

    def update(self) -> None:
        """Read new log records."""
        self._feed.update()
        if self._is_total_pending and any(worker.stats.generation for worker in self._workers):
            self._read_total()
        planned = planned_steps(record.line for record in self.records.workers.values())
        for worker, row, activity in zip(self._workers, self.rows, self._activities, strict=True):
            row.record = self.records.workers[worker.number]
            # A run that now counts its steps may have the lines of an earlier budget.
            if planned and (row.settings is None or row.settings.run.budget):
                row.total = planned
            row.saved = None
            row.state = worker.state(seen=worker.stats.generation > 0)
            if self._was_stopped(row, worker.stats.path.parent):
                row.state = "stopped"
                row.saved = state.stopped_at(worker.stats.path.parent)
            if row.state == "finished" and row.settings is not None and row.settings.run.early_stopping:
                record = choice.read(worker.stats.path.parent)
                row.ended = record.choice.ended if record else None
            activity.update()
            row.stage = worker.stage() if row.state == "starting" else _stage_of(row, activity)

    def _was_stopped(self, row: WorkerRow, home: Path) -> bool:
        """A worker that has stopped early ends without an error, unless the launcher has killed it on request."""
        end = None
        if row.state == "finished":
            end = events.worker_end_event(home)
        elif row.state == "died":
            end = events.recorded_ends(self._folder.path).get(row.worker)
        return end is not None and end.name == "stopped"

    def newest_samples(self) -> str:
        """As `next_command.newest_samples`."""
        return next_command.newest_samples(self._folder.path)

    def _read_total(self) -> None:
        with contextlib.suppress(UsageError):
            total = degan.settings.load(self._folder.settings, is_start=False).run.steps
            for row in self.rows:
                row.total = total
            self._is_total_pending = not any(row.record.step and row.state != "starting" for row in self.rows)

    def progress(self) -> RunProgress:
        """The progress of the slowest worker that has not died."""
        now_s = time.monotonic()
        rows = [row for row in self.rows if row.state not in ("died", "unreachable")] or self.rows
        step = min(row.record.step or 0 for row in rows)
        total = rows[0].total
        if self._first is None and step and all(row.state != "starting" for row in rows):
            self._first = step, now_s
        left_s = None
        if self._first is not None and step > self._first[0]:
            left_s = (total - step) * (now_s - self._first[1]) / (step - self._first[0])
        if total == UNLIMITED_STEPS:
            left_s = None
        stages = {row.stage for row in rows if row.state == "training"}
        stage = "" if not stages or "" in stages else FINISHING if stages == {FINISHING} else EVALUATING
        return RunProgress(step, total, now_s - self._began_s, left_s, stage)


def _stage_of(row: WorkerRow, activity: ActivityTracker) -> str:
    """The current activity of a started worker, such as evaluating; empty while it takes training steps."""
    if row.state != "training":
        return ""
    if activity.name == "baseline":
        return BASELINE + ("" if activity.done is None else f" ({activity.done:.0%})")
    if activity.name == "evaluation":
        return EVALUATING + ("" if activity.done is None else f" ({activity.part} {activity.done:.0%})")
    return FINISHING if row.record.step == row.total else ""
